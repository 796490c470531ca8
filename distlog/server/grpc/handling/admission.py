"""Admits a gRPC call by its row: identifies the caller, waits for quotas, and checks the rights.

    catch up -> log in -> wait for quotas -> check the request -> handler -> check the response

The first two steps also run before the node reads a request, which may be large.

While everybody may do everything and there are no quotas, most calls skip all this.
"""

import asyncio
import contextlib
from collections.abc import Awaitable, Callable
from typing import Any, NamedTuple

from distlog.errors import DistlogError, NoLeader, OutcomeUnknown
from distlog.security.operations import Operation
from distlog.server.common.deadlines import FIRST_CATCH_UP_S, RETRY_DELAY_S
from distlog.server.common.gate import CANCELLED, Access, Gate
from distlog.server.common.quotas import Meter, Meters
from distlog.server.grpc.handling import throttling
from distlog.server.grpc.handling.context import CallIn, Context, Handler, Origin
from distlog.server.grpc.handling.login import admit
from distlog.server.grpc.handling.rpcs import LEAVE, Rpc

# These calls change nothing, and may catch up with the leader while they run.
READS = (
    Operation.READ_RECORDS,
    Operation.DESCRIBE_TOPIC,
    Operation.DESCRIBE_CLUSTER,
    Operation.READ_SCHEMAS,
    Operation.LIST_SCHEMAS,
)
# A node that is asked to leave waits this long for the end of an election.
LEAVE_WAIT_S = 10.0
NO_RESULT = (CANCELLED, OutcomeUnknown.reason)


class AdmittingNode(NamedTuple):
    """The parts of a node that the admission of all its calls shares."""

    gate: Gate
    meters: Meters
    # A clock in seconds that never goes back.
    now: Callable[[], float]
    # Returns when this node has the current rules and users.  Raises NoLeader.
    catch_up: Callable[[], Awaitable[None]]
    # Raises NotLeader if another node leads.
    redirect: Callable[[], None]
    is_stopping: Callable[[], bool]


class Admission:
    """Admits the calls of one method."""

    def __init__(self, node: AdmittingNode, rpc: Rpc, *, is_stream: bool) -> None:
        self._node = node
        self._gate = node.gate
        self._rpc = rpc
        self._is_stream = is_stream
        # These calls are checked again when the policy or the users change.
        self._is_watched = is_stream or rpc.is_long_poll
        # Whether a call needs its admission even if the gate admits all.
        self.is_always_needed = self._is_watched or rpc.may_be_administrative
        # Whether a call waits for quotas before it runs.  A stream waits between its messages.
        self.is_metered = rpc.operation.needs_permission and not is_stream
        # Whether an admitted call has ended without a result, and so may have taken effect.
        self._has_unknown_outcome = False

    async def admit(
        self,
        request: Any,
        context: Context,
        origin: Origin,
        early: Access | None,
        *,
        needs_subject: bool = False,
    ) -> Access | None:
        """As `identify`, for a call whose request has arrived.

        Args:
            early: The result of `identify` before that.  A client may send its request much later.
        """
        operation = self._rpc.operation_of(request)
        needs_subject = needs_subject or self._is_watched
        access = early
        if access is None or not self._still_holds(access, operation):
            access = await self.identify(operation, context, origin, needs_subject=needs_subject)
        if needs_subject and access is not None:
            throttling.begin_stream(self._node.meters, access.subject, context)
        return access

    def _still_holds(self, access: Access, operation: Operation) -> bool:
        if access.operation is not operation or operation.is_administrative:
            return False
        return not (access.is_outdated or access.is_logged_out or self._gate.authorizer.staleness)

    async def identify(
        self, operation: Operation, context: Context, origin: Origin, *, needs_subject: bool = False
    ) -> Access | None:
        """Identify the caller by the current users.  Return None if the call needs no check.

        Raises NoLeader, NotLeader, and the errors of `login.admit`.
        """
        rpc = self._rpc
        authorizer = self._gate.authorizer
        if operation.is_administrative:
            await (self._catch_up_to_leave() if rpc.name == LEAVE else self._node.catch_up())
        elif rpc.explains_joining and authorizer.is_joining:
            return None
        elif operation.needs_permission and authorizer.staleness:
            if operation not in READS:
                # Only the leader runs this call, and a client may know no other address.
                self._node.redirect()
            authorizer.check_fresh()
        elif operation.needs_permission and authorizer.is_behind:
            with contextlib.suppress(DistlogError, TimeoutError):
                async with asyncio.timeout(FIRST_CATCH_UP_S):
                    await self._node.catch_up()
        return await admit(
            self._gate, rpc.name, operation, context, origin, needs_subject=needs_subject
        )

    async def _catch_up_to_leave(self) -> None:
        """Catch up, and wait for the end of an election.  Raises NoLeader.

        Only Leave waits, because clients repeat all other calls at another node.
        """
        node = self._node
        gives_up_at_s = node.now() + LEAVE_WAIT_S
        while True:
            try:
                await node.catch_up()
                return
            except NoLeader:
                if self._has_unknown_outcome:
                    # An earlier Leave may have removed this node, which then never catches up.
                    return
                if node.is_stopping() or node.now() >= gives_up_at_s:
                    raise
            await asyncio.sleep(RETRY_DELAY_S)

    async def admit_metered(
        self, request: Any, context: Context, origin: Origin, size: int, early: Access | None
    ) -> tuple[Access | None, Meter]:
        """As `admit`, and wait for the quotas of a request of `size` bytes.

        Raises QuotaExceeded, too.
        """
        rpc = self._rpc
        access = await self.admit(request, context, origin, early, needs_subject=True)
        operation = rpc.operation_of(request)
        subject = "" if access is None else access.subject

        async def check() -> None:
            if access is not None and access.is_logged_out:
                raise access.logout_error()
            if access is not None and access.is_outdated:
                await rpc.authorize(access, request)

        meter = throttling.meter_of(self._node.meters, subject, context)
        await throttling.begin_call(meter, origin, rpc, operation, size, check)
        needs_access = operation.is_administrative or rpc.is_long_poll or not self._gate.is_open
        return access if needs_access else None, meter

    async def run(
        self, handler: Handler, request: Any, context: Context, origin: Origin, access: Access
    ) -> Any:
        """Run a handler if the policy allows its call.

        A stream or a long poll ends when the policy no longer allows it.
        """
        if request is None:
            # The handler reads a stream of requests, and checks each of them.
            return await handler(access, context)
        await self._rpc.authorize(access, request)
        call = CallIn(context, origin, access)
        if self._is_stream:
            async with access.watched():
                return await handler(request, call)
        if self._rpc.is_long_poll:
            if self._gate.is_open:
                # Without rules, SettleJobs does not know its caller.  So TakeJobs must not bind its
                # locks to a caller either.
                call = CallIn(context, origin, access=None)
            # The wait is short, so it may end with a response although the token expires.
            async with access.watched(expires=False):
                response = await handler(request, call)
        else:
            response = await handler(request, call)
        access.check_response()
        return response

    def ended(self, access: Access, outcome: str) -> None:
        """Record the end of an admitted call."""
        access.ended(outcome)
        if outcome in NO_RESULT:
            self._has_unknown_outcome = True
