"""The settings that must be equal on all shards.

Otherwise one shard would let in clients that the others refuse, or could not serve all clients.
"""

from __future__ import annotations

from hashlib import sha256

from distlog.cluster.replicated_log import ReplicatedLog
from distlog.node.config import ServeConfig
from distlog.server.common.authorization import Authorization

DIGEST_LENGTH = 16
NONE = "none"


def shared_settings(
    config: ServeConfig, authorization: Authorization, log: ReplicatedLog
) -> dict[str, str]:
    """Return a short text for each flag.  Texts are equal if the flags have the same effect."""
    tokens = authorization.gate.tokens
    # A node whose default port is taken has fewer listeners than its flag says.
    kafka_addresses = log.peers.kafka_address_of(config.node_id)
    listener_count = len(kafka_addresses.split(",")) if kafka_addresses else 0
    return {
        "--acl-policy": _digest(authorization.file_content),
        "--oidc-issuer": _digest(str(tokens.settings) if tokens else ""),
        "--client-certificates": config.client_certificates,
        "--kafka-client-certificates": config.kafka_client_certificates,
        "--allow-anonymous": str(config.allow_anonymous).lower(),
        "--insecure-passwords": str(config.insecure_passwords).lower(),
        "--kafka-listen": f"{listener_count} listening",
        "--object-store": "set" if config.object_store else NONE,
        "--record-size-max": str(config.record_size_max),
    }


def _digest(text: str) -> str:
    if not text:
        return NONE
    return sha256(text.encode(errors="replace")).hexdigest()[:DIGEST_LENGTH]
