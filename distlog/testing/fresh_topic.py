"""The life of `Cluster.topic`, which exists only if a test uses it.

Its first use creates it.  That use may come during an outage, so the topic is created as a spare
before each outage, and deleted afterwards if nobody has used it.  If the spare stayed, a test that
compares the topics before and after a failover would find one more.
"""

import os
import re
import threading
from collections.abc import Callable
from contextlib import suppress

from distlog.errors import NodeNotReady
from distlog.testing.supervisor import Supervisor

# Characters that topic names cannot contain, and how much of a test's name to use.
UNUSUAL = re.compile(r"[^A-Za-z0-9._-]+")
PREFIX_LENGTH_MAX = 100
# How long a fault, or its end, tries to create or delete a topic that the test has not asked for.
SPARE_TIMEOUT_S = 10.0


class FreshTopic:
    """An empty topic for one test after the other."""

    def __init__(
        self,
        supervisor: Supervisor,
        address: str,
        has_majority: Callable[[], bool],
        *,
        has_tls: bool,
    ) -> None:
        self._supervisor = supervisor
        self._address = address
        self._has_majority = has_majority
        self._has_tls = has_tls
        # A topic that was created for an outage, and that nobody has used; "" for none.
        self._spare = ""
        # One thread may use the topic while another ends an outage.
        self._lock = threading.RLock()
        self.renew("test")

    def renew(self, prefix: str) -> None:
        """Choose the name of the next topic."""
        usual = UNUSUAL.sub("-", prefix).strip("-")[:PREFIX_LENGTH_MAX]
        self.name = f"{usual}-{os.urandom(4).hex()}"
        self._exists = False
        # Whether the topic is in use, but waits for a majority.
        self._is_due = False

    def use(self) -> str:
        """Return the name, and create the topic as soon as there is a majority."""
        with self._lock:
            if self._spare == self.name:
                self._spare = ""
            if not self._exists:
                self._is_due = True
                self.update()
        return self.name

    def forget(self) -> None:
        """Note that the nodes have lost all their topics."""
        self._exists = False

    def prepare_outage(self) -> None:
        """Create the topic, in case the test first uses it during the outage.

        Later is too late: if another thread ends the outage, a waiting write comes first.
        """
        with self._lock:
            if self._exists or self._spare or self._has_tls:
                return
            self._spare = self.name
            # Nodes that need a login refuse this.  Their tests do not use `topic`.
            with suppress(NodeNotReady):
                self._supervisor.ask("create_topic", self._address, self.name, SPARE_TIMEOUT_S)
                self._exists = True

    def update(self) -> None:
        """Delete the spare topic and create a due one, if there is a majority."""
        with self._lock:
            has_work = self._spare or self._is_due
            if not (has_work and self._has_majority()):
                return
            if self._spare:
                self._delete_spare()
            if self._is_due:
                self._create_due()

    def _delete_spare(self) -> None:
        spare = self._spare
        self._spare = ""
        if spare == self.name:
            self._exists = False
        with suppress(NodeNotReady):
            self._supervisor.ask("delete_topic", self._address, spare, SPARE_TIMEOUT_S)

    def _create_due(self) -> None:
        # After a failure, only the next use tries again.
        self._is_due = False
        if self._has_tls:
            problem = "`topic` needs nodes without TLS: create a topic with your own client"
            raise NodeNotReady("the cluster", "it refused a request of the test", problem)
        self._supervisor.ask("create_topic", self._address, self.name)
        self._exists = True
