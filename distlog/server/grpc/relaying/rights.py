"""Makes sure that a caller gains nothing by entering at the node with the weakest settings.

The target checks passwords and tokens itself.  It believes the entry only about the client's
certificate, address and encryption: a member can change the replicated state anyway.
"""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field

from distlog.api import login
from distlog.errors import NotRelayed
from distlog.security import subject
from distlog.server.grpc.relaying.messages import Opening, PackedMetadata

# The properties of a connection that the handlers read.
PROPERTIES = (
    subject.TRANSPORT,
    subject.CERTIFICATE,
    subject.ALTERNATIVE_NAMES,
    subject.ADDRESSES,
    subject.COMMON_NAME,
)

AuthContext = Mapping[str, Sequence[bytes]]


@dataclass(frozen=True, slots=True)
class RelaySettings:
    """The settings of one node that decide which calls it passes on, and which it takes."""

    node_id: str
    is_on: bool = True
    needs_certificates: bool = False
    allows_plaintext_passwords: bool = False
    # A digest of each authority whose clients the node admits.
    authorities: frozenset[str] = frozenset()
    # A text for each flag that must be equal at entry and target.
    access_settings: dict[str, str] = field(default_factory=dict)

    def check_on(self) -> None:
        """Raise NotRelayed if the node relays nothing."""
        if not self.is_on:
            raise NotRelayed(f"{self.node_id} runs with --relay-calls false")

    def vouch(self, auth_context: AuthContext, metadata: PackedMetadata) -> dict[str, list[bytes]]:
        """At the entry, return the client's properties for the target.  Raises NotRelayed."""
        has_login = any(name == login.NAME for name, _ in metadata)
        if has_login and not (
            self.allows_plaintext_passwords or subject.is_encrypted(auth_context)
        ):
            raise NotRelayed(
                f"{self.node_id} has no TLS, and forwards credentials only with "
                "--insecure-passwords"
            )
        return {name: list(auth_context[name]) for name in PROPERTIES if name in auth_context}

    def admit(self, opening: Opening, entry: str) -> AuthContext:
        """At the target, return the client's properties for the handler.  Raises NotRelayed."""
        self.check_on()
        if differences := self.access_settings.items() ^ opening.access_settings.items():
            flags = ", ".join(sorted({flag for flag, _ in differences}))
            raise NotRelayed(f"{entry} and {self.node_id} differ in {flags}")
        auth_context = opening.auth_context
        if not self.needs_certificates:
            # A direct caller could not show a certificate to this node.
            return {subject.TRANSPORT: auth_context.get(subject.TRANSPORT, [])}
        if not subject.certificate_of(auth_context):
            raise NotRelayed(
                f"{self.node_id} runs with --client-certificates required, and the client has "
                f"shown none to {entry}"
            )
        if not opening.authorities <= self.authorities:
            raise NotRelayed(
                f"{entry} trusts a CA that {self.node_id} does not: compare their "
                "--tls-ca and --tls-peer-ca"
            )
        return auth_context
