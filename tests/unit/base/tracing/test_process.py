"""A process that is asked to trace does so, or logs one warning with the reason and the remedy.

The process works either way.
"""

import asyncio
import io
import json
import logging
import sys

import pytest
from opentelemetry.sdk.resources import Resource

from distlog.base.runtime import ThreadWorker
from distlog.base.tracing.process import ProcessTracing
from distlog.base.tracing.spans import NO_TRACER, SERVED
from distlog.node.logs import JsonFormatter, TextFormatter
from tests.support.fake_spans import FakeSpan, FakeTracer

OTLP = {"OTEL_TRACES_EXPORTER": "otlp"}


def tracing_of(environ: dict[str, str]) -> ProcessTracing:
    async def run() -> ProcessTracing:
        tracing = ProcessTracing(environ, "n7", ThreadWorker)
        await tracing.stop(0.1)
        return tracing

    return asyncio.run(run())


def warnings(caplog: pytest.LogCaptureFixture) -> list[str]:
    return [each.getMessage() for each in caplog.records if each.levelno >= logging.WARNING]


def test_tracing_is_off_and_silent_by_default(
    caplog: pytest.LogCaptureFixture,
) -> None:
    tracing = tracing_of({})
    assert (tracing.tracer, tracing.counts) == (NO_TRACER, None)
    assert caplog.records == []


def test_node_traces_when_asked(caplog: pytest.LogCaptureFixture) -> None:
    tracing = tracing_of(OTLP)
    assert tracing.tracer.is_on
    assert tracing.counts is not None
    assert warnings(caplog) == []


def test_missing_extra_warns_and_node_runs(
    caplog: pytest.LogCaptureFixture, monkeypatch: pytest.MonkeyPatch
) -> None:
    for name in list(sys.modules):
        if name.startswith(("opentelemetry.sdk", "distlog.base.tracing.export")):
            monkeypatch.delitem(sys.modules, name)
    monkeypatch.setitem(sys.modules, "opentelemetry.sdk", None)
    tracing = tracing_of({"OTEL_EXPORTER_OTLP_ENDPOINT": "http://127.0.0.1:4318"})
    assert (tracing.tracer, tracing.counts) == (NO_TRACER, None)
    (line,) = warnings(caplog)
    assert "OTEL_EXPORTER_OTLP_ENDPOINT turns it on" in line
    assert "pip install opentelemetry-sdk opentelemetry-exporter-otlp-proto-http," in line


@pytest.mark.parametrize(
    "wrong",
    [
        {"OTEL_TRACES_SAMPLER": "some"},
        {"OTEL_EXPORTER_OTLP_PROTOCOL": "grpc"},
        {"OTEL_TRACES_EXPORTER": "zipkin"},
    ],
)
def test_invalid_variables_disable_tracing(
    wrong: dict[str, str], caplog: pytest.LogCaptureFixture
) -> None:
    tracing = tracing_of(OTLP | wrong)
    assert (tracing.tracer, tracing.counts) == (NO_TRACER, None)
    ((name, value),) = wrong.items()
    (line,) = warnings(caplog)
    assert f"problem={name}={value}: " in line


def test_sdk_refusal_names_variables_in_warning(
    caplog: pytest.LogCaptureFixture, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Which variables the SDK refuses depends on its version, so a stand-in refuses them here."""

    def refuse(**_settings: object) -> None:
        raise ValueError("OTEL_SPAN_ATTRIBUTE_COUNT_LIMIT must be a number")

    monkeypatch.setattr("distlog.base.tracing.export.TracerProvider", refuse)
    tracing = tracing_of(OTLP)
    assert tracing.counts is None
    (line,) = warnings(caplog)
    assert line.startswith("tracing is off: correct or unset the variable problem=")
    assert "OTEL_SPAN_ATTRIBUTE_COUNT_LIMIT" in line


def test_resource_defaults_to_node(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    from distlog.base.tracing.export import resource_of

    def shown(resource: Resource) -> list[object]:
        names = ("service.name", "service.instance.id", "region")
        return [resource.attributes.get(name) for name in names]

    assert shown(resource_of("n7")) == ["distlog", "n7", None]
    monkeypatch.setenv("OTEL_SERVICE_NAME", "orders-log")
    monkeypatch.setenv("OTEL_RESOURCE_ATTRIBUTES", "service.instance.id=pod-7,region=eu")
    assert shown(resource_of("n7")) == ["orders-log", "pod-7", "eu"]


def logged(form: logging.Formatter) -> str:
    output = io.StringIO()
    handler = logging.StreamHandler(output)
    handler.setFormatter(form)
    logger = logging.Logger("distlog.test")
    logger.addHandler(handler)
    logger.warning("something is slow path=%s", "a")
    return output.getvalue()


def test_log_line_in_traced_call_has_its_ids() -> None:
    assert "trace_id" not in logged(JsonFormatter()) + logged(TextFormatter())
    token = SERVED.set(FakeSpan(FakeTracer(), "a call"))
    try:
        line = json.loads(logged(JsonFormatter()))
        assert (line["trace_id"], line["span_id"]) == ("a trace", "0")
        assert logged(TextFormatter()).endswith(
            " something is slow path=a trace_id=a trace span_id=0\n"
        )
    finally:
        SERVED.reset(token)
