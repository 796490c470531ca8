"""Creates or repairs make's virtual environment:  prepare_venv.py DIRECTORY

make runs this before each target, so it is quick if all is well.  After a change it touches
DIRECTORY/usable, and make installs the packages again.  It changes nothing outside DIRECTORY.
An old Python must be able to parse this file, to report that it is too old.
"""

import re
import shutil
import subprocess
import sys
from pathlib import Path

VERSION_MIN = (3, 14)
# After an installation, make lists the installed packages in one of these files.
STAMPS = ("setuptools", "installed", "installed-dev")
# The directories that belong to Python.  Others hold tools for the tests, and survive a rebuild.
PYTHON_DIRECTORIES = ("bin", "include", "lib", "lib64")
# A script names its Python in the first line, or in the second if the path is long or has blanks.
INTERPRETER = re.compile(r"""^(?:#!|'''exec' ["']?)(/.*)/python""", re.MULTILINE)


def prepare(venv: Path) -> None:
    usable = venv / "usable"
    if not (venv / "pyvenv.cfg").exists():
        create(venv, f"creating {venv}")
    elif not programs_start(venv):
        create(venv, f"rebuilding {venv}: its programs do not start, as after a move of the clone")
    if not any(venv.glob("lib/*/site-packages/pip/__main__.py")):
        forget_installations(venv)
        install_pip(venv)
    elif has_lost_packages(venv):
        print(f"repairing {venv}: it has lost packages")
        forget_installations(venv)
    if not usable.exists():
        usable.touch()


def programs_start(venv: Path) -> bool:
    """Tell whether the environment's Python starts, and whether its scripts use that Python."""
    programs = venv / "bin"
    for script in (programs / "pip", programs / "distlog"):
        found = script.exists() and INTERPRETER.search(script.read_text(errors="replace"))
        if found and Path(found[1]).resolve() != programs.resolve():
            return False
    return succeeds(str(programs / "python"), "-S", "-c", "")


def create(venv: Path, message: str) -> None:
    if sys.version_info < VERSION_MIN:
        sys.exit("distlog needs Python 3.14 or newer: make PYTHON=python3.x")
    print(message)
    if (venv / "pyvenv.cfg").exists():
        for name in PYTHON_DIRECTORIES:
            shutil.rmtree(venv / name, ignore_errors=True)
    if not succeeds(base_python(), "-m", "venv", "--without-pip", str(venv)):
        sys.exit(f"cannot create {venv}: check that you may write there, and {advice()}")


def install_pip(venv: Path) -> None:
    print(f"installing pip into {venv}")
    python = str(venv / "bin" / "python")
    if succeeds(python, "-m", "ensurepip", "--default-pip"):
        return
    # Debian has ensurepip only with python3-venv, but the system's pip may be there.
    if not succeeds(base_python(), "-m", "pip", "--python", python, "install", "pip"):
        sys.exit(f"cannot install pip into {venv}: {advice()}")


def has_lost_packages(venv: Path) -> bool:
    """Tell whether another tool, such as `uv sync`, has removed a package that make installed."""
    present = {package_of(path.name) for path in venv.glob("lib/*/site-packages/*.dist-info")}
    stamps = [venv / name for name in STAMPS if (venv / name).exists()]
    listed = [name for stamp in stamps for name in stamp.read_text().split()]
    return not present.issuperset(map(package_of, listed))


def package_of(dist_info: str) -> str:
    return dist_info.partition("-")[0].lower()


def forget_installations(venv: Path) -> None:
    for name in ("usable", *STAMPS):
        if (venv / name).exists():
            (venv / name).unlink()


def base_python() -> str:
    """Return this Python's own program, because make may have found a link in the environment."""
    return str(Path(getattr(sys, "_base_executable", sys.executable)).resolve())


def advice() -> str:
    package = f"python3.{sys.version_info.minor}-venv"
    return f"install the package {package} (Debian, Ubuntu) or python3-pip, and run make again"


def succeeds(*command: str) -> bool:
    try:
        return subprocess.call(command, stdout=subprocess.DEVNULL, stderr=subprocess.DEVNULL) == 0
    except OSError:
        return False


if __name__ == "__main__":
    prepare(Path(sys.argv[1]))
