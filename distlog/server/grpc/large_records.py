"""Makes unary calls with large records wait for memory."""

from collections.abc import Callable, Iterable
from contextlib import closing
from typing import Any

import grpc
import grpc.aio

from distlog.api.record_size import SMALL, told_size
from distlog.server.common.limits import MIB, ServerLimits
from distlog.server.common.write_budget import SMALL_SIZE_MAX, WriteBudget
from distlog.server.grpc.context import StreamContext
from distlog.server.grpc.rpcs import RPCS
from distlog.server.grpc.stream_budget import StreamBudget

# If the node's limit for records is at most this, a Produce call that does not announce its size is
# received before its handler runs.
UNANNOUNCED_SIZE_MAX = 4 * MIB
# A slow client loses the reservation for its large record after this time.
READ_TIME_MAX_S = 5.0


class LargeRecordsWait(grpc.GenericRpcHandler):  # type: ignore[misc]
    """The handlers of a service, wrapped so that large writes wait for memory.

    A large call whose row has a `usual_size` is received only when the budget has room for it.

    gRPC receives the request of a unary call before its handler runs, so a hundred clients with
    records of 30 MiB would fill the memory of a node.  On the wire, a stream with one request looks
    the same as a unary call, and gRPC receives a stream only when its handler reads it.  So this
    class serves large calls as streams.  Streams are slower, so small calls stay unary.

    Clients announce the size in the metadata of the call.
    A call without a size counts as large only if the node accepts records above
    UNANNOUNCED_SIZE_MAX, or if its `usual_size` is large.
    """

    def __init__(
        self, handlers: grpc.GenericRpcHandler, budget: WriteBudget, limits: ServerLimits
    ) -> None:
        self._handlers = handlers
        self._budget = budget
        unannounced = limits.record_size_max if limits.record_size_max > UNANNOUNCED_SIZE_MAX else 0
        # By the path of each write: the size of a call that announces none.
        self._assumed_sizes = {
            rpc.path: rpc.usual_size or unannounced
            for rpc in RPCS.values()
            if rpc.usual_size is not None
        }

    def service(self, handler_call_details: Any) -> grpc.RpcMethodHandler | None:
        found = self._handlers.service(handler_call_details)
        method = handler_call_details.method
        if found is None or method not in self._assumed_sizes:
            return found
        metadata = handler_call_details.invocation_metadata
        if SMALL[0] in metadata:
            return found
        size = told_size(metadata)
        if size is None:
            size = self._assumed_sizes[method]
        if size <= SMALL_SIZE_MAX:
            return found
        return grpc.stream_stream_rpc_method_handler(
            self._reading(found.unary_unary, size), None, found.response_serializer
        )

    def _reading(self, handler: Callable[[bytes, Any], Any], size: int) -> Callable[..., Any]:
        async def read_and_handle(_requests: Iterable[bytes], context: StreamContext) -> None:
            with closing(StreamBudget(self._budget, size, READ_TIME_MAX_S)) as budget:
                data = await budget.read(context)
                if data is not grpc.aio.EOF:
                    await context.write(await handler(data, context))

        return read_and_handle
