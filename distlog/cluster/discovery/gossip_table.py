"""The gossip state of one node: the newest row of each node, and the messages that carry rows.

    row = (node id, run, heartbeat, status, age, description)

    beat(now)                     renew this node's row with its next heartbeat
    message(now) -> bytes         all rows, for a peer
    receive(bytes, now)           merge a peer's rows, and return a response or None
    sightings(now)                which nodes are alive, failed or left

Each node passes on the newest row of every other node.
The row with the greatest (run, heartbeat) wins, so messages may be lost, repeated or reordered.
The run is the number of a process: a later process has a greater number.
The age is a lower bound of the time since the heartbeat, so nodes need not compare their clocks.

A node has failed if its heartbeat has not changed for `fail_after_s`.
Time in which this node itself was paused does not count.

Only a node itself changes its row, except that `forget` marks a failed node as left.
If other nodes have a newer row about this node, that row comes from an earlier process whose clock
was ahead, or somebody declared the node left by mistake.  The node then takes a greater run number.
If this repeats, two nodes have the same id.

This module uses no clock, no randomness and no connection.
docs/change/protocol.md describes the bytes.
"""

from collections import deque
from collections.abc import Callable, Iterable, Mapping
from dataclasses import dataclass
from typing import Annotated, Literal

import msgspec

from distlog.cluster.discovery.view import Liveness, NodeDescription, Sighting, two_nodes
from distlog.cluster.transport.handshake import DECODING_ERRORS
from distlog.errors import InvalidRequest

# --- Rows -----------------------------------------------------------------------------------------

# Limit of the rows in a message, and of the nodes that a node remembers.
# With the sizes below, a message stays under 64 KiB.
ROW_COUNT_MAX = 64
ID_SIZE_MAX = 64
ADDRESS_SIZE_MAX = 255
# Runs are milliseconds of a clock, and must have room to grow.
NUMBER_MAX = (1 << 53) - 1

# Printable ASCII without blanks, because these texts appear in logs.
Text = Annotated[str, msgspec.Meta(pattern=r"^[!-~]*\Z", max_length=ID_SIZE_MAX)]
NodeId = Annotated[str, msgspec.Meta(pattern=r"^[!-~]+\Z", max_length=ID_SIZE_MAX)]
AddressText = Annotated[str, msgspec.Meta(pattern=r"^[!-~]*\Z", max_length=ADDRESS_SIZE_MAX)]
Number = Annotated[int, msgspec.Meta(ge=0, le=NUMBER_MAX)]
# The status that a node reports, or that an operator has set.
# Failure is not reported; each node detects it.
Status = Literal[0, 1]
ALIVE: Status = 0
LEFT: Status = 1
STATUSES: dict[Status, Liveness] = {ALIVE: Liveness.ALIVE, LEFT: Liveness.LEFT}


class GossipRow(msgspec.Struct, frozen=True, array_like=True):
    """The state of one node.  New fields go at the end."""

    node_id: NodeId
    run: Number
    heartbeat: Number
    status: Status
    # At least this many milliseconds have passed since the heartbeat.
    age_ms: Number
    directory_id: Text
    peer_address: AddressText
    client_address: AddressText
    cluster_id: Text
    expect: Number
    version: Text

    @property
    def order(self) -> tuple[int, ...]:
        return (self.run, self.heartbeat, self.status)

    def supersedes(self, other: GossipRow) -> bool:
        """Tell whether this row is newer than `other`.

        All nodes choose the same winner between two different rows.
        """
        if self.order != other.order:
            return self.order > other.order
        return self.description_key > other.description_key

    @property
    def description_key(self) -> tuple[str | int, ...]:
        return (
            self.directory_id,
            self.peer_address,
            self.client_address,
            self.cluster_id,
            self.expect,
            self.version,
        )

    def description(self) -> NodeDescription:
        return NodeDescription(
            node_id=self.node_id,
            directory_id=self.directory_id,
            peer_address=self.peer_address,
            client_address=self.client_address,
            cluster_id=self.cluster_id,
            expect=self.expect,
            version=self.version,
        )


class GossipMessage(msgspec.Struct, frozen=True, array_like=True):
    """One message."""

    # Whether the receiver should answer with its newer rows.
    wants_answer: bool
    rows: Annotated[list[GossipRow], msgspec.Meta(max_length=ROW_COUNT_MAX)]


class MalformedGossip(Exception):
    """A peer sent an invalid message.  Close the connection."""


_encoder = msgspec.msgpack.Encoder()
_decoder = msgspec.msgpack.Decoder(GossipMessage)
_row_decoder = msgspec.msgpack.Decoder(GossipRow)


def encode_rows(rows: Iterable[GossipRow], *, wants_answer: bool) -> bytes:
    """Return a message of at most ROW_COUNT_MAX rows."""
    return _encoder.encode(GossipMessage(wants_answer, list(rows)))


def decode_rows(payload: bytes) -> GossipMessage:
    """Parse a message.  Raises MalformedGossip."""
    try:
        message = _decoder.decode(payload)
    except DECODING_ERRORS as error:
        raise MalformedGossip(f"not rows of gossip ({error})") from None
    if len({row.node_id for row in message.rows}) != len(message.rows):
        raise MalformedGossip("two rows about one node")
    return message


def own_row(description: NodeDescription, run: int, heartbeat: int, status: Status) -> GossipRow:
    """Return the row of this node.  Raises InvalidRequest if the others could not read it."""
    row = GossipRow(
        node_id=description.node_id,
        run=run,
        heartbeat=heartbeat,
        status=status,
        age_ms=0,
        directory_id=description.directory_id,
        peer_address=description.peer_address,
        client_address=description.client_address,
        cluster_id=description.cluster_id,
        expect=description.expect,
        version=description.version,
    )
    try:
        _row_decoder.decode(_encoder.encode(row))
    except DECODING_ERRORS as error:
        problem = f"the other nodes could not read it: {error}"
        raise InvalidRequest(
            field=f"description of {description.node_id}", problem=problem
        ) from None
    return row


def check_readable(description: NodeDescription, run: int) -> None:
    """Raise InvalidRequest for a description that does not fit a row.

    Such a description is too long, or has blanks, which would spoil the log.
    """
    own_row(description, run, 0, ALIVE)


# --- The table ------------------------------------------------------------------------------------

# A node's *identity* is its directory id and its peer address.
# Two nodes have the same id if its identity changes TURN_COUNT times within TURNS_WITHIN_S.
TURN_COUNT = 3
TURNS_WITHIN_S = 10.0
# Report such a conflict until the identity has not changed for this long.
CONFLICT_LASTS_S = 60.0


@dataclass(frozen=True, slots=True)
class GossipSettings:
    """Settings of the gossip.  Times are in seconds."""

    # Time between two heartbeats, plus or minus a tenth.
    interval_s: float = 1.0
    # How many peers receive the rows each time.
    peer_count_max: int = 3
    # A node counts as failed when its heartbeat has stood still for this long.
    fail_after_s: float = 5.0
    # A node is forgotten when its heartbeat has stood still for this long.
    forget_after_s: float = 86_400.0
    # This node was paused if a step comes this much too late.
    stall_s: float = 2.0


DEFAULT_SETTINGS = GossipSettings()


class GossipTable:
    """The newest row of each node, and the time of its heartbeat on the clock of this node."""

    def __init__(
        self,
        own: NodeDescription,
        *,
        run: int,
        now: float,
        settings: GossipSettings = DEFAULT_SETTINGS,
    ) -> None:
        """Begin with this node's own row.

        Args:
            run: A number above the run numbers of this node's earlier processes, if the clock
                allows.

        Raises InvalidRequest if the others could not read the description.
        """
        self._settings = settings
        self._own_id = own.node_id
        self._rows = {own.node_id: own_row(own, run, 0, ALIVE)}
        # The latest possible time of each heartbeat.  The entry of this node is unused.
        self._made_at = {own.node_id: now}
        # When this node last took a step.
        self._awake_at = now
        # When a message last arrived.
        self._heard_at = now
        # How many rows were ignored because there are too many nodes.
        self.left_out_count = 0
        # By node id: the times of the recent changes of the node's identity.
        self._turns: dict[str, deque[float]] = {}
        # By node id: the description of the conflict, if two nodes have the id.
        self._conflicts: dict[str, str] = {}

    # --- The own row ------------------------------------------------------------------------------

    def beat(self, now: float) -> None:
        """Renew this node's row, and forget old rows.  Call it every `interval_s`."""
        self._wake(now)
        own = self._rows[self._own_id]
        if own.status == ALIVE:
            self._renew(own)
        for node_id, made_at in list(self._made_at.items()):
            if node_id != self._own_id and now - made_at > self._settings.forget_after_s:
                del self._rows[node_id], self._made_at[node_id]
        for node_id, turns in list(self._turns.items()):
            if now - turns[-1] > CONFLICT_LASTS_S:
                del self._turns[node_id]
                self._conflicts.pop(node_id, None)

    def announce(self, description: NodeDescription) -> None:
        """Change the description of this node.  Raises InvalidRequest."""
        assert description.node_id == self._own_id, "a node describes only itself"
        own = self._rows[self._own_id]
        self._rows[self._own_id] = own_row(description, own.run, _after(own.heartbeat), own.status)

    def leave(self) -> None:
        """Mark this node as left."""
        own = self._rows[self._own_id]
        self._rows[self._own_id] = msgspec.structs.replace(
            own, status=LEFT, heartbeat=_after(own.heartbeat)
        )

    def forget(self, node_id: str, now: float) -> bool:
        """Mark a failed node as left; return False if it has not failed.

        If the node is alive after all, its next row replaces the mark.
        """
        row = self._rows.get(node_id)
        if row is None or self._status_of(row, now) is not Liveness.FAILED:
            return False
        self._rows[node_id] = msgspec.structs.replace(
            row, status=LEFT, heartbeat=_after(row.heartbeat)
        )
        return True

    # --- Messages ---------------------------------------------------------------------------------

    def message(self, now: float, *, wants_answer: bool) -> bytes:
        """Return a message with all rows.  `wants_answer` asks the peer for its newer rows."""
        return encode_rows(self._selected(now, lambda _row: True), wants_answer=wants_answer)

    def receive(self, payload: bytes, now: float) -> bytes | None:
        """Merge the rows of a peer, and return the response.

        Raises MalformedGossip and changes nothing for an invalid message.
        """
        message = decode_rows(payload)
        self._wake(now)
        self._heard_at = now
        theirs = {row.node_id: row for row in message.rows}
        for row in message.rows:
            self._merge(row, now)
        if not message.wants_answer:
            return None

        def is_update(row: GossipRow) -> bool:
            known = theirs.get(row.node_id)
            return known is None or row.supersedes(known)

        updates = self._selected(now, is_update)
        return encode_rows(updates, wants_answer=False) if updates else None

    def _selected(self, now: float, is_selected: Callable[[GossipRow], bool]) -> list[GossipRow]:
        """Return the selected rows, each with its present age."""
        return [
            msgspec.structs.replace(row, age_ms=self._age_ms(row, now))
            for row in self._rows.values()
            if is_selected(row)
        ]

    def _age_ms(self, row: GossipRow, now: float) -> int:
        if row.node_id == self._own_id:
            return 0
        return max(0, min(NUMBER_MAX, int(1000 * (now - self._made_at[row.node_id]))))

    def _merge(self, row: GossipRow, now: float) -> None:
        node_id = row.node_id
        made_at = now - row.age_ms / 1000
        known = self._rows.get(node_id)
        if known is None:
            if now - made_at > self._settings.forget_after_s:
                return
            if len(self._rows) >= ROW_COUNT_MAX and not self._make_room(row, made_at, now):
                self.left_out_count += 1
                return
            self._rows[node_id] = row
            self._made_at[node_id] = made_at
            return
        if not row.supersedes(known):
            return
        self._note_identity(row, known, now)
        if node_id == self._own_id:
            self._supersede_own_row(row, known)
            return
        self._rows[node_id] = row
        self._made_at[node_id] = max(made_at, self._made_at[node_id])

    def _make_room(self, row: GossipRow, made_at: float, now: float) -> bool:
        """Make room for a live node, by forgetting the node that has been gone for longest.

        Return False if that is impossible.
        """
        if row.status != ALIVE or now - made_at > self._settings.fail_after_s:
            return False
        gone = [
            each.node_id
            for each in self._rows.values()
            if self._status_of(each, now) is not Liveness.ALIVE
        ]
        if not gone:
            return False
        oldest = min(gone, key=self._made_at.__getitem__)
        del self._rows[oldest], self._made_at[oldest]
        return True

    def _supersede_own_row(self, row: GossipRow, own: GossipRow) -> None:
        """Make this node's row newer than `row`, the version that other nodes have."""
        if own.status == LEFT and row.status == LEFT:
            return
        self._rows[self._own_id] = msgspec.structs.replace(own, run=_after(row.run), heartbeat=0)

    def _note_identity(self, row: GossipRow, known: GossipRow, now: float) -> None:
        """Record changes of a node's identity, which show that two nodes have one id."""
        if row.status == LEFT or _identity(row) == _identity(known):
            return
        turns = self._turns.setdefault(row.node_id, deque(maxlen=TURN_COUNT))
        turns.append(now)
        if len(turns) == TURN_COUNT and now - turns[0] <= TURNS_WITHIN_S:
            # Sorted, so that every node reports the two nodes in the same order.
            one, other = sorted((row, known), key=_identity)
            self._conflicts[row.node_id] = two_nodes(
                row.node_id, one.description(), other.description()
            )

    def _renew(self, own: GossipRow) -> None:
        self._rows[self._own_id] = msgspec.structs.replace(own, heartbeat=_after(own.heartbeat))

    def _wake(self, now: float) -> None:
        held_up_s = now - self._awake_at - self._settings.interval_s
        self._awake_at = now
        if held_up_s > self._settings.stall_s:
            # This node could not receive anything while it was paused.
            self._heard_at += held_up_s
            for node_id in self._made_at:
                self._made_at[node_id] += held_up_s

    # --- The view ---------------------------------------------------------------------------------

    @property
    def run(self) -> int:
        """Return the run number of this node."""
        return self._rows[self._own_id].run

    @property
    def conflicts(self) -> Mapping[str, str]:
        return self._conflicts

    def sightings(self, now: float) -> dict[str, Sighting]:
        """Return all nodes, including this node."""
        return {
            node_id: Sighting(row.description(), self._status_of(row, now), row.run)
            for node_id, row in sorted(self._rows.items())
        }

    def age_s(self, now: float) -> float:
        """Return the seconds since the last message; 0 if no other node is alive."""
        others = (row for row in self._rows.values() if row.node_id != self._own_id)
        return now - self._heard_at if any(row.status == ALIVE for row in others) else 0.0

    def _status_of(self, row: GossipRow, now: float) -> Liveness:
        is_old = now - self._made_at[row.node_id] > self._settings.fail_after_s
        if row.status == ALIVE and is_old and row.node_id != self._own_id:
            return Liveness.FAILED
        return STATUSES[row.status]


def _after(number: int) -> int:
    return min(number + 1, NUMBER_MAX)


def _identity(row: GossipRow) -> tuple[str, str]:
    return row.directory_id, row.peer_address
