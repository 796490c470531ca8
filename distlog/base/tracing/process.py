"""Starts the tracing of a node if the standard environment variables of OpenTelemetry ask for it.

Tracing never keeps a node from starting.
If it is impossible, the node logs one warning and runs without it.
"""

import logging
from collections.abc import Callable, Mapping

from distlog.base.runtime import Worker
from distlog.base.tracing.settings import NONE, tracing_settings
from distlog.base.tracing.spans import NO_TRACER, SpanCounts, Tracer

logger = logging.getLogger("distlog.tracing.process")

PACKAGES = "opentelemetry-sdk opentelemetry-exporter-otlp-proto-http"


class ProcessTracing:
    """The tracer and the span counts of a node."""

    def __init__(
        self, environ: Mapping[str, str], node_id: str, make_worker: Callable[[str], Worker]
    ) -> None:
        """Start tracing if the variables ask for it.  Call this on the event loop."""
        self.tracer: Tracer = NO_TRACER
        # None if tracing is off.
        self.counts: SpanCounts | None = None
        try:
            settings = tracing_settings(environ)
        except ValueError as error:
            logger.warning("tracing is off: correct or unset the variable problem=%s", error)
            return
        if settings.exporter == NONE:
            return
        try:
            # Imported here, because nodes without tracing need not have the SDK.
            from distlog.base.tracing.export import SpanExport

            self._export = SpanExport(settings, node_id, make_worker(f"{node_id}-traces"))
        except ImportError as error:
            logger.warning(
                "tracing is off: pip install %s, or unset the variable problem=%s turns it on, "
                "but %s is not installed",
                PACKAGES,
                settings.variable,
                error.name,
            )
            return
        except Exception as error:
            # The SDK refuses a variable that it reads itself.
            logger.warning("tracing is off: correct or unset the variable problem=%s", error)
            return
        self.tracer = self._export.tracer
        self.counts = self._export.counts
        logger.info(
            "traces are exported exporter=%s queue_size=%s", settings.exporter, settings.queue_size
        )

    async def stop(self, timeout_s: float) -> None:
        """Send the waiting spans within the time limit."""
        if self.counts is not None:
            await self._export.stop(timeout_s)
