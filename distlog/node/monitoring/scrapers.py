"""Decides who sees the names of topics, groups and subjects on an encrypted monitoring port.

Other callers still get each page, without the names.  A refusal would look like a dead node.
"""

import logging

from distlog.base.runtime import Clock
from distlog.base.throttle import Throttle
from distlog.cluster.access.access import ReplicatedPolicy
from distlog.security.authorizer import Authorizer
from distlog.security.certificates import is_signed_by, names_in
from distlog.security.peer_name import peer_name_problem
from distlog.security.subject import auth_context_of, subject_of
from distlog.security.tls import Credentials
from distlog.security.whole_subject import whole_subject_in

logger = logging.getLogger("distlog.monitoring.http")

WARNING_INTERVAL_S = 3600.0


class Scrapers:
    """Judges the certificates of those who ask for /metrics or /status."""

    def __init__(
        self,
        policy: ReplicatedPolicy,
        authorizer: Authorizer,
        credentials: Credentials,
        peer_name: str,
        clock: Clock,
    ) -> None:
        """Create the judge.  `peer_name` is the template of --tls-peer-name."""
        self._policy = policy
        self._authorizer = authorizer
        self._credentials = credentials
        self._peer_name = peer_name
        self._clock = clock
        self._throttle = Throttle(WARNING_INTERVAL_S)

    def may_see_names(self, certificate: bytes) -> bool:
        """Tell whether a certificate, in DER, belongs to a node or may describe the cluster."""
        if self._is_node(certificate):
            return True
        if not self._knows_rules():
            return False
        subject = subject_of(auth_context_of(names_in(certificate)))
        if self._authorizer.may_monitor(subject, frozenset([whole_subject_in(certificate)])):
            return True
        if self._throttle.allows(self._clock.monotonic()):
            logger.warning(
                "a scraper gets no metrics of topics, groups and clients: if it needs them, run "
                "`distlog acl add SUBJECT describe 'cluster:*'`, and let no ACL rule deny it "
                "`describe` subject=%s",
                subject or "anonymous",
            )
        return False

    def _is_node(self, certificate: bytes) -> bool:
        names = names_in(certificate)
        if not names or peer_name_problem(self._peer_name, names, None) is not None:
            return False
        identity = self._credentials.identity
        if identity.peer_authorities == identity.authorities:
            return True
        # An authority for clients could sign the name of a node too.
        return is_signed_by(identity.peer_authorities, certificate)

    def _knows_rules(self) -> bool:
        """Tell whether the node has any rules to go by.  A new one may learn topics before them."""
        if self._authorizer.file:
            return True
        has_state = self._policy.began_as_member or self._policy.has_caught_up
        return has_state and self._authorizer.policy is not None
