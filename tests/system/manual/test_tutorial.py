"""The tutorial works as typed, and prints what the page shows.

It runs in a network namespace, where the ports of the Procfile are free.
"""

from __future__ import annotations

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
# Only a hang reaches this limit.
TIMEOUT_S = 240
# Names the test's directory for the process in the namespace.
DIRECTORY_VARIABLE = "TUTORIAL_TEST_DIRECTORY"
# The test's environment is installed already, so these run only the targets' own commands.
TARGETS = {"make up": ["honcho", "start"], "make n1": ["honcho", "start", "n1"]}
# A job in the background shares its shell with the next command.
STEPS = steps_of(PAGE.replace("$ . .venv/bin/activate\n", "").replace(" &\n$ ", " & "))
# The state of a cluster also depends on who has won an election, and when.
STATES = re.compile(r"\d+|leader|follower")


def is_shown(shown: str, printed: str, varying: re.Pattern[str]) -> bool:
    shown, printed = (" ".join(varying.sub("#", each).split()) for each in (shown, printed))
    pattern = ".*".join(re.escape(part.strip()) for part in shown.split("..."))
    return re.fullmatch(pattern, printed) is not None


def follow_the_tutorial() -> None:
    """Run all steps.  Runs in the namespace."""
    directory = Path(os.environ[DIRECTORY_VARIABLE])
    variables = environment("")
    # A reader gives no address.
    del variables["DISTLOG_SERVER"]
    with ExitStack() as running:
        for step in STEPS:
            command, shown = step["command"], step["output"]
            if command not in TARGETS:
                printed = INVISIBLE.sub("", in_terminal(command, directory, variables))
                varying = STATES if re.search("cluster (status|members)", command) else VARYING
                assert is_shown(shown, printed, varying), f"{command}\n{printed}"
                continue
            # `timeout` ends the nodes even if this process is killed.
            arguments = ["timeout", str(TIMEOUT_S), *TARGETS[command]]
            nodes = subprocess.Popen(
                arguments, cwd=directory, env=variables, stdout=subprocess.PIPE, text=True
            )
            running.callback(nodes.communicate)
            running.callback(nodes.terminate)
            assert nodes.stdout is not None
            last = shown.splitlines()[-1]
            assert any(is_shown(last, line, STATES) for line in nodes.stdout), command
        follow_the_first_screen(directory, variables)


def follow_the_first_screen(directory: Path, variables: Mapping[str, str]) -> None:
    """Run the commands that the README shows for the nodes of `make up`."""
    readme = (ROOT / "README.md").read_text("utf-8")
    produce, consume = re.findall(r"^\.venv/bin/(distlog [^#]+)", readme, re.M)
    shutil.copy(ROOT / "LICENSE", directory)
    in_terminal(produce, directory, variables)
    printed = INVISIBLE.sub("", in_terminal(consume, directory, variables))
    assert printed.split() == (ROOT / "LICENSE").read_text("utf-8").split()


@needs_own_network
@pytest.mark.timeout(TIMEOUT_S)
def test_tutorial_works_as_typed(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    shutil.copy(ROOT / "Procfile", tmp_path)
    shutil.copytree(ROOT / "deploy", tmp_path / "deploy")
    (program,) = re.findall(r"^```python\n(.*?)^```", PAGE, re.M | re.S)
    (tmp_path / "hello.py").write_text(program, "utf-8")
    assert STEPS[-1]["output"] == "equal\n"
    monkeypatch.setenv(DIRECTORY_VARIABLE, str(tmp_path))
    run_in_own_network(follow_the_tutorial, tmp_path, TIMEOUT_S)
