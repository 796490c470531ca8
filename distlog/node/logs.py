"""The log of a node: one line per event on standard output, as text or as JSON.

An event is a constant text, followed by fields: `the disk is full: free some reserve=%s size=%d`.
The text format, which terminals get, prints both on one line.  JSON has a key for each field.
A line from a traced call also has the ids of its span.

Levels apply to the whole node or to single packages: `info,distlog.peer=debug`.  `LogMemory` counts
all lines by package and level, and keeps the last warnings and errors for the status of the node.
It counts warnings even if the level hides them.
"""

import json
import logging
import math
import re
import sys
import time
from collections import Counter, deque
from collections.abc import Iterable, Iterator, Mapping
from dataclasses import dataclass
from itertools import islice
from typing import Any

from distlog.base.tracing.spans import SERVED

LEVELS = ("debug", "info", "warning", "error", "critical")
# Levels that are counted from 0 for every package, so that the first such line is visible as an
# increase.
SEVERE_LEVELS = LEVELS[2:]
# The package name under which all other loggers are counted.
OTHER = "other"
# The packages of distlog that log.
PACKAGES = (
    "catch_up",
    "client",
    "consensus",
    "discovery",
    "embedded",
    "kafka",
    "membership",
    "monitoring",
    "node",
    "peer",
    "security",
    "serve",
    "server",
    "tracing",
    OTHER,
)
# How many warnings and errors to keep, and how many characters of each.
KEPT_MAX = 20
TEXT_SIZE_MAX = 500
OURS = "distlog."
# The start of a field in the text of an event, and the placeholders for values.
FIELD = re.compile(r" ([a-z_]+)=")
CONVERSION = re.compile(r"%[-+ #0]*\d*(?:\.\d+)?[a-z]")


@dataclass(frozen=True, slots=True)
class LoggedProblem:
    """A logged warning or error."""

    # Milliseconds since the Unix epoch.
    time_ms: int
    level: str
    logger: str
    text: str


class LogMemory(logging.Handler):
    """Counts lines by package and level, and keeps the last warnings.  Any thread may log."""

    def __init__(self) -> None:
        super().__init__()
        zeros = {(package, level): 0 for package in PACKAGES for level in SEVERE_LEVELS}
        self.counts: Counter[tuple[str, str]] = Counter(zeros)
        self._kept: deque[LoggedProblem] = deque(maxlen=KEPT_MAX)

    def emit(self, record: logging.LogRecord) -> None:
        level = record.levelname.lower()
        counted_level = level if level in LEVELS else "info"
        self.counts[package_of(record.name), counted_level] += 1
        if record.levelno >= logging.WARNING:
            try:
                text = record.getMessage()[:TEXT_SIZE_MAX]
            except Exception:
                # The arguments do not fit the text.
                # That is a bug of the caller, but must not stop it.
                self.handleError(record)
                return
            self._kept.append(LoggedProblem(int(record.created * 1000), level, record.name, text))

    @property
    def last(self) -> tuple[LoggedProblem, ...]:
        """Return the last warnings and errors, the oldest first."""
        return tuple(self._kept)


def package_of(logger: str) -> str:
    """Return the package of a logger."""
    parts = logger.split(".", 2)
    is_ours = parts[0] == "distlog" and len(parts) > 1
    return parts[1] if is_ours and parts[1] in PACKAGES else OTHER


def problem_with(loggers: Iterable[str]) -> str:
    """Return a problem if a logger is neither distlog nor one of its packages; otherwise ""."""
    unknown = [each for each in loggers if each != "distlog" and package_of(each) == OTHER]
    known = ", ".join(f"{OURS}{part}" for part in PACKAGES if part != OTHER)
    return f"{unknown[0]} is not a package of distlog: use one of {known}" if unknown else ""


class _LevelFilter(logging.Filter):
    """Passes the records that are severe enough for their package."""

    def __init__(self, level: str, levels: Mapping[str, str]) -> None:
        super().__init__()
        self._levels = {"": level, **levels}

    def filter(self, record: logging.LogRecord) -> bool:
        name = record.name
        while name not in self._levels:
            name = name.rpartition(".")[0]
        return record.levelno >= _number(self._levels[name])


def _number(level: str) -> int:
    return int(logging.getLevelNamesMapping()[level.upper()])


def _counted(level: str) -> int:
    """Return the level to set on a logger, for the level that the operator wants.

    The logger passes on warnings even if the output hides them, so that they are counted.
    """
    return min(_number(level), logging.WARNING)


def configure_logging(level: str, levels: Mapping[str, str], log_format: str) -> LogMemory:
    """Send the log of the process to standard output, one line per event.  Return the counters.

    Args:
        levels: The levels for single packages.
        log_format: Text, json, or auto, which means text on a terminal and JSON elsewhere.
    """
    output = logging.StreamHandler(sys.stdout)
    output.setFormatter(JsonFormatter() if is_json(log_format) else TextFormatter())
    output.addFilter(_LevelFilter(level, levels))
    memory = LogMemory()
    logging.basicConfig(level=_counted(level), handlers=[output, memory], force=True)
    # Casbin logs each model and each question.
    logging.getLogger("casbin").setLevel(logging.WARNING)
    logging.getLogger("grpc._cython.cygrpc").addFilter(_quotes_no_header)
    for name, its_level in levels.items():
        logging.getLogger(name).setLevel(_counted(its_level))
    return memory


def _quotes_no_header(record: logging.LogRecord) -> bool:
    """Drop gRPC's error for each header that is not UTF-8.  Its value may be a secret."""
    return not str(record.msg).startswith("Invalid encoding on")


def is_json(log_format: str) -> bool:
    """Tell whether the lines on standard output are JSON."""
    return log_format == "json" or (log_format == "auto" and not sys.stdout.isatty())


class TextFormatter(logging.Formatter):
    """`2026-01-31T12:00:00.123Z INFO distlog.node text key=value`."""

    def __init__(self) -> None:
        super().__init__(
            "%(asctime)s.%(msecs)03dZ %(levelname)s %(name)s %(message)s", "%Y-%m-%dT%H:%M:%S"
        )
        self.converter = time.gmtime

    def formatMessage(self, record: logging.LogRecord) -> str:
        # A field may contain line ends.  A traceback is added below the line.
        line = " ".join(super().formatMessage(record).splitlines())
        ids = " ".join(f"{name}={value}" for name, value in trace_ids().items())
        return f"{line} {ids}" if ids else line


class JsonFormatter(logging.Formatter):
    """One JSON object per line: the common keys, the event's fields, and the ids of the span."""

    def __init__(self) -> None:
        super().__init__()
        self.converter = time.gmtime

    def format(self, record: logging.LogRecord) -> str:
        event, fields = event_of(record)
        line = {
            "time": f"{self.formatTime(record, '%Y-%m-%dT%H:%M:%S')}.{int(record.msecs):03d}Z",
            "level": record.levelname.lower(),
            "logger": record.name,
            "event": event,
            **fields,
            **trace_ids(),
        }
        if record.exc_info:
            line["exception"] = self.formatException(record.exc_info)
        return json.dumps(line)


def event_of(record: logging.LogRecord) -> tuple[str, dict[str, Any]]:
    """Return the text and the fields of an event.  For other libraries, everything is text."""
    template = str(record.msg)
    values = record.args
    is_plain = not isinstance(values, tuple) or len(values) != len(CONVERSION.findall(template))
    if is_plain or not record.name.startswith(OURS):
        return record.getMessage(), {}
    left = iter(values or ())
    event, *fields = FIELD.split(template)
    named = zip(fields[::2], fields[1::2], strict=True)
    return str(_filled(event, left)), {name: _filled(text, left) for name, text in named}


def _filled(template: str, left: Iterator[object]) -> str | int | float:
    """Return a template with the next values filled in.

    A number without other text stays a number.
    """
    values = tuple(islice(left, len(CONVERSION.findall(template))))
    text = template % values
    if CONVERSION.fullmatch(template):
        (value,) = values
        if isinstance(value, int):
            return value
        if isinstance(value, float) and math.isfinite(value):
            return float(text)
    return text


def trace_ids() -> dict[str, str]:
    """Return the current span's ids under OpenTelemetry's names for logs; {} without a span."""
    span = SERVED.get()
    return {} if span is None else dict(zip(("trace_id", "span_id"), span.ids, strict=True))
