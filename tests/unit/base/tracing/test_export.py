"""Span export is bounded and counted, and never delays the event loop or a stop."""

import asyncio
import threading
from collections.abc import Awaitable, Callable, Sequence

from opentelemetry.sdk.trace import ReadableSpan, TracerProvider
from opentelemetry.sdk.trace.export import SpanExporter, SpanExportResult
from opentelemetry.trace import Tracer

from distlog.base.runtime import ThreadWorker
from distlog.base.tracing.export import ExportQueue
from distlog.base.tracing.settings import OTLP, TracingSettings
from distlog.base.tracing.spans import SpanCounts
from tests.support.process_cluster import until
from tests.support.running import run_by

SOON_S = 0.001
NEVER_S = 3600.0


class Exporter(SpanExporter):
    """An exporter whose timing and results the test controls."""

    def __init__(self) -> None:
        self.names: list[str] = []
        self.batches: list[int] = []
        self.may_take = threading.Event()
        self.may_take.set()
        self.result: SpanExportResult | Exception = SpanExportResult.SUCCESS
        self.threads: set[int] = set()
        self.is_shut_down = False

    def export(self, spans: Sequence[ReadableSpan]) -> SpanExportResult:
        self.threads.add(threading.get_ident())
        self.may_take.wait()
        self.batches.append(len(spans))
        self.names += [span.name for span in spans]
        if isinstance(self.result, Exception):
            raise self.result
        return self.result

    def shutdown(self) -> None:
        self.is_shut_down = True
        self.may_take.set()


class Story:
    """A queue, its exporter, and a tracer that feeds it."""

    def __init__(self, **limits: float) -> None:
        self.exporter = Exporter()
        asked = TracingSettings(OTLP, "", **{"delay_s": SOON_S, **limits})  # type: ignore[arg-type]
        self.counts = SpanCounts(waiting_max=asked.queue_size)
        self.queue = ExportQueue(self.exporter, ThreadWorker("traces"), asked, self.counts)
        provider = TracerProvider(shutdown_on_exit=False)
        provider.add_span_processor(self.queue)
        self.tracer: Tracer = provider.get_tracer("test")

    def spans(self, count: int) -> None:
        for number in range(count):
            self.tracer.start_span(f"{number}").end()

    async def sent(self, count: int) -> None:
        """Wait until the given number of spans have been exported or have failed."""

        async def are_sent() -> bool:
            return self.counts.exported + self.counts.failed >= count

        await until(are_sent, f"{count} spans have left the queue")


def run(story: Callable[[], Awaitable[None]]) -> None:
    async def bounded() -> None:
        async with asyncio.timeout(30):
            await story()

    asyncio.run(bounded())


@run_by(run)
async def test_spans_export_in_order_off_the_loop() -> None:
    told = Story(batch_size=10, queue_size=100)
    told.spans(35)
    await told.sent(35)
    assert told.exporter.names == [str(number) for number in range(35)]
    assert max(told.exporter.batches) == 10
    assert threading.get_ident() not in told.exporter.threads
    assert len(told.exporter.threads) == 1
    await told.queue.stop(1)
    assert told.counts == SpanCounts(exported=35, waiting_max=100)


@run_by(run)
async def test_full_queue_drops_are_counted() -> None:
    told = Story(batch_size=5, queue_size=20)
    told.exporter.may_take.clear()
    told.spans(50)
    assert (told.counts.dropped, told.counts.waiting) == (30, 20)
    told.exporter.may_take.set()
    await told.sent(20)
    assert told.exporter.names == [str(number) for number in range(20)]
    told.spans(1)
    await told.sent(21)
    assert told.counts == SpanCounts(exported=21, dropped=30, waiting_max=20)
    await told.queue.stop(1)


@run_by(run)
async def test_export_failure_is_counted_and_not_fatal() -> None:
    told = Story()
    for result in (SpanExportResult.FAILURE, RuntimeError("no collector")):
        told.exporter.result = result
        before = told.counts.failed
        told.spans(3)
        await told.sent(before + 3)
    told.exporter.result = SpanExportResult.SUCCESS
    told.spans(2)
    await told.sent(8)
    assert (told.counts.failed, told.counts.exported) == (6, 2)
    await told.queue.stop(1)


@run_by(run)
async def test_stop_flushes_queue() -> None:
    told = Story(delay_s=NEVER_S, batch_size=10)
    told.spans(25)
    await told.queue.stop(10)
    assert len(told.exporter.names) == 25
    assert told.exporter.is_shut_down
    told.spans(1)
    assert told.counts == SpanCounts(exported=25, dropped=1, waiting_max=2048)


@run_by(run)
async def test_stop_times_out_on_hung_collector() -> None:
    told = Story(delay_s=NEVER_S, batch_size=10)
    told.exporter.may_take.clear()
    told.spans(25)
    loop = asyncio.get_running_loop()
    began_at = loop.time()
    await told.queue.stop(0.05)
    assert loop.time() - began_at < 5
    assert told.exporter.is_shut_down
    # The exporter holds ten.
    assert (told.counts.dropped, told.counts.waiting) == (15, 10)


@run_by(run)
async def test_loop_runs_while_collector_hangs() -> None:
    told = Story(batch_size=1)
    told.exporter.may_take.clear()
    told.spans(10)
    for _ in range(100):
        await asyncio.sleep(0)
    assert told.exporter.names == []
    assert told.counts.waiting == 10
    told.exporter.may_take.set()
    await told.sent(10)
    await told.queue.stop(1)


def test_raised_failure_is_logged(caplog) -> None:
    async def story() -> None:
        told = Story()
        told.exporter.result = RuntimeError("no collector")
        told.spans(1)
        await told.queue.stop(10)

    run(story)
    assert "problem=no collector" in caplog.text
