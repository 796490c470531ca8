"""make repairs its virtual environment, and a bare `pytest` runs the quick tests."""

import os
import shutil
import subprocess
import sys

from tests.support.paths import ROOT


def prepare(clone, **variables):
    command = ["make", "--silent", f"PYTHON={sys.executable}", "VENV=.venv", ".venv/usable"]
    return subprocess.run(
        command, cwd=clone, env=os.environ | variables, capture_output=True, text=True
    )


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


def test_only_a_bare_pytest_selects_the_quick_tests(tmp_path):
    (tmp_path / "tests" / "unit").mkdir(parents=True)
    shutil.copy(ROOT / "pyproject.toml", tmp_path)
    shutil.copy(ROOT / "tests" / "conftest.py", tmp_path / "tests")
    (tmp_path / "tests" / "support").symlink_to(ROOT / "tests" / "support")
    for name in ("unit/test_quick.py", "test_long.py"):
        (tmp_path / "tests" / name).write_text("def test_nothing(): pass")
    variables = {name: value for name, value in os.environ.items() if "PYTEST" not in name}

    def run(*arguments):
        command = [sys.executable, "-m", "pytest", *arguments]
        return subprocess.check_output(command, cwd=tmp_path, env=variables, text=True)

    printed = run()
    assert " 1 passed" in printed
    assert "make test-rest" in printed
    assert " 2 passed" in run("tests")
