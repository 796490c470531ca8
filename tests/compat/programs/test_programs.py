"""Users' programs end as they state.  With `--release COMMIT`, they run on that commit."""

import json
import os
import subprocess
import sys

import pytest

from tests.compat.programs.supervisor import PROGRAMS
from tests.support.paths import ROOT
from tests.support.released import source_of

pytestmark = pytest.mark.timeout(420)


@pytest.fixture(scope="module")
def outcomes(request, tmp_path_factory):
    """Run all selected programs side by side, in a process of their own."""
    directory = tmp_path_factory.mktemp("programs")
    items = [item for item in request.session.items if item.path == request.path]
    names = [item.callspec.params["name"] for item in items]
    commit = request.config.getoption("--release")
    source = ROOT if commit is None else source_of(commit, directory / "release")
    # A release has a package `tests` of its own, which must not hide this one.
    (directory / "distlog").symlink_to(source / "distlog")
    subprocess.run(
        [sys.executable, "-m", "tests.compat.programs.supervisor", directory, *names],
        cwd=directory,
        env={**os.environ, "PYTHONPATH": f"{directory}{os.pathsep}{ROOT}"},
        check=True,
    )
    return json.loads((directory / "outcomes.json").read_text())


@pytest.mark.parametrize("name", PROGRAMS)
def test_outcome(outcomes, name):
    assert outcomes[name] in PROGRAMS[name].outcomes
