"""make repairs its virtual environment, and pytest selects the quick tests."""

import os
import re
import shutil
import subprocess
import sys

import pytest

from tests.support.paths import ROOT

NOTHING = "def test_nothing(): pass"


def prepare(clone, **variables):
    command = ["make", "--silent", f"PYTHON={sys.executable}", "VENV=.venv", ".venv/usable"]
    return subprocess.run(
        command, cwd=clone, env=os.environ | variables, capture_output=True, text=True
    )


@pytest.mark.full
def test_make_repairs_each_mishap(tmp_path):
    clone = tmp_path / "clone"
    shutil.copytree(ROOT / "deploy", clone / "deploy")
    shutil.copy(ROOT / "Makefile", clone)
    (clone / "data").write_text("records")

    hiding = "import sys; sys.modules.update(ensurepip=None, pip=None)"
    (tmp_path / "sitecustomize.py").write_text(hiding)
    assert "install the package python3." in prepare(clone, PYTHONPATH=str(tmp_path)).stderr
    assert prepare(clone).stdout == "installing pip into .venv\n"

    usable = clone / ".venv" / "usable"
    prepared_ns = usable.stat().st_mtime_ns
    assert prepare(clone).stdout == ""
    assert usable.stat().st_mtime_ns == prepared_ns

    (clone / ".venv" / "installed").write_text("honcho-2.0.0.dist-info\n")
    assert "has lost packages" in prepare(clone).stdout
    assert usable.stat().st_mtime_ns > prepared_ns

    moved = clone.rename(tmp_path / "moved clone")
    assert prepare(moved).stdout.startswith("rebuilding .venv")
    assert prepare(moved).stdout == ""
    subprocess.run([moved / ".venv" / "bin" / "pip", "--version"], check=True)
    assert (moved / "data").read_text() == "records"


@pytest.fixture
def run_pytest(tmp_path):
    """Run pytest in a project with our set-up, after writing the given files of tests."""
    (tmp_path / "tests").mkdir()
    shutil.copy(ROOT / "pyproject.toml", tmp_path)
    shutil.copy(ROOT / "tests" / "conftest.py", tmp_path / "tests")
    (tmp_path / "tests" / "support").symlink_to(ROOT / "tests" / "support")
    variables = without_pytest_variables()

    def run(files, *arguments):
        for name, text in files.items():
            path = tmp_path / "tests" / name
            path.parent.mkdir(parents=True, exist_ok=True)
            path.write_text(text)
        command = [sys.executable, "-m", "pytest", *arguments]
        return subprocess.run(command, cwd=tmp_path, env=variables, capture_output=True, text=True)

    return run


@pytest.mark.full
def test_only_a_bare_pytest_selects_the_quick_tests(run_pytest):
    files = dict.fromkeys(["unit/state/test_quick.py", "unit/cli/test_other.py"], NOTHING)
    bare = run_pytest(files)
    assert bare.returncode == 0
    assert " 1 passed" in bare.stdout
    assert "make test-ci" in bare.stdout
    assert " 2 passed" in run_pytest({}, "tests").stdout


def test_quick_run_imports_only_files_with_quick_tests(run_pytest):
    files = {
        "replication/test_quick.py": NOTHING,
        "test_long.py": "raise SystemError",
        "unit/cli/conftest.py": "raise SystemError",
        "unit/cli/test_other.py": "raise SystemError",
        "unit/state/test_slow.py": "pytestmark = pytest.mark.slow\nraise SystemError",
        "unit/state/test_full.py": f"import pytest\n@pytest.mark.full\n{NOTHING}",
    }
    done = run_pytest(files, "-m", "quick", "--durations=1")
    assert done.returncode == 0
    assert " 1 passed, 1 deselected" in done.stdout
    assert re.search(r"^ +\d+\.\ds tests/replication$", done.stdout, re.MULTILINE)


def test_quick_test_that_make_test_would_miss_fails_the_rest(run_pytest):
    files = {"test_hidden.py": f"import pytest\n@pytest.mark.quick\n{NOTHING}"}
    done = run_pytest(files, "-m", "not quick")
    assert done.returncode == pytest.ExitCode.USAGE_ERROR
    assert "remove the marker `quick` from tests/test_hidden.py::test_nothing" in done.stderr


def test_ci_leaves_most_sampled_cases_to_the_full_run(run_pytest):
    marks = "@pytest.mark.sampled\n@pytest.mark.parametrize('case', range(5))"
    files = {"test_long.py": f"import pytest\n{marks}\ndef test_long(case): pass"}
    assert "2 passed, 3 deselected" in run_pytest(files, "-m", "not full").stdout


def test_ci_ends_with_the_names_of_failed_tests(run_pytest, tmp_path):
    files = {
        "test_bad.py": "def test_wrong(): assert 1 == 2\ndef test_broken(missing): pass",
        "test_good.py": NOTHING,
    }
    names = "failed tests:\ntests/test_bad.py::test_broken\ntests/test_bad.py::test_wrong\n"
    assert run_pytest(files, "tests").stdout.endswith(names)

    (tmp_path / ".ci").mkdir()
    shutil.copy(ROOT / ".ci" / "run", tmp_path / ".ci")
    (tmp_path / ".ci" / "install").write_text("NEWEST_PYTHON=python")
    failing = f"test-ci:\n\t{sys.executable} -m pytest --numprocesses 1 tests\n"
    (tmp_path / "Makefile").write_text(f"{failing}.DEFAULT:\n\t@true\n")
    done = subprocess.run(
        [tmp_path / ".ci" / "run"], env=without_pytest_variables(), capture_output=True, text=True
    )
    assert done.returncode != 0
    assert done.stdout.endswith(f" s  in all\nfailed step: make test-ci WITHOUT=quick\n{names}")


def without_pytest_variables():
    return {name: value for name, value in os.environ.items() if "PYTEST" not in name}
