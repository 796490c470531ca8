"""The tutorial works as typed, and prints what it shows.

It runs in a network namespace, where the ports of the Procfile are free.
"""

import os
import re
import shutil
import subprocess
from collections.abc import Mapping
from contextlib import ExitStack
from pathlib import Path

import pytest

from tests.support.own_network import needs_own_network, run_in_own_network
from tests.support.paths import ROOT
from tests.support.sessions import INVISIBLE, VARYING, environment, in_terminal, steps_of

PAGE = (ROOT / "docs" / "tutorial.md").read_text("utf-8")
# The steps up to the failover, after which the nodes still run.
FIRST_PART = PAGE[: PAGE.index("## Stop and start nodes")]
# Only a hang reaches this limit.
TIMEOUT_S = 240
# Names the test's directory for the process in the namespace.
DIRECTORY_VARIABLE = "TUTORIAL_TEST_DIRECTORY"
# The file in that directory with the part of the page to follow.
PART_NAME = "part.md"
# The test's environment is installed already.
MAKE = "make --old-file=.venv/installed"
# These commands run nodes until they are stopped.
STARTS_NODES = re.compile(r"make (up|n\d)")
# The state of a cluster also depends on who has won an election, and when.
STATES = re.compile(r"\d+|leader|follower")


def steps_in(page: str) -> list[re.Match[str]]:
    # A job in the background shares its shell with the next command.
    return steps_of(page.replace("$ . .venv/bin/activate\n", "").replace(" &\n$ ", " & "))


def is_shown(shown: str, printed: str, varying: re.Pattern[str]) -> bool:
    shown, printed = (" ".join(varying.sub("#", each).split()) for each in (shown, printed))
    pattern = ".*".join(re.escape(part.strip()) for part in shown.split("..."))
    return re.fullmatch(pattern, printed) is not None


def follow_the_page() -> None:
    """Run all steps.  Runs in the namespace."""
    directory = Path(os.environ[DIRECTORY_VARIABLE])
    variables = environment("")
    # A reader gives no address.
    del variables["DISTLOG_SERVER"]
    page = (directory / PART_NAME).read_text("utf-8")
    with ExitStack() as running:
        for step in steps_in(page):
            command = re.sub("^make", MAKE, step["command"])
            shown = step["output"].replace(".venv/bin/", "")
            if not STARTS_NODES.fullmatch(step["command"]):
                printed = INVISIBLE.sub("", in_terminal(command, directory, variables))
                # A slow machine makes a command say what it waits for.
                printed = re.sub(r"distlog: waiting .*\n", "", printed)
                varying = STATES if re.search("cluster (status|members|wait)", command) else VARYING
                assert is_shown(shown, printed, varying), f"{command}\n{printed}"
                continue
            # `timeout` ends the nodes even if this process is killed.
            arguments = ["timeout", str(TIMEOUT_S), *command.split()]
            nodes = subprocess.Popen(
                arguments, cwd=directory, env=variables, stdout=subprocess.PIPE, text=True
            )
            running.callback(nodes.communicate)
            running.callback(nodes.terminate)
            assert nodes.stdout is not None
            last = shown.splitlines()[-1]
            assert any(is_shown(last, line, STATES) for line in nodes.stdout), command
        if page == FIRST_PART:
            follow_the_first_screen(directory, variables)


def follow_the_first_screen(directory: Path, variables: Mapping[str, str]) -> None:
    """Run the commands that the README shows for the nodes of `make up`."""
    readme = (ROOT / "README.md").read_text("utf-8")
    produce, consume = re.findall(r"^\.venv/bin/(distlog [^#]+)", readme, re.M)
    shutil.copy(ROOT / "LICENSE", directory)
    in_terminal(produce, directory, variables)
    printed = INVISIBLE.sub("", in_terminal(consume, directory, variables))
    assert printed.split() == (ROOT / "LICENSE").read_text("utf-8").split()


def follow(page: str, directory: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    for name in ("Makefile", "Procfile"):
        shutil.copy(ROOT / name, directory)
    shutil.copytree(ROOT / "deploy", directory / "deploy")
    (program,) = re.findall(r"^```python\n(.*?)^```", page, re.M | re.S)
    (directory / "hello.py").write_text(program, "utf-8")
    (directory / PART_NAME).write_text(page, "utf-8")
    monkeypatch.setenv(DIRECTORY_VARIABLE, str(directory))
    # Otherwise a make that runs the tests has this one print its directory.
    monkeypatch.delenv("MAKELEVEL", raising=False)
    monkeypatch.delenv("MAKEFLAGS", raising=False)
    run_in_own_network(follow_the_page, directory, TIMEOUT_S)


@needs_own_network
@pytest.mark.timeout(TIMEOUT_S)
def test_first_part_works_as_typed(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    assert steps_in(FIRST_PART)[-1]["output"] == "equal\n"
    follow(FIRST_PART, tmp_path, monkeypatch)


@pytest.mark.full
@needs_own_network
@pytest.mark.timeout(TIMEOUT_S)
def test_whole_page_works_as_typed(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    follow(PAGE, tmp_path, monkeypatch)
