"""Failing samplers, span processors and SDKs cost traces, never a record or acknowledgement.

OpenTelemetry's SDK catches some of these errors itself, depending on its version.
So the tests use two kinds of providers: the SDK with faulty parts, where either side must log the
error, and providers that let every error through, where distlog must.
"""

import logging

import pytest
from opentelemetry import trace
from opentelemetry.sdk.trace import SpanProcessor, TracerProvider
from opentelemetry.sdk.trace.sampling import ALWAYS_ON, Sampler

from distlog.base.tracing.recording import tracer_of
from distlog.base.tracing.spans import SpanKind
from distlog.client import Client
from tests.support.fake_cluster import FakeCluster

MISTAKE = "a mistake of its author"


class FaultyProcessor(SpanProcessor):
    """Fails at the end of each span, and at the start if told so."""

    def __init__(self, *, at_start: bool) -> None:
        self._at_start = at_start

    def on_start(self, span: object, parent_context: object = None) -> None:
        if self._at_start:
            raise ValueError(MISTAKE)

    def on_end(self, span: object) -> None:
        raise ValueError(MISTAKE)


class FaultySampler(Sampler):
    """Samples a number of spans, and fails for all later ones."""

    def __init__(self, count: int) -> None:
        self._left = count

    def should_sample(self, *about: object, **more: object) -> object:  # type: ignore[override]
        self._left -= 1
        if self._left < 0:
            raise ValueError(MISTAKE)
        return ALWAYS_ON.should_sample(*about, **more)  # type: ignore[arg-type]

    def get_description(self) -> str:
        return "faulty"


class FaultySpan(trace.NonRecordingSpan):
    """Claims to be recording, and fails on every call."""

    def is_recording(self) -> bool:
        return True

    def _fail(self, *about: object, **more: object) -> None:
        raise ValueError(MISTAKE)

    set_attribute = set_attributes = add_event = add_link = set_status = end = _fail


class FaultyTracer(trace.Tracer):
    """Starts a number of faulty spans, and fails for all later ones."""

    def __init__(self, count: int) -> None:
        self._left = count

    def start_span(self, *about: object, **more: object) -> trace.Span:
        self._left -= 1
        if self._left < 0:
            raise ValueError(MISTAKE)
        context = trace.SpanContext(1, 1 + self._left, False, trace.TraceFlags(1))
        return FaultySpan(context)

    def start_as_current_span(self, *about: object, **more: object) -> object:
        raise ValueError(MISTAKE)


class FaultyProvider(trace.TracerProvider):
    """Another SDK, which catches nothing."""

    def __init__(self, count: int) -> None:
        self._count = count

    def get_tracer(self, *about: object, **more: object) -> trace.Tracer:
        return FaultyTracer(self._count)


def sdk_with(processor: SpanProcessor) -> TracerProvider:
    provider = TracerProvider(shutdown_on_exit=False)
    provider.add_span_processor(processor)
    return provider


SDKS = {
    "processor fails at the start": lambda: sdk_with(FaultyProcessor(at_start=True)),
    "processor fails at the end": lambda: sdk_with(FaultyProcessor(at_start=False)),
    "sampler fails": lambda: TracerProvider(sampler=FaultySampler(0), shutdown_on_exit=False),
    "sampler fails for a part": lambda: TracerProvider(
        sampler=FaultySampler(1), shutdown_on_exit=False
    ),
}
OTHERS = {
    "no span starts": lambda: FaultyProvider(0),
    "no part starts": lambda: FaultyProvider(1),
    "every call fails": lambda: FaultyProvider(1_000),
}
PROVIDERS = SDKS | OTHERS


def use_spans(provider: trace.TracerProvider) -> None:
    """Call every span operation on three spans."""
    tracer = tracer_of(provider)
    for _ in range(3):
        span = tracer.begin("a span", SpanKind.INTERNAL, None, {})
        if span is not None:
            part = span.child("a part")
            part.note({"a": 1})
            part.event("something")
            part.link(span)
            span.then("the last part")
            part.end("WRONG")
            assert len(part.context) == len(span.context)
            assert part.traceparent in ("", *dict(part.metadata).values())
            span.end()


def of_distlog(record: logging.LogRecord) -> bool:
    return record.name.startswith("distlog")


@pytest.mark.parametrize("name", SDKS)
def test_span_is_usable_despite_sdk_errors(name: str, caplog: pytest.LogCaptureFixture) -> None:
    use_spans(SDKS[name]())
    assert MISTAKE in caplog.text, "nobody logged it"
    assert len([each for each in caplog.records if of_distlog(each)]) <= 1


@pytest.mark.parametrize("name", OTHERS)
def test_uncaught_sdk_errors_are_logged_once(name: str, caplog: pytest.LogCaptureFixture) -> None:
    use_spans(OTHERS[name]())
    (record,) = caplog.records
    assert of_distlog(record)
    assert record.getMessage().startswith("traces are incomplete")
    assert MISTAKE in caplog.text


@pytest.mark.parametrize("name", PROVIDERS)
async def test_records_are_written_and_acknowledged_once(name: str) -> None:
    async with (
        FakeCluster() as cluster,
        Client(cluster.addresses, timeout_s=20, tracer_provider=PROVIDERS[name]()) as client,
    ):
        assert await client.produce(b"a") == 0
        async with client.producer() as producer:
            acknowledged = await producer.produce(b"b")
            assert await acknowledged == 1
            whole = await producer.produce_batch([b"c", b"d"])
            assert await whole == range(2, 4)
        assert cluster.log == [b"a", b"b", b"c", b"d"]
