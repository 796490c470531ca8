"""Reads the standard environment variables of OpenTelemetry.

https://opentelemetry.io/docs/specs/otel/configuration/sdk-environment-variables/ describes the
variables.  An empty variable counts as unset.
The SDK reads some of them itself, but it replaces an unknown sampler or an invalid number by its
default.  So they are checked here first, and a mistake turns tracing off.
"""

import re
from collections.abc import Mapping
from dataclasses import dataclass

DISABLED = "OTEL_SDK_DISABLED"
EXPORTER = "OTEL_TRACES_EXPORTER"
SAMPLER = "OTEL_TRACES_SAMPLER"
SAMPLER_ARG = "OTEL_TRACES_SAMPLER_ARG"
ENDPOINTS = ("OTEL_EXPORTER_OTLP_TRACES_ENDPOINT", "OTEL_EXPORTER_OTLP_ENDPOINT")
PROTOCOLS = ("OTEL_EXPORTER_OTLP_TRACES_PROTOCOL", "OTEL_EXPORTER_OTLP_PROTOCOL")
HEADERS = ("OTEL_EXPORTER_OTLP_TRACES_HEADERS", "OTEL_EXPORTER_OTLP_HEADERS")
# A valid header for the exporter.
# The SDK logs invalid headers, which may contain the key to a collector.
HEADER = re.compile(
    r"[ \t]*[!#-'*+.\-0-9A-Z^-z|~]+[ \t]*=[ \t]*[\x20\x21\x23-\x2b\x2d-\x3a\x3c-\x5b\x5d-\x7e]*"
)
QUEUE_SIZE = "OTEL_BSP_MAX_QUEUE_SIZE"
BATCH_SIZE = "OTEL_BSP_MAX_EXPORT_BATCH_SIZE"
DELAY = "OTEL_BSP_SCHEDULE_DELAY"
OTLP = "otlp"
CONSOLE = "console"
NONE = "none"
HTTP_PROTOBUF = "http/protobuf"
RATIO_SAMPLERS = ("traceidratio", "parentbased_traceidratio")
SAMPLERS = (
    "always_on",
    "always_off",
    "parentbased_always_on",
    "parentbased_always_off",
    *RATIO_SAMPLERS,
)
# Limit of the waiting spans, whatever the variables say.  A span takes about 2 KiB.
QUEUE_SIZE_MAX = 100_000


@dataclass(frozen=True, slots=True)
class TracingSettings:
    """The settings in the variables.  Without an exporter, tracing is off."""

    exporter: str
    # The variable that names the exporter, for messages.
    variable: str = ""
    # The limit of waiting spans, the number of spans per batch, and the longest wait for a full
    # batch.
    queue_size: int = 2048
    batch_size: int = 512
    delay_s: float = 5.0


def tracing_settings(environ: Mapping[str, str]) -> TracingSettings:
    """Return the settings in the variables.

    Raises ValueError, which names the variable and the problem.
    """
    if _value(environ, DISABLED).lower() == "true":
        return TracingSettings(NONE)
    exporter = _value(environ, EXPORTER).lower()
    variable = EXPORTER
    if not exporter:
        # The default of the standard is otlp to this machine.
        # Installing the extra does not mean that the user wants this.
        given_endpoints = [name for name in ENDPOINTS if _value(environ, name)]
        exporter = OTLP if given_endpoints else NONE
        variable = given_endpoints[0] if given_endpoints else ""
    if exporter not in (OTLP, CONSOLE, NONE):
        raise ValueError(f"{variable}={exporter}: must be otlp, console or none")
    if exporter == NONE:
        return TracingSettings(NONE)
    if exporter == OTLP:
        _check_protocol(environ)
        _check_headers(environ)
    _check_sampler(environ)
    queue_size = _number(environ, QUEUE_SIZE, 2048, QUEUE_SIZE_MAX)
    batch_size = _number(environ, BATCH_SIZE, min(512, queue_size), queue_size)
    delay_s = _number(environ, DELAY, 5000, 3_600_000) / 1000
    return TracingSettings(exporter, variable, queue_size, batch_size, delay_s)


def _check_protocol(environ: Mapping[str, str]) -> None:
    for name in PROTOCOLS:
        protocol = _value(environ, name)
        if protocol:
            if protocol != HTTP_PROTOBUF:
                raise ValueError(
                    f"{name}={protocol}: must be {HTTP_PROTOBUF}, which collectors accept at port "
                    "4318"
                )
            return


def _check_headers(environ: Mapping[str, str]) -> None:
    for name in HEADERS:
        headers = re.split(r"[ \t]*,[ \t]*", environ.get(name, ""))
        if not all(not each or HEADER.fullmatch(each.strip()) for each in headers):
            raise ValueError(
                f"{name}: must be NAME=VALUE,... (it is not shown, because it may be secret)"
            )


def _check_sampler(environ: Mapping[str, str]) -> None:
    sampler = _value(environ, SAMPLER).lower()
    if sampler and sampler not in SAMPLERS:
        raise ValueError(f"{SAMPLER}={sampler}: must be one of {', '.join(SAMPLERS)}")
    if sampler not in RATIO_SAMPLERS:
        return
    text = _value(environ, SAMPLER_ARG)
    try:
        is_ratio = not text or 0 <= float(text) <= 1
    except ValueError:
        is_ratio = False
    if not is_ratio:
        raise ValueError(
            f"{SAMPLER_ARG}={text}: must be the share of traces to sample, from 0 to 1"
        )


def _number(environ: Mapping[str, str], name: str, default: int, highest: int) -> int:
    text = _value(environ, name)
    if not text:
        return default
    if not text.isascii() or not text.isdecimal() or not 1 <= int(text) <= highest:
        raise ValueError(f"{name}={text}: must be a number from 1 to {highest}")
    return int(text)


def _value(environ: Mapping[str, str], name: str) -> str:
    return environ.get(name, "").strip()
