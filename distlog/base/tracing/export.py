"""Sends finished spans to their exporter.

The event loop only adds them to a queue, which has a limit.

    on_end -> queue -> a batch, by one worker at a time -> exporter
                |                                              |
              dropped                                        failed

The SDK has a similar processor, but that one does not count the dropped spans, and has no time
limit when it stops.

The extra `otel` installs the SDK.  This module is loaded only if tracing is on.
"""

import asyncio
import logging
import sys
from collections import deque

from opentelemetry.context import Context
from opentelemetry.sdk.resources import OTELResourceDetector, Resource
from opentelemetry.sdk.trace import ReadableSpan, Span, SpanProcessor, TracerProvider
from opentelemetry.sdk.trace.export import ConsoleSpanExporter, SpanExporter, SpanExportResult

from distlog.base.runtime import Worker
from distlog.base.tracing.recording import tracer_of
from distlog.base.tracing.settings import CONSOLE, TracingSettings
from distlog.base.tracing.spans import SpanCounts, Tracer
from distlog.base.version import __version__

logger = logging.getLogger("distlog.tracing.export")


class ExportQueue(SpanProcessor):
    """The queue of one node.

    Spans end on its event loop; only the worker waits for the exporter.
    """

    def __init__(
        self, exporter: SpanExporter, worker: Worker, limits: TracingSettings, counts: SpanCounts
    ) -> None:
        self._exporter = exporter
        self._worker = worker
        self._limits = limits
        self._counts = counts
        self._loop = asyncio.get_running_loop()
        self._waiting: deque[ReadableSpan] = deque()
        # The batch that is being sent, and the timer for the next one.
        self._sending: asyncio.Future[SpanExportResult] | None = None
        self._timer: asyncio.TimerHandle | None = None
        self._is_stopping = False

    def on_start(self, span: Span, parent_context: Context | None = None) -> None:
        """Do nothing: a span is sent after its end."""

    def on_end(self, span: ReadableSpan) -> None:
        """Add a span to the queue, or drop it if the queue is full."""
        counts = self._counts
        if self._is_stopping or counts.waiting >= self._limits.queue_size:
            counts.dropped += 1
            return
        self._waiting.append(span)
        counts.waiting += 1
        if len(self._waiting) >= self._limits.batch_size:
            self._send()
        elif self._timer is None:
            self._timer = self._loop.call_later(self._limits.delay_s, self._on_timer)

    def _on_timer(self) -> None:
        self._timer = None
        self._send()

    def _send(self) -> None:
        if self._sending is not None or not self._waiting:
            return
        count = min(len(self._waiting), self._limits.batch_size)
        batch = [self._waiting.popleft() for _ in range(count)]
        self._sending = self._worker.submit(self._exporter.export, batch)
        self._sending.add_done_callback(lambda sent: self._sent(sent, count))

    def _sent(self, sent: asyncio.Future[SpanExportResult], count: int) -> None:
        self._sending = None
        self._counts.waiting -= count
        error = None if sent.cancelled() else sent.exception()
        if error is not None:
            # Older exporters raise the errors of the connection, instead of logging them.
            logger.warning("spans were not exported: check the collector problem=%s", error)
            self._counts.failed += count
        elif not sent.cancelled() and sent.result() is SpanExportResult.SUCCESS:
            self._counts.exported += count
        else:
            # The exporter has tried again as often as configured, and has logged the reason.
            self._counts.failed += count
        if self._is_stopping or len(self._waiting) >= self._limits.batch_size:
            self._send()
        elif self._waiting and self._timer is None:
            self._timer = self._loop.call_later(self._limits.delay_s, self._on_timer)

    async def stop(self, timeout_s: float) -> None:
        """Send the waiting spans within the time limit, and drop the rest.

        If the exporter is too slow, it is told to stop, and its thread ends with the process.
        """
        self._is_stopping = True
        if self._timer is not None:
            self._timer.cancel()
        end = self._loop.time() + timeout_s
        self._send()
        while self._sending is not None and self._loop.time() < end:
            await asyncio.wait([self._sending], timeout=end - self._loop.time())
        is_idle = self._sending is None
        self._counts.dropped += len(self._waiting)
        self._counts.waiting -= len(self._waiting)
        self._waiting.clear()
        self._exporter.shutdown()
        if is_idle:
            self._worker.close()

    def shutdown(self) -> None:
        """Do nothing: `stop` does this with a time limit."""

    def force_flush(self, timeout_millis: int = 30000) -> bool:
        """Return whether no span waits.  Waiting for the exporter would block the event loop."""
        return not self._counts.waiting


# --- The exporters --------------------------------------------------------------------------------


class SpanExport:
    """The tracer of a node with its exporter."""

    def __init__(self, limits: TracingSettings, node_id: str, worker: Worker) -> None:
        """Call this on the event loop.  Raises ValueError for an invalid endpoint or file."""
        self.counts = SpanCounts(waiting_max=limits.queue_size)
        self._queue = ExportQueue(exporter_of(limits), worker, limits, self.counts)
        # The provider reads the sampler and the limits of a span from the standard variables.
        provider = TracerProvider(resource=resource_of(node_id), shutdown_on_exit=False)
        provider.add_span_processor(self._queue)
        self.tracer: Tracer = tracer_of(provider)

    async def stop(self, timeout_s: float) -> None:
        """Send the waiting spans within the time limit."""
        await self._queue.stop(timeout_s)


def exporter_of(limits: TracingSettings) -> SpanExporter:
    """Return the exporter in the settings."""
    if limits.exporter == CONSOLE:
        # One line per span, between the lines of the log.
        return ConsoleSpanExporter(
            out=sys.stdout, formatter=lambda span: span.to_json(indent=None) + "\n"
        )
    # Imported here, because it loads an HTTP client.
    from distlog.base.tracing.otlp import otlp_exporter

    return otlp_exporter()


def resource_of(node_id: str) -> Resource:
    """Return the resource for the spans: this node, unless the standard variables rename it."""
    own = Resource.create(
        {
            "service.name": "distlog",
            "service.instance.id": node_id,
            "service.version": __version__,
        }
    )
    return own.merge(OTELResourceDetector().detect())
