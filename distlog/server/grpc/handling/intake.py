"""Decides when a call may receive its requests, so that they cannot fill the node's memory.

gRPC receives a message only when the handler reads it.

    an untrusted request    waits for the turn of its connection (untrusted.py)
    a large write           waits for room in the `WriteBudget`
    any other request       is read at once

Clients announce the size of a write in the metadata of the call.  A write without a size counts as
large only if the node accepts records above UNANNOUNCED_SIZE_MAX, or if its `usual_size` is large.
"""

from distlog.api.record_size import SMALL, told_size
from distlog.server.common.gate import Access, Gate
from distlog.server.common.limits import MIB, ServerLimits
from distlog.server.common.write_budget import SMALL_SIZE_MAX, WriteBudget
from distlog.server.grpc.handling.context import Metadata, Origin, StreamContext
from distlog.server.grpc.handling.rpcs import Rpc
from distlog.server.grpc.handling.stream_budget import StreamBudget
from distlog.server.grpc.handling.untrusted import Lines, Turn, UntrustedContext

# If the node's limit for records is at most this, a Produce call that does not announce its size is
# read immediately.  With a higher limit, each such call waits for room for the largest record.
UNANNOUNCED_SIZE_MAX = 4 * MIB
# A slow client loses the reservation for its large record after this time.
READ_TIME_MAX_S = 5.0

# Reads the request of a call, and holds its memory until `close`.
Room = Turn | StreamBudget


class Intake:
    """The memory for the requests of all calls of a node."""

    def __init__(self, gate: Gate, budget: WriteBudget, limits: ServerLimits) -> None:
        self._gate = gate
        self._budget = budget
        self._message_size_max = limits.message_size_max
        takes_large_records = limits.record_size_max > UNANNOUNCED_SIZE_MAX
        self._unannounced_size = limits.record_size_max if takes_large_records else 0
        self._lines: Lines = {}

    def room_for(self, rpc: Rpc, context: StreamContext, access: Access | None) -> Room | None:
        """Return the reader of a call's only request; None if the call may read it at once."""
        if self._is_untrusted(access):
            needs_login = rpc.operation.needs_permission
            return Turn(self._lines, context.peer(), is_stream=False, needs_login=needs_login)
        if size := self.large_size(rpc, context.invocation_metadata()):
            return StreamBudget(self._budget, size, READ_TIME_MAX_S)
        return None

    def stream_of(
        self, context: StreamContext, origin: Origin, access: Access | None
    ) -> StreamContext:
        """Return the context from which a handler reads a stream of requests."""
        if self._is_untrusted(access):
            return UntrustedContext(self._lines, context, origin, access)
        return context

    def large_size(self, rpc: Rpc, metadata: Metadata) -> int:
        """Return the bytes to reserve for the request of a large write; 0 for any other call."""
        if rpc.usual_size is None or SMALL[0] in metadata:
            return 0
        size = told_size(metadata)
        if size is None:
            size = rpc.usual_size or self._unannounced_size
        return min(size, self._message_size_max) if size > SMALL_SIZE_MAX else 0

    def _is_untrusted(self, access: Access | None) -> bool:
        return not self._gate.is_open and (access is None or access.is_untrusted)
