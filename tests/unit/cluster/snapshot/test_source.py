"""Each end of the FILES channel on its own.

The tests cover the source's responses and rate limit, and how the requester handles the responses.
"""

import asyncio
from collections.abc import Awaitable, Callable
from typing import Any

import pytest

from distlog.base.tasks import Tasks
from distlog.cluster.snapshot import messages
from distlog.cluster.snapshot.kept_files import IDLE_MAX_S, KeptFiles
from distlog.cluster.snapshot.messages import (
    RESPONSE_TIMEOUT_S,
    CheckpointPart,
    CheckpointRequest,
    FileRefusal,
    Part,
    PartRequest,
    Reason,
    Request,
    Requests,
    Response,
    Segments,
    SegmentsRequest,
    TransferFailed,
)
from distlog.cluster.snapshot.source import WAITING_MAX, Source
from distlog.errors import PeerRefused
from tests.support.running import run_by
from tests.support.simulated_disk import SimulatedDisk
from tests.support.virtual_loop import VirtualClock, VirtualLoop
from tests.unit.cluster.snapshot.filled_logs import filled

TOPIC = "topics/00000000000000000001"


class PromptWorker:
    """Runs each job immediately."""

    def submit(self, function: Callable[..., Any], *arguments: Any) -> asyncio.Future[Any]:
        future: asyncio.Future[Any] = asyncio.get_running_loop().create_future()
        try:
            future.set_result(function(*arguments))
        except Exception as error:
            future.set_exception(error)
        return future

    def close(self) -> None: ...


class Answering:
    """A source that records the messages it sends to each peer."""

    def __init__(self, *, rate_max: int = 0, checkpoint_index: int = 10) -> None:
        self.disk = SimulatedDisk()
        self.mark = filled(self.disk, TOPIC, 40)
        self.disk.open("checkpoint", create=True).write_at(0, [bytes(range(256)) * 4000])
        self.sent: list[tuple[str, Response]] = []
        self._arrived = asyncio.Event()
        self.wanted: list[int] = []
        self.pins: list[None] = []
        self.is_disk_short = False
        self.waiting: dict[str, int] = {}
        loop = asyncio.get_running_loop()
        assert isinstance(loop, VirtualLoop)
        self.source = Source(
            disk=self.disk,
            checkpoint_path="checkpoint",
            topics_path="topics",
            worker=PromptWorker(),
            clock=VirtualClock(loop),
            rate_max=rate_max,
            send=self._send,
            waiting_size=lambda node_id: self.waiting.get(node_id, 0),
            checkpoint_index=lambda: checkpoint_index,
            checkpoint_wanted=self.wanted.append,
            kept_files=KeptFiles(
                pin_all=self._pin_all,
                is_disk_short=lambda: self.is_disk_short,
                clock=VirtualClock(loop),
                tasks=Tasks(self._failed),
            ),
            tasks=Tasks(self._failed),
        )

    def _pin_all(self) -> list[Callable[[], None]]:
        self.pins.append(None)
        return [self.pins.pop]

    def _send(self, node_id: str, payload: bytes) -> bool:
        answer = messages.decode(payload, node_id)
        assert not isinstance(answer, CheckpointRequest | SegmentsRequest | PartRequest)
        self.sent.append((node_id, answer))
        self._arrived.set()
        return True

    def _failed(self, error: BaseException) -> None:
        raise error

    async def answer(self, request: Request) -> Response:
        self.source.receive("n2", request)
        await self.until(1)
        return self.sent.pop()[1]

    async def until(self, count: int) -> None:
        """Wait until enough sent messages are waiting to be taken."""
        while len(self.sent) < count:
            self._arrived.clear()
            await self._arrived.wait()


async def pass_time(seconds: float) -> None:
    loop = asyncio.get_running_loop()
    assert isinstance(loop, VirtualLoop)
    await loop.pass_time(seconds)


def on_virtual_time(story: Callable[[], Awaitable[None]]) -> None:
    with asyncio.Runner(loop_factory=VirtualLoop) as runner:
        runner.run(story())  # type: ignore[arg-type]


@run_by(on_virtual_time)
async def test_checkpoint_is_chunked_and_stale_one_refused() -> None:
    end = Answering()
    data = b""
    while len(data) < 256 * 4000:
        part = await end.answer(CheckpointRequest(1, 5, 10 if data else 0, len(data)))
        assert isinstance(part, CheckpointPart)
        assert (part.raft_index, part.size) == (10, 256 * 4000)
        data += part.data
    assert data == bytes(range(256)) * 4000
    refusal = await end.answer(CheckpointRequest(2, 11, 0, 0))
    assert isinstance(refusal, FileRefusal)
    assert refusal.reason == Reason.TOO_OLD
    assert end.wanted == [11], "and one is written"
    gone = await end.answer(CheckpointRequest(3, 5, 9, 100))
    assert isinstance(gone, FileRefusal)
    assert gone.reason == Reason.GONE


@run_by(on_virtual_time)
async def test_segments_are_served_and_missing_ones_refused() -> None:
    end = Answering()
    listed = await end.answer(SegmentsRequest(1, 1, (*end.mark,), 0))
    assert isinstance(listed, Segments)
    assert listed.is_last
    base = listed.segments[1][0]
    part = await end.answer(PartRequest(2, 1, base, 0, 10, 100))
    assert isinstance(part, Part)
    store = end.disk.open(f"{TOPIC}/{base:020d}.log")
    assert bytes(part.data) == store.read_at(10, 100)
    for request in (
        SegmentsRequest(3, 2, (*end.mark,), 0),
        PartRequest(4, 1, 7777, 0, 0, 1),
        PartRequest(5, 1, base, 0, 1 << 40, 1),
    ):
        refusal = await end.answer(request)
        assert isinstance(refusal, FileRefusal)
        assert (refusal.number, refusal.reason) == (request.number, Reason.GONE)
        assert refusal.problem


@run_by(on_virtual_time)
async def test_requests_are_limited_and_dropped_with_peer() -> None:
    end = Answering()
    for number in range(WAITING_MAX + 5):
        end.source.receive("n2", PartRequest(number, 1, 0, 0, 0, 10))
    refused = [answer for _, answer in end.sent if isinstance(answer, FileRefusal)]
    assert [each.reason for each in refused] == [Reason.BUSY] * 5
    end.source.drop("n2")
    await pass_time(1)
    assert len(end.sent) == 5


@run_by(on_virtual_time)
async def test_sending_obeys_rate_limit_and_full_queue() -> None:
    loop = asyncio.get_running_loop()
    end = Answering(rate_max=20_000)
    begin = loop.time()
    for number in range(20):
        end.source.receive("n2", PartRequest(number, 1, 0, 0, 0, 2000))
    await end.until(20)
    assert 1.7 < loop.time() - begin < 2.3, "40,000 bytes in two seconds, but for a first burst"
    end.waiting["n2"] = 1 << 30
    end.source.receive("n2", PartRequest(50, 1, 0, 0, 0, 10))
    end.source.receive("n3", PartRequest(51, 1, 0, 0, 0, 10))
    await pass_time(1)
    assert [answer.number for _, answer in end.sent[20:]] == [51], "another peer has room"
    end.waiting.clear()
    await pass_time(1)
    assert end.sent[-1][1].number == 50


@run_by(on_virtual_time)
async def test_low_rate_makes_small_parts() -> None:
    part = await Answering(rate_max=100_000).answer(CheckpointRequest(1, 5, 0, 0))
    assert isinstance(part, CheckpointPart)
    assert len(part.data) == 10_000


@run_by(on_virtual_time)
async def test_zero_rate_is_unlimited() -> None:
    end = Answering(rate_max=0)
    begin = asyncio.get_running_loop().time()
    for number in range(10):
        await end.answer(CheckpointRequest(number, 5, 0, 0))
    assert asyncio.get_running_loop().time() == begin


@run_by(on_virtual_time)
async def test_requester_learns_of_every_failure() -> None:
    sent: list[str] = []

    def send(peer: str, payload: bytes) -> bool:
        sent.append(peer)
        return peer != "away"

    requests = Requests(send)

    async def ask(peer: str) -> Part:
        return await requests.ask(peer, PartRequest(requests.next_number(), 1, 0, 0, 0, 5), Part)

    with pytest.raises(TransferFailed, match="not connected"):
        await ask("away")
    begin = asyncio.get_running_loop().time()
    with pytest.raises(TransferFailed, match="no answer within"):
        await ask("n2")
    assert asyncio.get_running_loop().time() - begin == pytest.approx(RESPONSE_TIMEOUT_S)
    for answer in (
        lambda: requests.receive("n2", FileRefusal(3, Reason.GONE, "it was trimmed")),
        lambda: requests.receive("n2", Segments(4, [], True)),
        lambda: requests.drop("n2"),
    ):
        asked = asyncio.ensure_future(ask("n2"))
        await pass_time(0)
        answer()
        with pytest.raises(TransferFailed):
            await asked
    asked = asyncio.ensure_future(ask("n2"))
    await pass_time(0)
    # One part comes from another peer, and one matches no request.
    requests.receive("n3", Part(6, memoryview(b"wrong")))
    requests.receive("n2", Part(60, memoryview(b"wrong")))
    requests.receive("n2", Part(6, memoryview(b"right")))
    assert bytes((await asked).data) == b"right"


@pytest.mark.parametrize(
    "payload",
    [b"", b"\x00", b"garbage", b"\x92\x63\x01", messages.encode(Part(1, memoryview(b"x")))[:-1]],
)
def test_unexpected_message_error_names_sender(payload: bytes) -> None:
    with pytest.raises(PeerRefused, match="n2"):
        messages.decode(payload, "n2")


@run_by(on_virtual_time)
async def test_files_are_kept_while_the_copy_advances() -> None:
    end = Answering()
    for _ in range(2):
        await end.answer(CheckpointRequest(1, 5, 0, 0))
    for _ in range(3):
        await pass_time(IDLE_MAX_S - 5)
        assert len(end.pins) == 1
        await end.answer(PartRequest(2, 1, 0, 0, 0, 10))
    await pass_time(IDLE_MAX_S + 5)
    assert not end.pins


@run_by(on_virtual_time)
async def test_short_disk_keeps_no_files() -> None:
    end = Answering()
    await end.answer(CheckpointRequest(1, 5, 0, 0))
    end.is_disk_short = True
    await pass_time(2)
    assert not end.pins
    assert isinstance(await end.answer(CheckpointRequest(2, 5, 0, 0)), CheckpointPart)
    assert not end.pins


@run_by(on_virtual_time)
async def test_closed_connection_releases_files() -> None:
    end = Answering()
    await end.answer(CheckpointRequest(1, 5, 0, 0))
    end.source.drop("n2")
    assert not end.pins
