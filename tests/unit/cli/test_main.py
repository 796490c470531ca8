"""Command dispatch, and one-line errors that give the problem and the remedy."""

import argparse
import errno
import os
import re
import shlex
import signal
import subprocess
import sys
from collections.abc import Iterator
from itertools import groupby
from pathlib import Path

import pytest

from distlog import __version__
from distlog.cli import main as main_module
from distlog.cli.common.arguments import CommandParser, late
from distlog.cli.main import COMMANDS, Command, main
from distlog.errors import ConfigurationInvalid, DistlogError, NoLeader
from tests.support.commands import distlog, environment

GOLDEN = Path(__file__).parent / "golden"
HELPS = {
    "distlog": ["--help"],
    "serve": ["serve", "--help"],
    "produce": ["produce", "--help"],
    "consume": ["consume", "--help"],
    "get": ["get", "--help"],
    "export": ["export", "--help"],
    "mirror": ["mirror", "--help"],
    "cluster": ["cluster", "--help"],
    "cluster_status": ["cluster", "status", "--help"],
    "cluster_rejoin": ["cluster", "rejoin", "--help"],
    "recover": ["recover", "--help"],
    "move_journal": ["move-journal", "--help"],
    "topic": ["topic", "--help"],
    "topic_create": ["topic", "create", "--help"],
    "topic_configure": ["topic", "configure", "--help"],
    "topic_move": ["topic", "move", "--help"],
    "topic_trim": ["topic", "trim", "--help"],
    "topic_delete": ["topic", "delete", "--help"],
    "group": ["group", "--help"],
    "group_reset": ["group", "reset", "--help"],
    "queue": ["queue", "--help"],
    "queue_redrive": ["queue", "redrive", "--help"],
    "cluster_members": ["cluster", "members", "--help"],
    "cluster_leave": ["cluster", "leave", "--help"],
    "cluster_target": ["cluster", "target", "--help"],
    "leave": ["leave", "--help"],
    "certs": ["certs", "--help"],
    "cluster_add": ["cluster", "add", "--help"],
    "cluster_remove": ["cluster", "remove", "--help"],
    "cluster_transfer_leadership": ["cluster", "transfer-leadership", "--help"],
    "shard": ["shard", "--help"],
    "shard_drain": ["shard", "drain", "--help"],
    "shard_moves": ["shard", "moves", "--help"],
    "shard_replace": ["shard", "replace", "--help"],
    "transaction": ["transaction", "--help"],
    "schema": ["schema", "--help"],
    "schema_register": ["schema", "register", "--help"],
    "quota": ["quota", "--help"],
    "whoami": ["whoami", "--help"],
    "quota_set": ["quota", "set", "--help"],
    "acl": ["acl", "--help"],
    "acl_add": ["acl", "add", "--help"],
    "acl_remove": ["acl", "remove", "--help"],
    "acl_list": ["acl", "list", "--help"],
    "user": ["user", "--help"],
    "user_add": ["user", "add", "--help"],
    "bench": ["bench", "--help"],
    "bench_produce": ["bench", "produce", "--help"],
    "bench_consume": ["bench", "consume", "--help"],
    "bench_latency": ["bench", "latency", "--help"],
    "backup": ["backup", "--help"],
    "backup_create": ["backup", "create", "--help"],
    "backup_restore_history": ["backup", "restore-history", "--help"],
    "backup_prune": ["backup", "prune", "--help"],
    "restore": ["restore", "--help"],
    "inspect": ["inspect", "--help"],
    "verify": ["verify", "--help"],
    "import": ["import", "--help"],
    "completion": ["completion", "--help"],
}


@pytest.mark.parametrize("name", HELPS)
def test_help_matches_golden_file(name, capsys, monkeypatch):
    # Even on a terminal, the help has no colours.
    monkeypatch.setenv("FORCE_COLOR", "1")
    assert main(HELPS[name]) == 0
    golden = GOLDEN / f"{name}.txt"
    text = capsys.readouterr().out
    rewrite = f"python -m distlog {' '.join(HELPS[name])} > tests/unit/cli/golden/{golden.name}"
    expected = golden.read_text("utf-8")
    assert text == expected, f"if the change is meant: {rewrite}"


def parsers(parser: argparse.ArgumentParser) -> Iterator[CommandParser]:
    """Yield the parser of a command and of each of its actions."""
    assert isinstance(parser, CommandParser)
    yield parser
    for action in parser._actions:
        if isinstance(action, argparse._SubParsersAction):
            for each in {id(each): each for each in action.choices.values()}.values():
                yield from parsers(each)


@pytest.mark.parametrize("command", COMMANDS, ids=lambda command: command.name)
def test_help_examples_are_valid_commands(command: Command) -> None:
    for parser in parsers(main_module.parser_of(command)):
        assert parser.examples, f"{parser.prog} has no examples"
        for example in parser.examples:
            words = shlex.split(example.replace('"$(', "").replace(')"', ""), comments=True)
            # A pipeline has several commands.
            runs = [list(each) for _, each in groupby(words, lambda word: word == "|")]
            found = [each[each.index("distlog") + 1 :] for each in runs if "distlog" in each]
            assert found, example
            for name, *rest in found:
                rest = rest[: rest.index(">")] if ">" in rest else rest
                main_module.parser_of(main_module.find(name)).parse(late(rest))


@pytest.mark.parametrize(
    ("arguments", "same"),
    [
        (["version"], ["--version"]),
        (["help"], ["--help"]),
        (["help", "topic", "create"], ["topic", "create", "--help"]),
        (["topic", "ls", "--help"], ["topic", "list", "--help"]),
    ],
    ids=lambda value: " ".join(value),
)
def test_commands_that_people_try_first(
    arguments: list[str], same: list[str], capsys: pytest.CaptureFixture[str]
) -> None:
    assert main(arguments) == main(same) == 0
    printed = capsys.readouterr().out
    assert printed[: len(printed) // 2] == printed[len(printed) // 2 :]


@pytest.mark.parametrize(
    "arguments",
    [
        ["--server", "h:1", "topic", "ls"],
        ["--server=h:1", "topic", "list"],
        ["topic", "--server", "h:1", "ls"],
        ["--server", "h:2", "topic", "ls", "--server", "h:1"],
    ],
    ids=" ".join,
)
def test_server_flag_works_in_any_position(arguments: list[str]) -> None:
    name, *rest = late(arguments)
    namespace = main_module.parser_of(main_module.find(name)).parse(late(rest))
    assert (namespace.server, namespace.action) == ("h:1", "list")


@pytest.mark.slow
def test_a_shell_completes_commands_actions_and_flags(tmp_path: Path) -> None:
    for line, expected in (
        ("distlog to", "topic"),
        ("distlog topic cre", "create"),
        ("distlog topic create x --retention-s", "--retention-size"),
    ):
        answer = tmp_path / "answer"
        finished = subprocess.run(
            [sys.executable, "-m", "distlog"],
            env={
                **environment(),
                "_ARGCOMPLETE": "1",
                "_ARGCOMPLETE_STDOUT_FILENAME": str(answer),
                "COMP_LINE": line,
                "COMP_POINT": str(len(line)),
            },
            check=False,
        )
        assert finished.returncode == 0
        assert answer.read_text().strip() == expected


def test_every_command_is_in_the_overview(capsys: pytest.CaptureFixture[str]) -> None:
    assert main(["--help"]) == 0
    overview = capsys.readouterr().out
    assert all(command.name in overview and command.summary in overview for command in COMMANDS)


def test_missing_command_fails_with_overview(
    capsys: pytest.CaptureFixture[str],
) -> None:
    assert main([]) == 2
    assert "usage: distlog COMMAND" in capsys.readouterr().out


def test_version_is_printed(capsys: pytest.CaptureFixture[str]) -> None:
    assert main(["--version"]) == 0
    assert capsys.readouterr().out == f"distlog {__version__}\n"


@pytest.mark.parametrize(
    ("arguments", "line"),
    [
        (["prodcue"], "prodcue: there is no such command; did you mean produce?"),
        (["zzz"], "zzz: there is no such command; see distlog --help"),
        (["serve", "--lisen", "x"], "--lisen: there is no such flag; did you mean --listen?"),
        (["serve", "--data=x"], "--data: there is no such flag; did you mean --data-dir?"),
        (
            ["serve", "extra"],
            "distlog serve: one argument too many: 'extra'; see distlog serve --help",
        ),
        (
            ["serve", "--listen", "8400"],
            "--listen: must be HOST:PORT, for example 127.0.0.1:8400, not '8400'",
        ),
        (["serve", "--node-id"], "--node-id: expected one argument; see distlog serve --help"),
        (
            ["consume", "--count", "x"],
            "--count: must be a number, at least 0, not 'x'; see distlog consume --help",
        ),
        (
            ["consume", "--count", "-1"],
            "--count: must be a number, at least 0, not '-1'; see distlog consume --help",
        ),
        (
            ["consume", "--from", "now"],
            "--from: must be an offset, start, end or a time with its zone like "
            "2026-01-31T12:00:00Z, "
            "or an age like 15m, not 'now'",
        ),
        (
            ["produce", "--timeout", "0"],
            "--timeout: must be a number of seconds above 0, not '0'; see distlog produce --help",
        ),
        (
            ["produce", "--server", "x"],
            "--server: must be HOST:PORT, for example 127.0.0.1:8400, not 'x'",
        ),
        (["cluster", "status", "--jsn"], "--jsn: there is no such flag; did you mean --json?"),
        (
            ["topic", "delete", "a", "--partitions=2"],
            "--partitions: there is no such flag; see distlog topic delete --help",
        ),
        (["topic", "rm", "a", "--ys"], "--ys: there is no such flag; did you mean --yes?"),
        (["topic", "--yes", "delete", "a"], "--yes: must come after `distlog topic delete`"),
        (
            ["cluster"],
            "distlog cluster: the following arguments are required: ACTION; see distlog cluster "
            "--help",
        ),
    ],
    ids=lambda value: " ".join(value) if isinstance(value, list) else "",
)
def test_usage_error_gives_remedy(
    arguments: list[str], line: str, capsys: pytest.CaptureFixture[str]
) -> None:
    assert main(arguments) == 2
    captured = capsys.readouterr()
    assert captured.out == ""
    assert captured.err == f"distlog: error: {line}\n"


def test_every_command_refuses_unknown_variable(
    monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.setenv("DISTLOG_SEVER", "127.0.0.1:1")
    assert main(["consume"]) == 2
    assert (
        "DISTLOG_SEVER: there is no such variable; did you mean DISTLOG_SERVER?"
        in capsys.readouterr().err
    )


# --- Errors raised by commands --------------------------------------------------------------------


def raising(monkeypatch: pytest.MonkeyPatch, error: BaseException) -> None:
    """Let every command fail with `error`."""

    def fail(arguments: list[str]) -> int:
        raise error

    monkeypatch.setattr(main_module, "run", fail)


@pytest.mark.parametrize(
    ("error", "code", "line"),
    [
        (NoLeader("election", 0.1), 1, str(NoLeader("election", 0.1))),
        (ConfigurationInvalid("--a", "is wrong"), 2, "--a: is wrong"),
        (
            FileNotFoundError(errno.ENOENT, os.strerror(errno.ENOENT), "words"),
            1,
            "words: No such file or directory",
        ),
        (OSError(errno.ENOSPC, os.strerror(errno.ENOSPC)), 1, "No space left on device"),
        (DistlogError(), 1, "distlog failed"),
    ],
    ids=["refusal", "usage", "file", "output", "any"],
)
def test_an_error_is_one_line_and_an_exit_code(
    error: Exception,
    code: int,
    line: str,
    monkeypatch: pytest.MonkeyPatch,
    capsys: pytest.CaptureFixture[str],
) -> None:
    raising(monkeypatch, error)
    monkeypatch.setattr(main_module, "abandon_stdout", lambda: None)
    assert main(["consume"]) == code
    assert capsys.readouterr().err == f"distlog: error: {line}\n"


def test_bug_has_incident_id_and_no_traceback(
    monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    raising(monkeypatch, ZeroDivisionError("division\nby zero"))
    assert main(["consume"]) == 1
    error = capsys.readouterr().err
    assert re.fullmatch(
        r"distlog: error: internal error, incident [0-9a-f]{8}: "
        r"ZeroDivisionError: division by zero\. .*report it.*\n",
        error,
    )


def test_traceback_is_shown_on_request(
    monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    raising(monkeypatch, ZeroDivisionError("division by zero"))
    monkeypatch.setenv("DISTLOG_DEBUG", "1")
    assert main(["consume"]) == 1
    assert "Traceback" in capsys.readouterr().err


def test_an_interrupt_is_quiet(
    monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    raising(monkeypatch, KeyboardInterrupt())
    assert main(["consume"]) == 130
    assert capsys.readouterr() == ("", "")


def test_interrupt_during_error_output_is_quiet(
    monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    def interrupted(_text: str) -> None:
        raise KeyboardInterrupt

    raising(monkeypatch, NoLeader("nobody leads", 0.1))
    monkeypatch.setattr(main_module, "print_error", interrupted)
    assert main(["consume"]) == 130
    assert capsys.readouterr() == ("", "")


async def test_a_python_without_assertions_is_refused() -> None:
    finished = await distlog("--version", flags=("-O",))
    assert (finished.code, finished.output) == (2, b"")
    assert finished.error.startswith("distlog: error: python -O: removes checks")
    assert finished.error.count("\n") == 1


SIGNAL_IN_A_LIBRARY = """
import contextlib, signal, sys
from distlog.cli import main, serve

def load(*_):
    with contextlib.suppress(BaseException):
        signal.raise_signal({number})
    sys.exit("the node starts")

serve.load = load
sys.exit(main.main())
"""


SIGNAL_AT_THE_EXIT = """
import atexit, signal, sys
from distlog.cli import main

# Handlers run in reverse order.  The pause stands for an exit that hangs.
atexit.register(signal.pause)
atexit.register(signal.raise_signal, {number})
sys.exit(main.main())
"""

SIGNAL_AROUND_THE_COMMAND = """
import signal, sys
from distlog.cli import main

main.exit_code_of = lambda _: signal.raise_signal({number})
sys.exit(main.main())
"""

each_signal = pytest.mark.parametrize("number", [signal.SIGINT, signal.SIGTERM])


def run_signalled(program, number, *arguments):
    # If the tests were started in the background, their children ignore SIGINT.
    source = "import signal; signal.signal(signal.SIGINT, signal.default_int_handler)"
    source += program.format(number=int(number))
    command = [sys.executable, "-c", source, *arguments]
    finished = subprocess.run(command, capture_output=True, text=True, check=False, timeout=30)
    return finished.returncode, finished.stdout, finished.stderr


@pytest.mark.slow
@each_signal
def test_signal_ends_a_starting_node_even_inside_a_library(number):
    assert run_signalled(SIGNAL_IN_A_LIBRARY, number, "serve") == (128 + number, "", "")


@pytest.mark.slow
@each_signal
def test_signal_at_the_exit_keeps_the_result(number):
    result = run_signalled(SIGNAL_AT_THE_EXIT, number, "version")
    assert result == (0, f"distlog {__version__}\n", "")


@pytest.mark.slow
@each_signal
@pytest.mark.parametrize("command", ["serve", "nonsense"])
def test_signal_at_the_exit_keeps_the_error(number, command):
    code, output, error = run_signalled(SIGNAL_AT_THE_EXIT, number, command, "--nonsense")
    assert (code, output) == (2, "")
    assert error.startswith("distlog: error: ")
    assert error.count("\n") == 1


@pytest.mark.slow
@each_signal
def test_signal_just_before_or_after_the_command_is_quiet(number):
    assert run_signalled(SIGNAL_AROUND_THE_COMMAND, number, "version") == (128 + number, "", "")
