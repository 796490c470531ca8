"""The settings that must be equal on all shards, and at both ends of a relayed call.

Otherwise one shard would let in clients that the others refuse, or could not serve all clients.
The console's flags are absent, because only shard 0 serves HTTP.
"""

from hashlib import sha256

from distlog.cluster.replicated_log import ReplicatedLog
from distlog.node.config import ServeConfig
from distlog.node.config.table import REQUIRED
from distlog.security.tls import Credentials
from distlog.server.common.authorization import Authorization
from distlog.server.grpc.relaying.rights import RelaySettings

DIGEST_LENGTH = 16
NONE = "none"
END_OF_CERTIFICATE = "-----END CERTIFICATE-----"
# A node takes relayed calls only from nodes that agree in the flags with these beginnings.
ACCESS_FLAGS = ("--acl-", "--oidc-", "--allow-anonymous")


def shared_settings(
    config: ServeConfig,
    authorization: Authorization,
    credentials: Credentials | None,
    log: ReplicatedLog,
) -> dict[str, str]:
    """Return a short text for each flag.  Texts are equal if the flags have the same effect.

    Never change the text of a released flag: shards of different versions compare them.
    """
    tokens = authorization.gate.tokens
    authorities = credentials.identity.authorities if credentials else b""
    peer_authorities = credentials.identity.peer_authorities if credentials else b""
    # A node whose default port is taken has fewer listeners than its flag says.
    kafka_addresses = log.peers.kafka_address_of(config.node_id)
    listener_count = len(kafka_addresses.split(",")) if kafka_addresses else 0
    keys = config.oidc_keys or ""
    if tokens and keys and "://" not in keys:
        keys = tokens.keys.content
    return {
        # The text includes --acl-model.
        "--acl-policy": _digest(authorization.file_content),
        "--acl-replicated": _boolean(config.acl_replicated),
        "--acl-administrators": _digest("\n".join(sorted(set(config.acl_administrators)))),
        # A digest would let others guess the password.
        "--acl-administrators-password-file": _presence(config.acl_administrators_password_file),
        # The text includes the flags for the audience and the claims.
        "--oidc-issuer": _digest(str(tokens.settings) if tokens else ""),
        "--oidc-keys": _digest(keys),
        "--tls-ca": _authorities(authorities),
        "--tls-peer-ca": _authorities(peer_authorities) if config.tls_peer_ca else NONE,
        "--tls-peer-name": _digest(config.tls_peer_name),
        "--client-certificates": config.client_certificates,
        "--kafka-client-certificates": config.kafka_client_certificates,
        "--allow-anonymous": _boolean(config.allow_anonymous),
        "--insecure": _boolean(config.insecure),
        "--insecure-passwords": _boolean(config.insecure_passwords),
        "--http-open": _boolean(config.http_open),
        "--kafka-listen": f"{listener_count} listening",
        "--kafka-create-topics": _boolean(config.kafka_create_topics),
        "--object-store": _presence(config.object_store),
        "--record-size-max": str(config.record_size_max),
    }


class CurrentRelaySettings:
    """A node's settings for relayed calls.  They are computed again when it has reloaded a file."""

    def __init__(
        self,
        config: ServeConfig,
        authorization: Authorization,
        credentials: Credentials | None,
        log: ReplicatedLog,
    ) -> None:
        self._config = config
        self._authorization = authorization
        self._credentials = credentials
        self._log = log
        self._contents = self._file_contents()
        self._settings = self._compute()

    def get(self) -> RelaySettings:
        contents = self._file_contents()
        if contents != self._contents:
            self._contents = contents
            self._settings = self._compute()
        return self._settings

    def _file_contents(self) -> tuple[object, ...]:
        tokens = self._authorization.gate.tokens
        return (
            self._authorization.file_content,
            self._credentials and self._credentials.renewed_count,
            tokens and tokens.keys.keys,
        )

    def _compute(self) -> RelaySettings:
        config = self._config
        credentials = self._credentials
        texts = shared_settings(config, self._authorization, credentials, self._log)
        authorities = _certificates(credentials.identity.authorities if credentials else b"")
        return RelaySettings(
            node_id=config.node_id,
            is_on=config.relay_calls,
            needs_certificates=credentials is not None and config.client_certificates == REQUIRED,
            allows_plaintext_passwords=config.insecure_passwords,
            authorities=frozenset(sha256(each.encode()).hexdigest() for each in authorities),
            access_settings={flag: texts[flag] for flag in texts if flag.startswith(ACCESS_FLAGS)},
        )


def _boolean(is_on: bool) -> str:
    return str(is_on).lower()


def _presence(value: str | None) -> str:
    return "set" if value else NONE


def _authorities(pem: bytes) -> str:
    """Return a digest of certificates that ignores their order."""
    return _digest("".join(sorted(_certificates(pem))))


def _certificates(pem: bytes) -> set[str]:
    return {each.strip() for each in pem.decode().split(END_OF_CERTIFICATE)} - {""}


def _digest(text: str) -> str:
    if not text:
        return NONE
    return sha256(text.encode(errors="replace")).hexdigest()[:DIGEST_LENGTH]
