"""The tutorial works as typed, and prints what the page shows.

It runs in a network namespace, where the ports of the Procfile are free.
"""

from __future__ import annotations

import os
import pty
import re
import shutil
import subprocess
import sysconfig
from contextlib import ExitStack, suppress
from pathlib import Path

import pytest

from tests.repo.pages import CONSOLE, TYPED
from tests.support.own_network import needs_own_network, run_in_own_network
from tests.support.paths import ROOT

PAGE = (ROOT / "docs" / "tutorial.md").read_text("utf-8")
# Only a hang reaches this limit.
TIMEOUT_S = 240
# Names the test's directory for the process in the namespace.
DIRECTORY_VARIABLE = "TUTORIAL_TEST_DIRECTORY"
# The test's environment is installed already, so these run only the targets' own commands.
TARGETS = {"make up": ["honcho", "start"], "make n1": ["honcho", "start", "n1"]}
ACTIVATE = ". .venv/bin/activate"
TIMES = re.compile(r"\d{13}|\d+\.\d s")
# The state of a cluster also depends on who has won an election, and when.
STATES = re.compile(r"\d+|leader|follower")


def steps() -> list[tuple[str, str]]:
    """Return each command with its output.  A background job shares a shell with the next one."""
    found = []
    for block in CONSOLE.findall(PAGE.replace(" &\n$ ", " & ")):
        _, *parts = TYPED.split(block)
        found += zip(map(str.strip, parts[::2]), parts[1::2], strict=True)
    return [(command, output) for command, output in found if command != ACTIVATE]


def is_shown(shown: str, printed: str, varying: re.Pattern[str]) -> bool:
    shown, printed = (" ".join(varying.sub("#", each).split()) for each in (shown, printed))
    pattern = ".*".join(re.escape(part.strip()) for part in shown.split("..."))
    return re.fullmatch(pattern, printed) is not None


def in_terminal(command: str) -> str:
    """Return what a command leaves on a terminal, after it has erased its progress."""
    ours, theirs = pty.openpty()
    printed = b""
    with subprocess.Popen(
        ["bash", "-c", command], stdin=subprocess.DEVNULL, stdout=theirs, stderr=theirs
    ) as shell:
        os.close(theirs)
        # Linux reports the end of a terminal's output as an error.
        with suppress(OSError):
            while data := os.read(ours, 65536):
                printed += data
    os.close(ours)
    assert shell.returncode == 0, printed.decode()
    return printed.decode().rpartition("\x1b[K")[2]


def follow_the_tutorial() -> None:
    """Run all steps.  Runs in the namespace."""
    directory = os.environ[DIRECTORY_VARIABLE]
    os.chdir(directory)
    os.environ.clear()
    path = f"{sysconfig.get_path('scripts')}:{os.defpath}"
    os.environ.update(PATH=path, HOME=directory, PYTHONUNBUFFERED="1", NO_COLOR="1")
    with ExitStack() as running:
        for command, shown in steps():
            if command not in TARGETS:
                printed = in_terminal(command)
                varying = STATES if re.search("cluster (status|members)", command) else TIMES
                assert is_shown(shown, printed, varying), f"{command}\n{printed}"
                continue
            # `timeout` ends the nodes even if this process is killed.
            arguments = ["timeout", str(TIMEOUT_S), *TARGETS[command]]
            nodes = subprocess.Popen(arguments, stdout=subprocess.PIPE, text=True)
            running.callback(nodes.communicate)
            running.callback(nodes.terminate)
            assert nodes.stdout is not None
            last = shown.splitlines()[-1]
            assert any(is_shown(last, line, STATES) for line in nodes.stdout), command


@needs_own_network
@pytest.mark.timeout(TIMEOUT_S)
def test_tutorial_works_as_typed(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    shutil.copy(ROOT / "Procfile", tmp_path)
    shutil.copytree(ROOT / "deploy", tmp_path / "deploy")
    (program,) = re.findall(r"^```python\n(.*?)^```", PAGE, re.M | re.S)
    (tmp_path / "hello.py").write_text(program, "utf-8")
    assert steps()[-1][1] == "equal\n"
    monkeypatch.setenv(DIRECTORY_VARIABLE, str(tmp_path))
    run_in_own_network(follow_the_tutorial, tmp_path, TIMEOUT_S)
