"""Runs the `console` blocks of a guide in one shell, and compares their output with the page's.

A line that begins with "$ " is a command, and the lines below it are what a terminal shows.
"..." in them stands for any text.  `pytest --rewrite` replaces the output that differs.
"""

import contextlib
import os
import pty
import re
import shutil
import signal
import subprocess
import sys
from collections.abc import Mapping
from pathlib import Path

from tests.repo.pages import CONSOLE
from tests.support.paths import ROOT

EXAMPLES = ROOT / "examples"
GUIDES = ROOT / "docs" / "use"
STEP = re.compile(r"^\$ (?P<command>(?:.*\\\n)*.*)\n(?P<output>(?:(?!\$ |```).*\n)*)", re.M)
# What differs from run to run.
VARYING = re.compile(
    r"""
    \b1\d{12}\b | \d{4}-\d\d-\d\dT[\d:.]+  # times
    | \d+\.\d+s\ \(\d+:\d\d:\d\d\)        # pytest's durations of a minute or more
    | \d+\.\d+\ ?s\b                      # other durations
    | \d+\.\d\ KiB                        # sizes of Parquet files
    | ^id:\ +\d+ | (?<=lake/orders-)\d+   # ids of topics
    | (?<=\d:)[0-9a-f]{8}$                # history marks in ids of events
    """,
    re.M | re.X,
)
# Colours, and a line of progress that a later one has replaced.
INVISIBLE = re.compile(r"[^\n]*\r(?!\n)|\x1b\[[\d;]*[mK]")
SEPARATOR = "\x1e"


def environment(address: str) -> dict[str, str]:
    """Return the variables of a user whose programs find the nodes at `address`."""
    return {
        "PATH": f"{Path(sys.executable).parent}{os.pathsep}{os.environ['PATH']}",
        "HOME": str(Path.home()),
        "LANG": "C.UTF-8",
        "TERM": "dumb",
        "COLUMNS": "100",
        "PYTHONUNBUFFERED": "1",
        "OPENBLAS_NUM_THREADS": "1",
        # Only distlog's own tests need these plugins, and their imports take seconds.
        "PYTEST_ADDOPTS": "-p no:schemathesis -p no:hypothesispytest",
        "DISTLOG_SERVER": address,
    }


def steps_of(page: str) -> list[re.Match[str]]:
    return [step for block in CONSOLE.finditer(page) for step in STEP.finditer(page, *block.span())]


def is_shown(shown: str, printed: str) -> bool:
    parts = VARYING.sub("#", shown).split("...")
    pattern = ".*".join(map(re.escape, parts))
    return re.fullmatch(pattern, VARYING.sub("#", printed), re.S) is not None


def check_session(
    guide: Path,
    directory: Path,
    address: str,
    places: Mapping[str, str],
    rewrite: bool = False,
    only: str | None = None,
) -> None:
    """Run a guide's commands in `directory`, which gets a copy of examples/.

    `places` maps the addresses that the guide and the examples name to those of the test.
    `only` selects one command, which must need no earlier one.
    """

    def placed(text: str) -> str:
        for named, actual in places.items():
            text = text.replace(named, actual)
        return text

    copy = shutil.copytree(EXAMPLES, directory / "examples")
    for program in copy.glob("*.py"):
        program.write_text(placed(program.read_text("utf-8")), "utf-8")
    page = guide.read_text("utf-8")
    steps = [step for step in steps_of(page) if only in (None, step["command"])]
    assert steps
    script = "".join(f"{placed(step['command'])}\nprintf '{SEPARATOR}'\n" for step in steps)
    outputs = in_terminal(script, directory, environment(address)).split(SEPARATOR)[:-1]
    # From the end, so that a replacement moves no step that is still to come.
    different = {}
    for step, output in reversed(list(zip(steps, outputs, strict=True))):
        lines = INVISIBLE.sub("", output).splitlines()
        printed = "".join(f"{line.rstrip()}\n" for line in lines)
        if not is_shown(step["output"], printed):
            different[step["command"]] = printed
            page = page[: step.start("output")] + printed + page[step.end("output") :]
    if rewrite:
        guide.write_text(page, "utf-8")
    else:
        assert not different, f"these commands print other output: {different}"


def in_terminal(script: str, directory: Path, variables: Mapping[str, str]) -> str:
    """Return what a script prints on a terminal.  Fail at the first command that fails."""
    ours, theirs = pty.openpty()
    shell = subprocess.Popen(
        ["bash", "-eo", "pipefail", "-c", script],
        cwd=directory,
        env=variables,
        stdin=subprocess.DEVNULL,
        stdout=theirs,
        stderr=theirs,
        start_new_session=True,
    )
    os.close(theirs)
    printed = bytearray()
    try:
        # Linux reports the end of a terminal's output as an error.
        with contextlib.suppress(OSError):
            while data := os.read(ours, 65536):
                printed += data
    except BaseException:
        os.killpg(shell.pid, signal.SIGKILL)
        raise
    finally:
        os.close(ours)
        shell.wait()
    assert shell.returncode == 0, printed.decode()
    return printed.decode()
