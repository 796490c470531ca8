"""An asyncio client for the commands of a Serf agent's RPC that discovery needs.

Requests may be concurrent, but the agent handles the requests of one connection one after the
other.  A slow command, such as a join of an absent member, delays the requests behind it.  Open a
second connection for quick answers in the meantime.

A request that has timed out stays registered until its response arrives, so that the client does
not mistake the late response for the response to another request.
"""

import asyncio
import contextlib
from collections import deque
from collections.abc import Callable, Iterable, Mapping
from dataclasses import dataclass
from typing import Any, Self, cast

from distlog.base.addresses import address_text
from distlog.base.display import os_problem
from distlog.base.runtime import Network
from distlog.cluster.discovery.serf.errors import (
    AgentAnswerInvalid,
    AgentNotAuthenticated,
    AgentRefused,
    AgentSilent,
    AgentUnreachable,
)
from distlog.cluster.discovery.serf.values import (
    AgentMember,
    DroppedRecords,
    MapReader,
    MemberEvent,
    event_of,
    members_of,
    stats_of,
)
from distlog.cluster.discovery.serf.wire import (
    OUT_OF_STEP,
    MalformedResponse,
    Response,
    ResponseDecoder,
    encode_request,
)
from distlog.errors import DistlogError, InvalidRequest, Overloaded

VERSION = 1
TIMEOUT_S = 5.0
# Commands for which the agent contacts other members before it answers.
SLOW_TIMEOUT_S = 30.0
# Limit of unanswered requests, including the requests that have timed out.
IN_FLIGHT_COUNT_MAX = 64
WITH_BODY = frozenset({"members", "join", "stats"})


@dataclass(frozen=True, slots=True)
class AgentAddress:
    """The address and the key of an agent's RPC.  `repr` does not show the key."""

    host: str
    port: int
    auth_key: str = ""

    def __str__(self) -> str:
        return address_text(self.host, self.port)

    def __repr__(self) -> str:
        return f"AgentAddress({self})"


@dataclass(slots=True)
class _Request:
    command: str
    answered: asyncio.Future[Any]
    # The stream that the request opens.
    stream: SerfStream | None


class SerfClient(asyncio.Protocol):
    """One connection to an agent.

    When the connection is lost, all waiting and later calls raise AgentUnreachable.  Open a new
    connection then.
    """

    def __init__(self, address: AgentAddress) -> None:
        self._address = address
        self._transport: asyncio.Transport | None = None
        self._decoder = ResponseDecoder(self._expects_body)
        self._last_seq = 0
        # Requests without a response, by Seq.
        self._requests: dict[int, _Request] = {}
        # Streams by Seq; None for a stream whose request has timed out.
        self._streams: dict[int, SerfStream | None] = {}
        # Why the connection is unusable.
        self._failure: DistlogError | None = None

    @classmethod
    async def open(
        cls, network: Network, address: AgentAddress, timeout_s: float = TIMEOUT_S
    ) -> Self:
        """Connect, shake hands and authenticate.

        Raises AgentUnreachable, AgentSilent, AgentAnswerInvalid, or AgentNotAuthenticated if the
        agent has another key.
        """
        client = cls(address)
        try:
            async with asyncio.timeout(timeout_s):
                await network.connect(lambda: client, address.host, address.port)
        except TimeoutError:
            client.close()
            raise AgentUnreachable(str(address), f"no connection within {timeout_s} s") from None
        except OSError as error:
            raise AgentUnreachable(str(address), os_problem(error)) from error
        try:
            await client._call("handshake", {"Version": VERSION}, timeout_s)
            if address.auth_key:
                await client._call("auth", {"AuthKey": address.auth_key}, timeout_s)
        except BaseException:
            client.close()
            raise
        return client

    @property
    def is_open(self) -> bool:
        return self._failure is None

    def close(self) -> None:
        self._fail(AgentUnreachable(str(self._address), "this node has closed the connection"))

    # --- Members ---------------------------------------------------------------------------------

    async def members(self) -> list[AgentMember]:
        return self._read(members_of, await self._call("members"))

    async def join(self, addresses: Iterable[str]) -> int:
        """Make the agent join the members at these HOST:PORT, and return how many it reached.

        Raises AgentRefused if the agent reached no member.
        """
        body = {"Existing": list(addresses), "Replay": False}
        response = await self._call("join", body, SLOW_TIMEOUT_S)
        return self._read(lambda body: MapReader(body).count("Num"), response)

    async def leave(self) -> None:
        """Make the agent leave the gossip and exit, perhaps before it answers."""
        if self._failure is not None:
            raise self._failure
        with contextlib.suppress(AgentUnreachable):
            await self._call("leave", None, SLOW_TIMEOUT_S)

    async def force_leave(self, name: str) -> None:
        """Mark a member as left.  A live member corrects this.  An unknown name is no error."""
        await self._call("force-leave", {"Node": name, "Prune": False}, SLOW_TIMEOUT_S)

    async def set_tags(self, tags: Mapping[str, str], delete: Iterable[str] = ()) -> None:
        """Set and delete tags of the agent's own member.  The agent loses them when it exits."""
        await self._call("tags", {"Tags": dict(tags), "DeleteTags": list(delete)}, SLOW_TIMEOUT_S)

    async def stats(self) -> dict[str, dict[str, str]]:
        return self._read(stats_of, await self._call("stats"))

    async def stream(self, kinds: str) -> SerfStream:
        """Open a stream of member events, until the connection closes.

        Args:
            kinds: member-join, member-failed and others, with commas.
        """
        stream = SerfStream()
        await self._call("stream", {"Type": kinds}, TIMEOUT_S, stream)
        return stream

    # --- Requests and answers --------------------------------------------------------------------

    async def _call(
        self,
        command: str,
        body: Mapping[str, object] | None = None,
        timeout_s: float = TIMEOUT_S,
        stream: SerfStream | None = None,
    ) -> Any:
        """Send a request; return the body of the response, or None."""
        if self._failure is not None:
            raise self._failure
        assert self._transport is not None
        if len(self._requests) >= IN_FLIGHT_COUNT_MAX:
            raise Overloaded("requests to the Serf agent", IN_FLIGHT_COUNT_MAX)
        seq = self._last_seq + 1
        try:
            data = encode_request(command, seq, body)
        except ValueError as error:
            raise InvalidRequest(command, str(error)) from None
        answered = asyncio.get_running_loop().create_future()
        self._last_seq = seq
        self._requests[seq] = _Request(command, answered, stream)
        self._transport.write(data)
        try:
            async with asyncio.timeout(timeout_s):
                return await answered
        except TimeoutError:
            raise AgentSilent(str(self._address), command, timeout_s) from None

    def _expects_body(self, seq: int, error: str) -> bool:
        request = self._requests.get(seq)
        if request is not None:
            return request.command in WITH_BODY and error not in OUT_OF_STEP
        if seq in self._streams:
            return True
        raise MalformedResponse("to an unknown request")

    def _answered(self, response: Response) -> None:
        request = self._requests.pop(response.seq, None)
        if request is None:
            self._stream_answered(response)
            return
        if response.error:
            failure = self._refusal(request.command, response.error)
            if not request.answered.done():
                request.answered.set_exception(failure)
            if response.error in OUT_OF_STEP:
                self._fail(failure)
            return
        if request.stream is not None:
            # If the request has timed out, nobody reads the stream, so its records are dropped.
            self._streams[response.seq] = None if request.answered.done() else request.stream
        if not request.answered.done():
            request.answered.set_result(response.body)

    def _stream_answered(self, response: Response) -> None:
        stream = self._streams[response.seq]
        if stream is not None:
            stream.put(event_of(response.body))

    def _refusal(self, command: str, problem: str) -> DistlogError:
        if command == "auth" or problem == "Authentication required":
            return AgentNotAuthenticated(str(self._address))
        # The text may have several lines, but a log entry has only one line.
        return AgentRefused(str(self._address), command, " ".join(problem.split()))

    def _read[Value](self, read: Callable[[object], Value], body: object) -> Value:
        try:
            return read(body)
        except MalformedResponse as error:
            failure = AgentAnswerInvalid(str(self._address), str(error))
            self._fail(failure)
            raise failure from None

    def _fail(self, failure: DistlogError) -> None:
        """Give up the connection.  The first reason is kept."""
        if self._failure is not None:
            return
        self._failure = failure
        if self._transport is not None:
            self._transport.abort()
        for request in self._requests.values():
            if not request.answered.done():
                request.answered.set_exception(failure)
        self._requests.clear()
        for stream in self._streams.values():
            if stream is not None:
                stream.end(failure)
        self._streams.clear()

    # --- asyncio.Protocol ------------------------------------------------------------------------

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self._transport = cast(asyncio.Transport, transport)
        if self._failure is not None:
            self._transport.abort()

    def data_received(self, data: bytes) -> None:
        if self._failure is not None:
            return
        try:
            for response in self._decoder.receive(data):
                self._answered(response)
                if self._failure is not None:
                    return
        except MalformedResponse as error:
            self._fail(AgentAnswerInvalid(str(self._address), str(error)))

    def connection_lost(self, error: Exception | None) -> None:
        problem = (
            f"the connection was lost: {error}" if error else "the agent has closed the connection"
        )
        self._fail(AgentUnreachable(str(self._address), problem))


# --- Streams --------------------------------------------------------------------------------------


# How many records may wait for the reader of a stream.
WAITING_COUNT_MAX = 1024


class SerfStream:
    """An iterator over the records of a stream.

    A slow reader gets a DroppedRecords in place of the records that it has missed.
    """

    def __init__(self) -> None:
        self._records: deque[MemberEvent] = deque()
        # The number of dropped records that the reader has not been told of yet.
        self._dropped_count = 0
        self._failure: DistlogError | None = None
        self._woken = asyncio.Event()

    def __aiter__(self) -> Self:
        return self

    async def __anext__(self) -> MemberEvent | DroppedRecords:
        while True:
            if self._records:
                return self._records.popleft()
            if self._dropped_count:
                dropped = DroppedRecords(self._dropped_count)
                self._dropped_count = 0
                return dropped
            if self._failure is not None:
                raise self._failure
            self._woken.clear()
            await self._woken.wait()

    def put(self, record: MemberEvent) -> None:
        if self._dropped_count or len(self._records) >= WAITING_COUNT_MAX:
            self._dropped_count += 1
        else:
            self._records.append(record)
        self._woken.set()

    def end(self, failure: DistlogError) -> None:
        self._failure = failure
        self._woken.set()
