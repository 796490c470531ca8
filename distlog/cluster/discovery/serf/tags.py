"""Stores the description of a node in the tags of its agent.

    distlog.id=n1  distlog.run=1769860800123  distlog.dir=5f..  distlog.cluster=9a..
    distlog.peer=10.0.0.1:8401  distlog.client=10.0.0.1:8400
    distlog.expect=3  distlog.version=1.2  distlog.state=stopped|left  distlog.shard=1

An empty value has no tag.  All names begin with "distlog.", because an agent may have other tags,
and the gossip may have members that are not nodes.
"""

from collections.abc import Mapping
from dataclasses import dataclass, replace
from enum import StrEnum

from distlog.base.shard_roles import CONTROLLER
from distlog.cluster.discovery.view import NodeDescription
from distlog.errors import InvalidRequest

PREFIX = "distlog."
# The agent's size limit for all tags in its encoding: one byte, then a msgpack map.
TAGS_SIZE_MAX = 512
# Length of a cluster id, to reserve room for it before the node has one.
CLUSTER_ID_LENGTH = 16
NUMBER_LENGTH_MAX = 18


class NodeState(StrEnum):
    """The state that a node reports if its agent outlives it."""

    UP = ""
    STOPPED = "stopped"
    LEFT = "left"


NAMES = ("id", "run", "dir", "cluster", "peer", "client", "expect", "version", "state", "shard")
ALL_TAGS = tuple(PREFIX + name for name in NAMES)


@dataclass(frozen=True, slots=True)
class TaggedNode:
    """The content of the tags of a node."""

    description: NodeDescription
    run: int
    state: NodeState = NodeState.UP


def gossip_name(node_id: str, run: int) -> str:
    """Return the name of an agent that the node starts.

    Each run has a new name, because a failed name cannot move to another address.
    """
    return f"{node_id}.{run}"


def tags_of(node: TaggedNode) -> dict[str, str]:
    """Return the tags of a node.  Raises InvalidRequest if they are too long for the agent."""
    own = node.description
    values = (
        own.node_id,
        str(node.run),
        own.directory_id,
        own.cluster_id,
        own.peer_address,
        own.client_address,
        str(own.expect) if own.expect else "",
        own.version,
        node.state.value,
        str(own.shard) if own.shard != CONTROLLER else "",
    )
    tags = {name: value for name, value in zip(ALL_TAGS, values, strict=True) if value}
    # Reserve room for the state, so that it can always be added.
    size = tags_size({**tags, PREFIX + "state": NodeState.STOPPED.value})
    if size > TAGS_SIZE_MAX:
        raise InvalidRequest(
            "the description of this node for its Serf agent",
            f"has {size} bytes, but the limit is {TAGS_SIZE_MAX}: shorten --node-id "
            f"({len(own.node_id)}), the address for peers ({len(own.peer_address)}) or the "
            f"address for clients ({len(own.client_address)})",
        )
    return tags


def check_room(node: TaggedNode) -> None:
    """Raise InvalidRequest if the tags will not fit once the node has a cluster id."""
    own = node.description
    cluster_id = own.cluster_id or "0" * CLUSTER_ID_LENGTH
    tags_of(replace(node, description=replace(own, cluster_id=cluster_id)))


def node_of(tags: Mapping[str, str]) -> TaggedNode | None:
    """Return the node that the tags describe, or None if the tags describe no node."""
    values = {name: tags.get(PREFIX + name, "") for name in NAMES}
    run = _number(values["run"])
    expect = _number(values["expect"] or "0")
    shard = _number(values["shard"] or "0")
    state = values["state"]
    if not values["id"] or not values["dir"] or run is None or expect is None or shard is None:
        return None
    # These values appear in logs and answers.
    if not all(value.isprintable() for value in values.values()):
        return None
    if state not in (NodeState.UP, NodeState.STOPPED, NodeState.LEFT):
        return None
    description = NodeDescription(
        node_id=values["id"],
        directory_id=values["dir"],
        peer_address=values["peer"],
        client_address=values["client"],
        cluster_id=values["cluster"],
        expect=expect,
        version=values["version"],
        shard=shard,
    )
    return TaggedNode(description, run, NodeState(state))


def _number(text: str) -> int | None:
    is_number = text.isascii() and text.isdigit() and len(text) <= NUMBER_LENGTH_MAX
    return int(text) if is_number else None


def tags_size(tags: Mapping[str, str]) -> int:
    """Return the size of the tags in the encoding of the agent."""
    texts_size = sum(_text_size(name) + _text_size(value) for name, value in tags.items())
    return 1 + _map_header_size(len(tags)) + texts_size


def _map_header_size(count: int) -> int:
    return 1 if count < 16 else 3


def _text_size(text: str) -> int:
    # The agent uses the older msgpack format, which has one-byte lengths only below 32.
    size = len(text.encode("utf-8", "surrogateescape"))
    return size + (1 if size < 32 else 3)
