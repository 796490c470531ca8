"""Carries many relayed gRPC calls on one connection between two nodes, each in a `Pipe`.

    entry                                      target
    OPEN, MESSAGE..., END (no more requests) ->
                                             <- HEADERS, MESSAGE..., END (the status)

Three limits keep calls from harming Raft and each other:

- A call runs at most CREDIT_SIZE ahead of its reader.  `Credit` lets the writer go on.
- Messages travel in pieces, and calls take turns.  The pieces under way fit into two windows, one
  for small pieces and one for large ones.  `Confirm` reopens them.
- All pipes of a node share one budget of memory, in the `PipeHub`.

The reader gets a prefix of the messages that were sent.  A pipe ends with its connection, and
repeats nothing.  This module does not know what the messages mean.
"""

import asyncio
from collections import Counter, OrderedDict, deque
from collections.abc import Callable, Hashable, Iterator
from enum import IntEnum
from typing import Annotated

import msgspec

from distlog.cluster.transport.handshake import MalformedMessage, Unsigned, printable
from distlog.cluster.transport.limits import KIB, MIB

# With this many unread bytes in a call, its sender waits before the next message.
CREDIT_SIZE = 64 * KIB
# A larger message travels in pieces.
PIECE_SIZE_MAX = 64 * KIB
SMALL_PIECE_SIZE_MAX = 4 * KIB
SMALL_WINDOW_SIZE = 256 * KIB
LARGE_WINDOW_SIZE = 512 * KIB
# The receiver confirms pieces when this many bytes of a window have arrived.
CONFIRM_SIZE = 64 * KIB
# Each message and each piece counts as this many bytes more, so that empty ones have a limit too.
OVERHEAD_SIZE = 128
HELD_SIZE_MAX = 64 * MIB
# Messages of several pieces leave this much of the budget free, so that small calls still pass.
SMALL_RESERVE_SIZE = 8 * MIB
# Responses that pile up at the entry leave this much free, because a client may never read them.
WRITE_RESERVE_SIZE = 20 * MIB
# A client that holds no more than CLIENT_SHARE_SIZE has to leave only this much free, so that the
# paused readers of other clients do not starve it.
SHARE_RESERVE_SIZE = 16 * MIB
CLIENT_SHARE_SIZE = 128 * KIB
# The roles of a node in a call, as the metrics name them.
ENTRY = "entry"
TARGET = "target"


class Kind(IntEnum):
    """The kind of a message in a pipe."""

    OPEN = 1
    HEADERS = 2
    MESSAGE = 3
    END = 4


# Positive if the sender is the entry of the call, and negative if it is the target.
CallNumber = Annotated[int, msgspec.Meta(gt=-(1 << 62), lt=1 << 62)]


class Piece(msgspec.Struct, array_like=True, tag=1, gc=False):
    """A part of a message."""

    call: CallNumber
    kind: Kind
    # The bytes of the message that follow in later pieces.
    left_size: Annotated[int, msgspec.Meta(ge=0, lt=1 << 31)]
    data: Annotated[bytes, msgspec.Meta(max_length=PIECE_SIZE_MAX)]


class Credit(msgspec.Struct, array_like=True, tag=2):
    """The reader of a call has room for this many bytes more."""

    call: CallNumber
    size: Unsigned


class Cancel(msgspec.Struct, array_like=True, tag=3):
    """The sender has given up a call."""

    call: CallNumber
    lacks_room: bool


class Confirm(msgspec.Struct, array_like=True, tag=4):
    """This many bytes of a window have arrived."""

    is_large: bool
    size: Unsigned


# A frame is a list of items.
Item = Piece | Credit | Cancel | Confirm
_decoder = msgspec.msgpack.Decoder(list[Item])


class PipeBroken(Exception):
    """The call has ended without a status.  The text says why."""


class PipeHub:
    """The state that all pipes of one node share."""

    def __init__(self) -> None:
        # Takes each pipe that another node opens.  None if this node has no gRPC server.
        self.accept: Callable[[Pipe], None] | None = None
        # The bytes of all messages that wait to be sent or read.
        self.held_size = 0
        self.held_size_max = HELD_SIZE_MAX
        # The same bytes by `Pipe.client`.  Clients that hold nothing are left out.
        self._client_sizes: Counter[Hashable] = Counter()
        self.begun_counts = {ENTRY: 0, TARGET: 0}
        self.open_counts = {ENTRY: 0, TARGET: 0}
        # The calls that ended because the budget was used up.
        self.no_room_count = 0

    def has_room(self, size: int, client: Hashable = None, *, piles_up: bool = False) -> bool:
        """Tell whether a message fits into the budget.  An empty budget takes any message."""
        reserve_size = SMALL_RESERVE_SIZE if size > PIECE_SIZE_MAX else 0
        if piles_up:
            is_within_share = self._client_sizes[client] <= CLIENT_SHARE_SIZE
            reserve_size = SHARE_RESERVE_SIZE if is_within_share else WRITE_RESERVE_SIZE
        return not self.held_size or self.held_size + size + reserve_size <= self.held_size_max

    def change(self, client: Hashable, size: int) -> None:
        """Add `size` bytes to the count.  A negative size frees them."""
        self.held_size += size
        self._client_sizes[client] += size
        if not self._client_sizes[client]:
            del self._client_sizes[client]


class _Window:
    """The small or the large pieces of one connection."""

    def __init__(self, size_max: int) -> None:
        self.size_max = size_max
        # Bytes that were sent, and bytes that were received, without a Confirm so far.
        self.sent_size = 0
        self.received_size = 0
        # The pipes whose next piece belongs to this window, in the order of their turns.
        self.waiting: OrderedDict[Pipe, None] = OrderedDict()


class Multiplexer:
    """One end of a connection, with the pipes that it carries."""

    def __init__(
        self,
        hub: PipeHub,
        name: str,
        send: Callable[[bytes], None],
        trust_problem: Callable[[], str],
    ) -> None:
        """Begin without pipes.

        Args:
            name: Names the other node in errors and in the audit log.
            send: Sends a frame, or else closes the connection.  It must not call back.
            trust_problem: Returns why no call may pass between the two nodes now, or "".
        """
        self.hub = hub
        self.name = name
        self.trust_problem = trust_problem
        self._send = send
        self.is_closed = False
        # By the call's number as this node sends it.
        self.pipes: dict[int, Pipe] = {}
        self._last_number = 0
        # By whether the pieces are large.
        self._windows = {False: _Window(SMALL_WINDOW_SIZE), True: _Window(LARGE_WINDOW_SIZE)}
        # Items that need no room in a window, and go before all pieces.
        self._urgent: deque[Item] = deque()
        self._is_flush_due = False

    def open(self, client: Hashable = None) -> Pipe:
        """Begin a call of a client.  Its first message must be an OPEN of one piece."""
        assert not self.is_closed
        self._last_number += 1
        return self._add(self._last_number, client)

    def _add(self, number: int, client: Hashable = None) -> Pipe:
        pipe = Pipe(self, number, client)
        self.pipes[number] = pipe
        return pipe

    def break_all(self, problem: str) -> None:
        """End the calls that have no status yet."""
        for pipe in list(self.pipes.values()):
            pipe.close(problem)

    def close(self) -> None:
        """Handle the end of the connection."""
        self.is_closed = True
        self.break_all(f"the connection to {self.name} has closed")

    # --- Sending ----------------------------------------------------------------------------------

    def send_urgent(self, item: Item) -> None:
        self._urgent.append(item)
        self._flush_soon()

    def enqueue(self, pipe: Pipe) -> None:
        """Let a pipe with unsent pieces wait for its turn."""
        self._windows[_is_large(pipe.unsent[0])].waiting[pipe] = None
        self._flush_soon()

    def forget(self, pipe: Pipe) -> None:
        """Send and deliver nothing more for a pipe."""
        self.pipes.pop(pipe.number, None)
        for window in self._windows.values():
            window.waiting.pop(pipe, None)

    def _flush_soon(self) -> None:
        if not self._is_flush_due and not self.is_closed:
            self._is_flush_due = True
            asyncio.get_running_loop().call_soon(self._flush)

    def _flush(self) -> None:
        if self.is_closed:
            return
        frame: list[Item] = []
        size = 0
        for item in self._due_items():
            frame.append(item)
            size += _cost(item.data) if isinstance(item, Piece) else OVERHEAD_SIZE
            if size >= PIECE_SIZE_MAX:
                self._send(msgspec.msgpack.encode(frame))
                frame = []
                size = 0
        if frame:
            self._send(msgspec.msgpack.encode(frame))
        self._is_flush_due = False

    def _due_items(self) -> Iterator[Item]:
        while self._urgent:
            yield self._urgent.popleft()
        while piece := self._next_piece():
            yield piece

    def _next_piece(self) -> Piece | None:
        for window in self._windows.values():
            pipe = next(iter(window.waiting), None)
            if pipe is None or window.sent_size + _cost(pipe.unsent[0].data) > window.size_max:
                continue
            del window.waiting[pipe]
            piece = pipe.pop_piece()
            window.sent_size += _cost(piece.data)
            if pipe.unsent:
                self.enqueue(pipe)
            return piece
        return None

    # --- Receiving --------------------------------------------------------------------------------

    def frame_received(self, payload: bytes) -> None:
        """Handle a frame.  Raises MalformedMessage, after which the connection must close."""
        try:
            items = _decoder.decode(payload)
        except (msgspec.MsgspecError, RecursionError, ValueError) as error:
            raise MalformedMessage(f"a malformed relayed call ({printable(str(error))})") from None
        for item in items:
            if isinstance(item, Piece):
                self._piece_received(item)
            elif isinstance(item, Confirm):
                self._confirm_received(item)
            elif (pipe := self.pipes.get(-item.call)) is None:
                # The call has ended here while the item was under way.
                continue
            elif isinstance(item, Credit):
                pipe.credit_received(item.size)
            else:
                self.forget(pipe)
                cause = "has no room for its messages" if item.lacks_room else "has cancelled it"
                pipe.close(f"{self.name} {cause}")

    def _piece_received(self, piece: Piece) -> None:
        window = self._windows[_is_large(piece)]
        window.received_size += _cost(piece.data)
        if window.received_size >= CONFIRM_SIZE:
            self.send_urgent(Confirm(_is_large(piece), window.received_size))
            window.received_size = 0
        pipe = self.pipes.get(-piece.call)
        if piece.kind is Kind.OPEN:
            if pipe is not None or piece.call <= 0 or piece.left_size or self.hub.accept is None:
                raise MalformedMessage("a relayed call that cannot begin")
            pipe = self._add(-piece.call)
            self.hub.accept(pipe)
        if pipe is not None:
            pipe.piece_received(piece)

    def _confirm_received(self, confirm: Confirm) -> None:
        window = self._windows[confirm.is_large]
        if confirm.size > window.sent_size:
            raise MalformedMessage("a confirmation of pieces that were never sent")
        window.sent_size -= confirm.size
        self._flush_soon()


class Pipe:
    """One end of one call, with one reader and one writer.  Its user must close it."""

    def __init__(self, connection: Multiplexer, number: int, client: Hashable) -> None:
        self.connection = connection
        self.number = number
        # At the entry: equal for the calls of one client.  None at the target.
        self.client = client
        self._hub = connection.hub
        self._role = ENTRY if number > 0 else TARGET
        self.unsent: deque[Piece] = deque()
        # Whether the other node has the call open, and so must hear of a cancellation.
        self._is_known = self._role == TARGET
        # The bytes that the writer may still send.  An entry gets none until the handler reads.
        self._credit_size = CREDIT_SIZE if self._role == TARGET else 0
        # The credit that this end has not granted yet.
        self._owed_size = self._credit_size
        # The pieces of an incomplete message.
        self._arriving: list[Piece] = []
        self._unread: deque[tuple[Kind, bytes]] = deque()
        self._unread_size = 0
        self._has_received_end = False
        # This pipe's part of the budget, and how much of that is for the message last returned.
        self._held_size = 0
        self._returned_size = 0
        self._readable = asyncio.Event()
        self._writable = asyncio.Event()
        # "" while the pipe is open.
        self._closed_because = ""
        self.on_close: Callable[[], object] | None = None
        self._hub.begun_counts[self._role] += 1
        self._hub.open_counts[self._role] += 1

    # --- For the user -----------------------------------------------------------------------------

    def send(self, kind: Kind, data: bytes = b"") -> None:
        """Queue a message, unless the call has ended.  Closes the pipe if there is no room."""
        if not self._is_connected or not self._hold(_cost(data)):
            return
        if kind is Kind.MESSAGE:
            self._credit_size -= _cost(data)
        for start in range(0, len(data) or 1, PIECE_SIZE_MAX):
            end = min(start + PIECE_SIZE_MAX, len(data))
            self.unsent.append(Piece(self.number, kind, len(data) - end, data[start:end]))
        self.connection.enqueue(self)

    async def drain(self, *, needs_credit: bool = True) -> None:
        """Wait until all pieces have left, and the reader wants more.  Raises PipeBroken."""
        self._check_open()
        while self.unsent or (needs_credit and self._credit_size <= 0):
            self._writable.clear()
            await self._writable.wait()
            self._check_open()

    @property
    def has_unread(self) -> bool:
        return bool(self._unread)

    async def receive(self) -> tuple[Kind, bytes]:
        """Return the next message.  Raises PipeBroken.

        The message counts against the budget until `release`, or until the next call.  Only the
        next call returns its credit, so a large message travels only when the reader asks for it.
        """
        self._check_open()
        self.release()
        is_opening = self._unread and self._unread[0][0] is Kind.OPEN
        if self._owed_size >= CREDIT_SIZE // 2 and not (is_opening or self._has_received_end):
            self.connection.send_urgent(Credit(self.number, self._owed_size))
            self._owed_size = 0
        while not self._unread:
            self._readable.clear()
            await self._readable.wait()
            self._check_open()
        kind, data = self._unread.popleft()
        self._unread_size -= _cost(data)
        self._returned_size = _cost(data)
        if kind is Kind.MESSAGE:
            self._owed_size += _cost(data)
        return kind, data

    def release(self) -> None:
        """Stop counting the message that `receive` has just returned."""
        self._free(self._returned_size)
        self._returned_size = 0

    def close(self, problem: str = "it has ended", *, lacks_room: bool = False) -> None:
        """Drop all messages, and cancel the call at the other node if it still runs there."""
        if self._closed_because:
            return
        self._closed_because = problem
        if self._is_connected and self._is_known:
            self.connection.send_urgent(Cancel(self.number, lacks_room))
        self.connection.forget(self)
        self.unsent.clear()
        self._arriving.clear()
        self._unread.clear()
        self.release()
        self._free(self._held_size)
        self._hub.open_counts[self._role] -= 1
        self._readable.set()
        self._writable.set()
        if self.on_close is not None:
            self.on_close()
            self.on_close = None

    # --- For the multiplexer ----------------------------------------------------------------------

    def pop_piece(self) -> Piece:
        """Return the next piece, which leaves now."""
        piece = self.unsent.popleft()
        self._free(len(piece.data) if piece.left_size else _cost(piece.data))
        is_last = self._role == TARGET and piece.kind is Kind.END and not piece.left_size
        self._is_known = not is_last
        if not self.unsent:
            self._writable.set()
        return piece

    def credit_received(self, size: int) -> None:
        self._credit_size += size
        self._writable.set()

    def piece_received(self, piece: Piece) -> None:
        """Add a piece to its message.  Raises MalformedMessage."""
        self._check_order(piece)
        if not self._arriving:
            size = _cost(piece.data) + piece.left_size
            is_bulky = size > PIECE_SIZE_MAX or self._unread_size > SMALL_PIECE_SIZE_MAX
            is_response = self._role == ENTRY and piece.kind is Kind.MESSAGE
            if not self._hold(size, piles_up=is_response and is_bulky):
                return
            self._unread_size += size
        self._arriving.append(piece)
        if piece.left_size:
            return
        self._unread.append((piece.kind, b"".join([each.data for each in self._arriving])))
        self._arriving.clear()
        self._readable.set()
        if piece.kind is Kind.END:
            self._has_received_end = True
            if self._role == ENTRY:
                # The client gets all responses and the status, even if the connection closes now.
                self.connection.forget(self)
                self._credit_size = 0

    def _check_order(self, piece: Piece) -> None:
        if self._has_received_end or (piece.kind is Kind.HEADERS and self._role == TARGET):
            raise MalformedMessage(f"{piece.kind.name} out of place in a relayed call")
        if piece.left_size and len(piece.data) < PIECE_SIZE_MAX:
            raise MalformedMessage("a short piece within a relayed message")
        if self._arriving:
            last = self._arriving[-1]
            if piece.kind is not last.kind or len(piece.data) + piece.left_size != last.left_size:
                raise MalformedMessage("a piece that does not continue its relayed message")

    @property
    def _is_connected(self) -> bool:
        return self.connection.pipes.get(self.number) is self

    def _check_open(self) -> None:
        if self._closed_because:
            raise PipeBroken(self._closed_because)

    def _hold(self, size: int, *, piles_up: bool = False) -> bool:
        """Count a message against the budget.  If it does not fit, close and return False."""
        if not self._hub.has_room(size, self.client, piles_up=piles_up):
            self._hub.no_room_count += 1
            self.close("this node has no room for its messages", lacks_room=True)
            return False
        self._held_size += size
        self._hub.change(self.client, size)
        return True

    def _free(self, size: int) -> None:
        self._held_size -= size
        self._hub.change(self.client, -size)


def _cost(data: bytes) -> int:
    return len(data) + OVERHEAD_SIZE


def _is_large(piece: Piece) -> bool:
    return len(piece.data) > SMALL_PIECE_SIZE_MAX
