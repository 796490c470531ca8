"""OpenTelemetry's standard variables: tracing does only what they ask for, and is off otherwise."""

import pytest
from opentelemetry.exporter.otlp.proto.http.trace_exporter import OTLPSpanExporter

from distlog.base.tracing.settings import (
    CONSOLE,
    HEADERS,
    NONE,
    OTLP,
    QUEUE_SIZE_MAX,
    TracingSettings,
    tracing_settings,
)

ENDPOINT = "OTEL_EXPORTER_OTLP_ENDPOINT"


@pytest.mark.parametrize(
    ("environ", "exporter", "variable"),
    [
        ({}, NONE, ""),
        ({"OTEL_SERVICE_NAME": "log", "OTEL_TRACES_SAMPLER": "always_on"}, NONE, ""),
        ({"OTEL_TRACES_EXPORTER": "none", ENDPOINT: "http://c:4318"}, NONE, ""),
        ({"OTEL_TRACES_EXPORTER": "otlp"}, OTLP, "OTEL_TRACES_EXPORTER"),
        ({"OTEL_TRACES_EXPORTER": " Console "}, CONSOLE, "OTEL_TRACES_EXPORTER"),
        ({ENDPOINT: "http://c:4318"}, OTLP, ENDPOINT),
        ({ENDPOINT: ""}, NONE, ""),
        ({"OTEL_TRACES_EXPORTER": "", ENDPOINT: "http://c:4318"}, OTLP, ENDPOINT),
        (
            {"OTEL_EXPORTER_OTLP_TRACES_ENDPOINT": "http://c/x"},
            OTLP,
            "OTEL_EXPORTER_OTLP_TRACES_ENDPOINT",
        ),
        ({"OTEL_SDK_DISABLED": "true", ENDPOINT: "http://c:4318"}, NONE, ""),
        ({"OTEL_SDK_DISABLED": "TRUE", "OTEL_TRACES_EXPORTER": "nonsense"}, NONE, ""),
        ({"OTEL_SDK_DISABLED": "1", ENDPOINT: "http://c:4318"}, OTLP, ENDPOINT),
        (
            {ENDPOINT: "http://c:4318", "OTEL_EXPORTER_OTLP_PROTOCOL": "http/protobuf"},
            OTLP,
            ENDPOINT,
        ),
        (
            {"OTEL_TRACES_EXPORTER": "console", "OTEL_EXPORTER_OTLP_PROTOCOL": "grpc"},
            CONSOLE,
            "OTEL_TRACES_EXPORTER",
        ),
    ],
)
def test_variables_choose_whether_and_where(
    environ: dict[str, str], exporter: str, variable: str
) -> None:
    found = tracing_settings(environ)
    assert (found.exporter, found.variable) == (exporter, variable)


def test_queue_has_configured_limits() -> None:
    otlp = {"OTEL_TRACES_EXPORTER": "otlp"}
    assert tracing_settings(otlp) == TracingSettings(OTLP, "OTEL_TRACES_EXPORTER", 2048, 512, 5.0)
    sizes = {"OTEL_BSP_MAX_QUEUE_SIZE": "100", "OTEL_BSP_SCHEDULE_DELAY": "250"}
    assert tracing_settings(otlp | sizes) == TracingSettings(
        OTLP, "OTEL_TRACES_EXPORTER", 100, 100, 0.25
    )
    sizes["OTEL_BSP_MAX_EXPORT_BATCH_SIZE"] = "7"
    assert tracing_settings(otlp | sizes).batch_size == 7


@pytest.mark.parametrize(
    ("name", "value", "words"),
    [
        ("OTEL_TRACES_EXPORTER", "jaeger", "must be otlp, console or none"),
        ("OTEL_EXPORTER_OTLP_PROTOCOL", "grpc", "must be http/protobuf"),
        ("OTEL_EXPORTER_OTLP_TRACES_PROTOCOL", "http/json", "must be http/protobuf"),
        ("OTEL_TRACES_SAMPLER", "traceidration", "must be one of .*, parentbased_traceidratio$"),
        ("OTEL_BSP_MAX_QUEUE_SIZE", "0", "from 1 to"),
        ("OTEL_BSP_MAX_QUEUE_SIZE", str(QUEUE_SIZE_MAX + 1), "from 1 to"),
        ("OTEL_BSP_MAX_EXPORT_BATCH_SIZE", "4000", "from 1 to 2048"),
        ("OTEL_BSP_SCHEDULE_DELAY", "-1", "from 1 to"),
        ("OTEL_BSP_SCHEDULE_DELAY", "٣", "from 1 to"),
        ("OTEL_BSP_SCHEDULE_DELAY", "soon", "from 1 to"),
    ],
)
def test_invalid_value_error_shows_valid_ones(name: str, value: str, words: str) -> None:
    with pytest.raises(ValueError, match=words) as raised:
        tracing_settings({ENDPOINT: "http://c:4318", name: value})
    assert f"{name}={value}" in str(raised.value)


@pytest.mark.parametrize("name", HEADERS)
@pytest.mark.parametrize(
    "text",
    [
        "authorization: Bearer s3cr3t",
        "s3cr3t",
        "a=b,s3cr3t",
        "a=s3cr3t;c",
        'a="s3cr3t"',
        "a b=s3cr3t",
    ],
)
def test_invalid_headers_are_not_shown(name: str, text: str) -> None:
    """The exporter would log them, which would expose the collector's key."""
    with pytest.raises(ValueError, match=f"{name}: must be NAME=VALUE") as raised:
        tracing_settings({ENDPOINT: "http://c:4318", name: text})
    assert "s3cr3t" not in str(raised.value)


@pytest.mark.parametrize("name", HEADERS)
def test_accepted_headers_cause_no_exporter_log(
    name: str, caplog: pytest.LogCaptureFixture, monkeypatch: pytest.MonkeyPatch
) -> None:
    for text in ("a=b", " a = b , authorization=Bearer%20x==,", "x-key=a b", "a=", ""):
        assert tracing_settings({ENDPOINT: "http://c:4318", name: text}).exporter == OTLP
        monkeypatch.setenv(name, text)
        OTLPSpanExporter().shutdown()
    assert caplog.text == ""


@pytest.mark.parametrize("ratio", ["1 %", "-0.1", "1.1", "nan", "inf", "one"])
def test_invalid_ratio_does_not_sample_all(ratio: str) -> None:
    environ = {"OTEL_TRACES_EXPORTER": "otlp", "OTEL_TRACES_SAMPLER": "traceidratio"}
    with pytest.raises(ValueError, match="from 0 to 1"):
        tracing_settings(environ | {"OTEL_TRACES_SAMPLER_ARG": ratio})
    for valid in ("", "0", "0.01", "1"):
        assert tracing_settings(environ | {"OTEL_TRACES_SAMPLER_ARG": valid}).exporter == OTLP
