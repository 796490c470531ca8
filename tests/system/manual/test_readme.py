"""The README's examples work as typed, in order, in an empty environment.

The `pip` commands run first, because they need the package index.  Everything else runs in a
network namespace, where the default ports are free.
"""

import os
import re
import shlex
import subprocess
import sys
import venv
from collections.abc import Mapping, Sequence
from pathlib import Path

import pytest

from tests.support.kafka_clients import KCAT, NO_KCAT
from tests.support.own_network import needs_own_network, run_in_own_network
from tests.support.paths import ROOT

# Only a hang reaches this limit.  A new machine has to download all dependencies.
TIMEOUT_S = 600

pytestmark = [
    pytest.mark.timeout(TIMEOUT_S),
    pytest.mark.skipif(KCAT is None, reason=NO_KCAT),
    needs_own_network,
]

README = (ROOT / "README.md").read_text("utf-8")
BLOCKS = re.findall(r"^```(\w*)\n(.*?)^```", README, re.M | re.S)
# The build must tell the package from the other directories, so the repository has them too.
SOURCES = ("pyproject.toml", "README.md", "LICENSE", "distlog", "benchmarks", "deploy", "proto")
# Names the test's directory for the process in the namespace.
DIRECTORY_VARIABLE = "README_TEST_DIRECTORY"
# What each step after `distlog serve` prints on standard output.  The README shows the last one.
OUTPUTS = (
    r".*words.*",
    r"",
    r"two\nthree\n",
    r"one\ntwo\nthree\n",
    re.escape(BLOCKS[-1][1]),
)


def steps() -> list[str]:
    """Return the README's code blocks as shell commands.  `test_up.py` and CI cover `make`."""
    commands = []
    for language, code in BLOCKS:
        if language == "python":
            commands.append(shlex.join(["python", "-c", code]))
        elif not language:
            commands.extend(line for line in code.splitlines() if not line.startswith("make "))
    return commands


def output_of(command: Sequence[str], directory: Path, variables: Mapping[str, str]) -> str:
    done = subprocess.run(
        command,
        cwd=directory,
        env=variables,
        stdin=subprocess.DEVNULL,
        capture_output=True,
        text=True,
        check=False,
    )
    assert done.returncode == 0, f"{shlex.join(command)}\n{done.stdout}{done.stderr}"
    return done.stdout


def git(directory: Path, *arguments: str) -> None:
    """Run git without the user's configuration."""
    identity = ("-c", "user.name=Reader", "-c", "user.email=reader@example.org")
    output_of(["git", *identity, *arguments], directory, {"PATH": os.environ["PATH"]})


@pytest.fixture
def url(tmp_path: Path) -> str:
    """Return the URL of a repository that has the working copy, with its uncommitted changes."""
    repository = tmp_path / "distlog.git"
    git(tmp_path, "init", "--bare", str(repository))
    places = (f"--git-dir={repository}", f"--work-tree={ROOT}")
    git(ROOT, *places, "add", *SOURCES)
    git(ROOT, *places, "commit", "--message", "The working copy")
    return repository.as_uri()


def install(commands: Sequence[str], directory: Path) -> None:
    """Run `pip` commands for a new, empty environment."""
    venv.create(directory / "environment", symlinks=True)
    # With the locked versions, no new release of a dependency changes the result.
    lock = (ROOT / "requirements.lock").read_text("utf-8")
    versions = directory / "versions.txt"
    versions.write_text("\n".join(re.findall(r"^(\w.*==.*) \\$", lock, re.M)), "utf-8")
    variables = os.environ | {"PIP_CONSTRAINT": versions.as_uri()}
    variables.pop("PYTHONPATH", None)
    # Some distributions lack ensurepip, so the environment has no pip of its own.
    pip = (sys.executable, "-m", "pip", "--python", str(directory / "environment/bin/python"))
    for command in commands:
        arguments = shlex.split(command, comments=True)[1:]
        # Compiling all modules would take most of the test's time.
        output_of([*pip, *arguments, "--no-compile"], directory / "reader", variables)


def follow_the_readme() -> None:
    """Start the node, and run all later steps.  Runs in the namespace."""
    directory = Path(os.environ[DIRECTORY_VARIABLE])
    assert KCAT is not None
    path = f"{directory / 'environment/bin'}:{Path(KCAT).parent}:{os.defpath}"
    variables = {"PATH": path, "HOME": str(directory)}
    serve, *commands = (each for each in steps() if not each.startswith("pip "))
    with subprocess.Popen(
        # `timeout` ends the node even if this process is killed.
        ["timeout", str(TIMEOUT_S), *shlex.split(serve, comments=True)],
        cwd=directory / "reader",
        env=variables,
        stdout=subprocess.PIPE,
        text=True,
    ) as node:
        try:
            wait_until_ready(node)
            for command, expected in zip(commands, OUTPUTS, strict=True):
                output = output_of(["sh", "-ec", command], directory / "reader", variables)
                assert re.fullmatch(expected, output, re.S), f"{command}\n{output}"
        finally:
            node.terminate()
            print(node.communicate()[0])


def wait_until_ready(node: subprocess.Popen[str]) -> None:
    assert node.stdout is not None
    for line in node.stdout:
        print(line, end="")
        if "is ready for clients" in line:
            assert "http://127.0.0.1:8405" in line
            return
    raise AssertionError("the node has ended before it was ready")


@pytest.mark.parametrize("source", ["clone", pytest.param("url", marks=pytest.mark.full)])
def test_examples_work_as_typed(
    source: str, url: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    (command,) = (each for each in steps() if each.startswith("pip "))
    from_clone, from_url = command.split("# or: ")
    if source == "clone":
        git(tmp_path, "clone", url, "reader")
        install([from_clone], tmp_path)
    else:
        (tmp_path / "reader").mkdir()
        install([from_url.replace("URL", url)], tmp_path)
    monkeypatch.setenv(DIRECTORY_VARIABLE, str(tmp_path))
    run_in_own_network(follow_the_readme, tmp_path, TIMEOUT_S)
