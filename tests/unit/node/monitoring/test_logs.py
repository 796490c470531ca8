"""A node's log output: formats, levels, counters and recent warnings."""

import ast
import importlib
import io
import json
import logging
import re
import socket
from collections.abc import Iterator
from functools import cache
from typing import Any

import h2.connection
import pytest

from distlog.node.logs import (
    CONVERSION,
    FIELD,
    KEPT_MAX,
    LEVELS,
    OTHER,
    PACKAGES,
    SEVERE_LEVELS,
    TEXT_SIZE_MAX,
    JsonFormatter,
    LogMemory,
    TextFormatter,
    configure_logging,
    package_of,
)
from tests.support.grpc_server import HEADERS, Serving, eventually, serve
from tests.support.paths import ROOT
from tests.support.running import run_by


class Terminal(io.StringIO):
    def isatty(self) -> bool:
        return True


@pytest.fixture
def logging_restored() -> Iterator[None]:
    root = logging.getLogger()
    before = root.level, list(root.handlers)
    yield
    root.setLevel(before[0])
    root.handlers[:] = before[1]
    for name in ("distlog.peer", "distlog.consensus"):
        logging.getLogger(name).setLevel(logging.NOTSET)


@pytest.mark.usefixtures("logging_restored")
@pytest.mark.parametrize(
    ("stream", "log_format", "is_json"),
    [
        (io.StringIO, "auto", True),
        (Terminal, "auto", False),
        (io.StringIO, "text", False),
        (Terminal, "json", True),
    ],
)
def test_default_is_text_on_terminal_else_json(
    stream: type[io.StringIO], log_format: str, is_json: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    output = stream()
    monkeypatch.setattr("sys.stdout", output)
    memory = configure_logging("info", {}, log_format)
    logging.getLogger("distlog.node").warning("a disk is slow path=%s", "data\nn1")
    (line,) = output.getvalue().splitlines()
    if is_json:
        found = json.loads(line)
        assert (found["level"], found["logger"]) == ("warning", "distlog.node")
        assert (found["event"], found["path"]) == ("a disk is slow", "data\nn1")
    else:
        assert "WARNING distlog.node a disk is slow" in line
    assert memory.counts["node", "warning"] == 1


@pytest.mark.usefixtures("logging_restored")
@run_by(serve)
async def test_grpc_header_in_latin_1_is_not_logged(server: Serving) -> None:
    memory = configure_logging("info", {}, "text")
    client = h2.connection.H2Connection()
    client.initiate_connection()
    client.send_headers(1, [*HEADERS.items(), (b"authorization", b"s\xe9cret")])
    with socket.create_connection(("127.0.0.1", server.port)) as connection:
        connection.sendall(client.data_to_send())
        await eventually(lambda: server.listener.calls.running_count)
    assert not [line for line in memory.last if line.logger.startswith("grpc")]


@pytest.mark.usefixtures("logging_restored")
def test_a_package_has_a_level_of_its_own(monkeypatch: pytest.MonkeyPatch) -> None:
    output = io.StringIO()
    monkeypatch.setattr("sys.stdout", output)
    levels = {"distlog.peer": "debug", "distlog.consensus": "error"}
    configure_logging("info", levels, "text")
    logging.getLogger("distlog.peer.network").debug("one")
    logging.getLogger("distlog.consensus.group").warning("two")
    logging.getLogger("distlog.node").debug("three")
    logging.getLogger("distlog.node").info("four")
    words = [line.rpartition(" ")[2] for line in output.getvalue().splitlines()]
    assert words == ["one", "four"]


@pytest.mark.usefixtures("logging_restored")
def test_suppressed_warning_is_counted_and_kept(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    output = io.StringIO()
    monkeypatch.setattr("sys.stdout", output)
    memory = configure_logging("error", {"distlog.peer": "critical"}, "text")
    logging.getLogger("distlog.node").warning("one")
    logging.getLogger("distlog.peer").error("two")
    logging.getLogger("asyncio").info("three")
    assert output.getvalue() == ""
    assert [line.text for line in memory.last] == ["one", "two"]
    counts = {key: count for key, count in memory.counts.items() if count}
    assert counts == {("node", "warning"): 1, ("peer", "error"): 1}


def test_warning_counters_start_at_zero() -> None:
    memory = LogMemory()
    assert set(memory.counts) == {(each, level) for each in PACKAGES for level in SEVERE_LEVELS}
    assert set(memory.counts.values()) == {0}
    assert package_of("distlog.consensus.group") == "consensus"
    assert package_of("distlog") == package_of("distlog.new.thing") == package_of("grpc") == OTHER


@pytest.mark.parametrize("form", [TextFormatter(), JsonFormatter()])
def test_event_is_always_one_line(form: logging.Formatter) -> None:
    record = logging.LogRecord("distlog.x", logging.INFO, "p", 1, "a\nb\r\nc", (), None)
    assert len(form.format(record).splitlines()) == 1


def as_json(name: str, template: str, *values: object) -> dict[str, Any]:
    record = logging.LogRecord(name, logging.WARNING, "p", 1, template, values, None)
    found: dict[str, Any] = json.loads(JsonFormatter().format(record))
    return {name: found[name] for name in found if name not in ("time", "level", "logger")}


def test_json_has_constant_text_and_named_fields() -> None:
    name = "distlog.node"
    assert as_json(name, "full: free %s path=%s size=%d", "some", "a b=c", 7) == {
        "event": "full: free some",
        "path": "a b=c",
        "size": 7,
    }
    assert as_json(name, "slow duration_ms=%.0f days=%.1f of=%s", 12.34, float("inf"), None) == {
        "event": "slow",
        "duration_ms": 12.0,
        "days": "inf",
        "of": "None",
    }
    assert as_json(name, "not met address=%s:%d problem=%s at all", "h", 1, OSError("gone")) == {
        "event": "not met",
        "address": "h:1",
        "problem": "gone at all",
    }
    # Texts without values, and other libraries' messages, stay unchanged.
    assert as_json(name, "durability=os: 50 % slower path=x") == {
        "event": "durability=os: 50 % slower path=x"
    }
    assert as_json("asyncio", "slow task=%s", "t") == {"event": "slow task=t"}


@pytest.mark.slow
def test_json_fields_are_split_and_never_collide() -> None:
    ours = {"time", "level", "logger", "event", "exception", "trace_id", "span_id"}
    for place, level, call in logged():
        first = 2 if level == "log" else 1
        text = text_of(place, call, level)
        values = call.args[first:]
        names = FIELD.findall(text)
        assert len(names) == len(set(names) - ours), place
        is_passed_on = ast.unparse(call.func).endswith("_log_throttled")
        if (
            values
            and not is_passed_on
            and not any(isinstance(each, ast.Starred) for each in values)
        ):
            assert len(CONVERSION.findall(text)) == len(values), place


def test_lines_are_counted_and_warnings_bounded() -> None:
    memory = LogMemory()
    for number in range(KEPT_MAX + 5):
        for level in (logging.INFO, logging.WARNING):
            text = f"{number} " + "x" * 2 * TEXT_SIZE_MAX
            memory.emit(logging.LogRecord("distlog.x", level, "p", 1, text, (), None))
    counts = {key: count for key, count in memory.counts.items() if count}
    assert counts == {(OTHER, "info"): KEPT_MAX + 5, (OTHER, "warning"): KEPT_MAX + 5}
    assert len(memory.last) == KEPT_MAX
    assert memory.last[-1].text.startswith(f"{KEPT_MAX + 4} x")
    assert all(len(line.text) == TEXT_SIZE_MAX for line in memory.last)


@cache
def logged() -> list[tuple[str, str, ast.Call]]:
    """Return each logging call with its location and level."""
    found = []
    for path in sorted(ROOT.glob("distlog/**/*.py")):
        if path == ROOT / "distlog" / "celery" / "once.py":
            # The callers of `warn_once` have the texts.
            continue
        for node in ast.walk(ast.parse(path.read_text("utf-8"))):
            if isinstance(node, ast.Call) and getattr(node.func, "id", "") == "warn_once":
                found.append((f"{path.relative_to(ROOT)}:{node.lineno}", "warning", node))
            if not isinstance(node, ast.Call) or not isinstance(node.func, ast.Attribute):
                continue
            on = node.func.value
            method = node.func.attr
            if isinstance(on, ast.Name) and on.id == "logger" and method in (*LEVELS, *OTHERS):
                level = "error" if method == "exception" else method
                found.append((f"{path.relative_to(ROOT)}:{node.lineno}", level, node))
            elif method == "_log_throttled" and path.parent.name == "transport":
                found.append((f"{path.relative_to(ROOT)}:{node.lineno}", "log", node))
    return found


# Logging methods that are not named after a level.
OTHERS = ("exception", "log")


def text_of(place: str, call: ast.Call, level: str) -> str:
    """Return the text that a call logs; constants are looked up in their module."""
    argument = call.args[1 if level == "log" else 0]
    if isinstance(argument, ast.Constant):
        return str(argument.value)
    module = importlib.import_module(place.partition(".py")[0].replace("/", "."))
    return str(eval(ast.unparse(argument), {"self": None, **vars(module)}))


def test_log_texts_are_constant() -> None:
    """Constant texts can be searched for.  Only the fields vary."""
    texts = [call.args[1 if level == "log" else 0] for _, level, call in logged()]
    assert not [each for each in texts if isinstance(each, ast.JoinedStr)]
    assert len(texts) > 80


def test_every_logging_package_has_a_counter() -> None:
    assert [place for place, _, _ in logged() if package_of(logger_of(place)) == OTHER] == []


def logger_of(place: str) -> str:
    """Return a module's logger name: the module's own, unless programs know an older one."""
    source = (ROOT / place.partition(":")[0]).read_text("utf-8")
    # Some modules need a library that the tests lack.
    if named := re.search(r'^logger = logging.getLogger\("(.+)"\)', source, re.MULTILINE):
        return named[1]
    module = importlib.import_module(module_of(place))
    if hasattr(module, "warn_once") and not hasattr(module, "logger"):
        module = importlib.import_module(module.warn_once.__module__)
    return str(module.logger.name if hasattr(module, "logger") else module.__name__)


def module_of(place: str) -> str:
    return place.partition(".py")[0].replace("/", ".")


def test_bad_log_arguments_do_not_raise(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """The mistake may be any library's, and the code that logs must continue."""
    monkeypatch.setattr(logging, "raiseExceptions", False)
    memory = LogMemory()
    wrong = logging.LogRecord("grpc", logging.ERROR, "", 0, "%d of %d", ("one",), None)
    memory.handle(wrong)
    assert memory.counts[OTHER, "error"] == 1
    assert memory.last == ()
