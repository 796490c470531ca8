"""The cluster's membership: its voters and learners, their data directories, and their addresses.

A member's identity is its node id plus the random id of its data directory.  A wiped node returns
with a new directory id and is no longer a member: its vote could elect a leader that lacks entries
which the old directory acknowledged.  For the same reason a removed identity can never rejoin.

Each change is one journal entry that holds the whole new configuration (docs/change/formats.md).
"""

import hashlib
import struct
from collections.abc import Mapping
from dataclasses import dataclass, field, replace
from typing import NamedTuple

from distlog.errors import EntryCorrupt, EntryUnknown
from distlog.state.entry import ENTRY_HEADER, ENTRY_TYPE_OPAQUE, ENTRY_VERSION

CLUSTER_ID_LENGTH = 16
MEMBER_COUNT_MAX = 32
# Beyond this count the oldest removed identities are dropped.
# A directory that once belonged to the cluster cannot rejoin anyway.
REMOVED_COUNT_MAX = 1024
STRING_SIZE_MAX = 255

ENTRY_KIND_CONFIGURATION = 2
CONFIGURATION_START = bytes((ENTRY_TYPE_OPAQUE, ENTRY_VERSION, ENTRY_KIND_CONFIGURATION))
COUNTS = struct.Struct("<II")
STRING_SIZE = struct.Struct("<H")
ROLE = struct.Struct("<B")
VOTER = 1
LEARNER = 2


class Addresses(NamedTuple):
    """A member's HOST:PORT for peers and for clients; "" if the member has not announced it."""

    peer: str = ""
    client: str = ""


NOWHERE = Addresses()


@dataclass(frozen=True, slots=True)
class Configuration:
    """The members of a cluster: node id -> directory id, in the order of the node ids."""

    cluster_id: str
    voters: Mapping[str, str]
    # Learners receive all entries, but count towards no quorum.
    learners: Mapping[str, str] = field(default_factory=dict)
    # The addresses that members have announced.
    # Empty for a fixed set of nodes, which all get the addresses at startup.
    addresses: Mapping[str, Addresses] = field(default_factory=dict)
    # (node id, directory id) of former members, oldest first.
    removed: tuple[tuple[str, str], ...] = ()
    # The index of this configuration's entry; 1 for the initial configuration.
    raft_index: int = 1
    # The desired number of voters.  Further members stay learners until they replace a failed
    # voter.  0: every member becomes a voter.
    target: int = 0

    @classmethod
    def form(cls, voters: Mapping[str, str]) -> Configuration:
        """Return the initial configuration of a cluster with these voters.

        The cluster id is derived from the voters: the first 16 hex digits of SHA-256 over the
        sorted lines "id=directory_id".  Nodes that saw the same directories therefore form the same
        cluster without further agreement, and nodes that saw different ones get different cluster
        ids.  Ids contain no white space.
        """
        ordered = dict(sorted(voters.items()))
        lines = "\n".join(f"{node_id}={directory}" for node_id, directory in ordered.items())
        digest = hashlib.sha256(lines.encode()).hexdigest()
        return cls(digest[:CLUSTER_ID_LENGTH], ordered)

    @property
    def members(self) -> dict[str, str]:
        """Return the directory id of every voter and learner, by node id."""
        return dict(sorted({**self.voters, **self.learners}.items()))

    def directory_of(self, node_id: str) -> str | None:
        """Return the directory id of a member; None if the node is not a member."""
        return self.voters.get(node_id) or self.learners.get(node_id)

    def addresses_of(self, node_id: str) -> Addresses:
        return self.addresses.get(node_id, NOWHERE)

    # --- Changes: each takes one entry ---------------------------------------------------------

    def with_learner(
        self, node_id: str, directory_id: str, addresses: Mapping[str, Addresses]
    ) -> Configuration:
        """Return a copy with a new learner.

        `addresses` gives the learner's addresses, and those of any member that has none yet.
        """
        assert self.directory_of(node_id) is None, "a node id has one identity at a time"
        assert (node_id, directory_id) not in self.removed, "an identity is never used again"
        learners = dict(sorted({**self.learners, node_id: directory_id}.items()))
        known = {**addresses, **self.addresses, node_id: addresses[node_id]}
        members = {*self.voters, *learners}
        located = {each: known[each] for each in sorted(known) if each in members}
        return replace(self, learners=learners, addresses=located)

    def with_voter(self, node_id: str) -> Configuration:
        """Return a copy in which the learner is promoted to voter."""
        learners = dict(self.learners)
        voters = dict(sorted({**self.voters, node_id: learners.pop(node_id)}.items()))
        return replace(self, voters=voters, learners=learners)

    def without(self, node_id: str) -> Configuration:
        """Return a copy without this member, whose identity can never rejoin."""
        directory_id = self.directory_of(node_id)
        assert directory_id is not None
        removed = (*self.removed, (node_id, directory_id))[-REMOVED_COUNT_MAX:]
        return replace(
            self,
            voters=_without(self.voters, node_id),
            learners=_without(self.learners, node_id),
            addresses=_without(self.addresses, node_id),
            removed=removed,
        )

    def at(self, node_id: str, addresses: Addresses) -> Configuration:
        """Return a copy with new addresses for this member."""
        assert self.directory_of(node_id) is not None
        located = dict(sorted({**self.addresses, node_id: addresses}.items()))
        return replace(self, addresses=located)

    def located(self, addresses: Mapping[str, Addresses]) -> Configuration:
        """Return a copy with missing addresses filled in from `addresses`."""
        known = {**addresses, **self.addresses}
        return replace(self, addresses={each: known[each] for each in sorted(known)})

    def meant_for(self, target: int) -> Configuration:
        """Return a copy with a new target number of voters."""
        assert 0 <= target <= MEMBER_COUNT_MAX
        return replace(self, target=target)


def _without[Value](known: Mapping[str, Value], node_id: str) -> dict[str, Value]:
    return {each: value for each, value in known.items() if each != node_id}


# --- Bytes --------------------------------------------------------------------------------------


def encode_configuration_entry(configuration: Configuration, timestamp_ms: int) -> bytes:
    """Return the payload of the entry that puts `configuration` into effect."""
    header = ENTRY_HEADER.pack(*CONFIGURATION_START, 0, configuration.target, timestamp_ms)
    return header + encode_configuration(configuration)


def decode_configuration_entry(payload: bytes, raft_index: int) -> tuple[Configuration, int]:
    """Return the configuration of an entry, and the entry's time.

    Raises EntryUnknown if a newer version wrote the entry, and EntryCorrupt if it is malformed.
    """
    if len(payload) < ENTRY_HEADER.size:
        raise EntryCorrupt(position=len(payload), problem="shorter than its header")
    _, _, _, zero, target, timestamp_ms = ENTRY_HEADER.unpack_from(payload)
    if zero or target > MEMBER_COUNT_MAX:
        raise EntryUnknown(found=f"a configuration with reserved {zero}, {target}")
    try:
        configuration, end = decode_configuration(payload, ENTRY_HEADER.size, raft_index)
    except (struct.error, ValueError) as error:
        raise EntryCorrupt(position=ENTRY_HEADER.size, problem=f"configuration: {error}") from error
    if end != len(payload):
        raise EntryCorrupt(position=end, problem="bytes after the last member")
    return replace(configuration, target=target), timestamp_ms


def encode_configuration(configuration: Configuration) -> bytes:
    """Encode a configuration for an entry or the checkpoint, without its raft index and target."""
    members = configuration.members
    removed = configuration.removed
    parts = [encode_string(configuration.cluster_id), COUNTS.pack(len(members), len(removed))]
    for node_id, directory_id in members.items():
        role = VOTER if node_id in configuration.voters else LEARNER
        addresses = configuration.addresses_of(node_id)
        parts += (ROLE.pack(role), encode_string(node_id), encode_string(directory_id))
        parts += (encode_string(addresses.peer), encode_string(addresses.client))
    for node_id, directory_id in removed:
        parts += (encode_string(node_id), encode_string(directory_id))
    return b"".join(parts)


def decode_configuration(data: bytes, position: int, raft_index: int) -> tuple[Configuration, int]:
    """Return the configuration that begins at `position`, and where it ends.

    Raises struct.error or ValueError.
    """
    cluster_id, position = _read_string(data, position)
    member_count, removed_count = COUNTS.unpack_from(data, position)
    position += COUNTS.size
    if not 0 < member_count <= MEMBER_COUNT_MAX or removed_count > REMOVED_COUNT_MAX:
        raise ValueError(f"{member_count} members, {removed_count} removed ones")
    by_role: dict[int, dict[str, str]] = {VOTER: {}, LEARNER: {}}
    addresses: dict[str, Addresses] = {}
    for _ in range(member_count):
        (role,) = ROLE.unpack_from(data, position)
        texts, position = _read_strings(data, position + ROLE.size, 4)
        if role not in by_role:
            raise ValueError(f"a member of role {role}")
        node_id, directory_id, *where = texts
        by_role[role][node_id] = directory_id
        if any(where):
            addresses[node_id] = Addresses(*where)
    removed = []
    for _ in range(removed_count):
        (node_id, directory_id), position = _read_strings(data, position, 2)
        removed.append((node_id, directory_id))
    voters = by_role[VOTER]
    learners = by_role[LEARNER]
    if not voters or len(voters.keys() | learners.keys()) != member_count:
        raise ValueError("there is no voter, or a member is listed twice")
    configuration = Configuration(
        cluster_id, voters, learners, addresses, tuple(removed), raft_index
    )
    return configuration, position


def encode_string(text: str) -> bytes:
    data = text.encode()
    return STRING_SIZE.pack(len(data)) + data


def _read_string(data: bytes, position: int) -> tuple[str, int]:
    (size,) = STRING_SIZE.unpack_from(data, position)
    start = position + STRING_SIZE.size
    end = position + STRING_SIZE.size + size
    if end > len(data) or size > STRING_SIZE_MAX * 4:
        raise ValueError("a string is truncated or too long")
    return data[start:end].decode(), end


def _read_strings(data: bytes, position: int, count: int) -> tuple[list[str], int]:
    texts = []
    for _ in range(count):
        text, position = _read_string(data, position)
        texts.append(text)
    return texts, position
