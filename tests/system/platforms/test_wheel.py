"""The wheel, installed elsewhere, runs."""

import shutil
import subprocess
import sys
import sysconfig
import venv
import zipfile
from dataclasses import dataclass
from pathlib import Path

import pytest

from tests.support.paths import ROOT


@dataclass(frozen=True, slots=True)
class Installation:
    """A wheel, the environment that it is installed in, and a directory outside the source tree."""

    wheel: Path
    environment: Path
    elsewhere: Path

    def run(self, command: str, *arguments: str) -> subprocess.CompletedProcess[str]:
        """Run a program of the environment outside the source tree."""
        return subprocess.run(
            [str(self.environment / "bin" / command), *arguments],
            cwd=self.elsewhere,
            env={"PATH": "/usr/bin:/bin"},
            capture_output=True,
            text=True,
            check=False,
        )


@pytest.fixture(scope="module")
def installation(tmp_path_factory: pytest.TempPathFactory) -> Installation:
    """Build the wheel from a copy of the source, and install it with only its dependencies."""
    directory = tmp_path_factory.mktemp("wheel")
    source = directory / "source"
    # Build from a copy: a build leaves files beside the source, and would pick up those of an
    # earlier build.
    shutil.copytree(
        ROOT / "distlog", source / "distlog", ignore=shutil.ignore_patterns("__pycache__")
    )
    for name in ("pyproject.toml", "README.md", "LICENSE"):
        shutil.copy(ROOT / name, source)
    pip("wheel", "--no-deps", "--no-build-isolation", "--wheel-dir", str(directory), str(source))
    (wheel,) = directory.glob("*.whl")

    environment = directory / "environment"
    venv.create(environment, with_pip=False)
    pip(
        "--python",
        str(environment / "bin" / "python"),
        "install",
        "--no-deps",
        "--no-index",
        str(wheel),
    )
    paths = sysconfig.get_paths(
        "venv", vars={"base": str(environment), "platbase": str(environment)}
    )
    # The dependencies come from the running environment.
    # Its .pth files are not followed, so an editable install there stays hidden.
    own = {sysconfig.get_path("purelib"), sysconfig.get_path("platlib")}
    Path(paths["purelib"], "dependencies.pth").write_text(
        "".join(f"{path}\n" for path in sorted(own)), "utf-8"
    )

    elsewhere = directory / "elsewhere"
    elsewhere.mkdir()
    return Installation(wheel, environment, elsewhere)


def pip(*arguments: str) -> None:
    done = subprocess.run(
        [sys.executable, "-m", "pip", "--quiet", "--disable-pip-version-check", *arguments],
        capture_output=True,
        text=True,
        check=False,
    )
    assert done.returncode == 0, done.stdout + done.stderr


def test_wheel_has_generated_code_types_and_proto(
    installation: Installation,
) -> None:
    with zipfile.ZipFile(installation.wheel) as archive:
        names = set(archive.namelist())
        proto = archive.read("distlog/api/log/v1/log.proto")
    assert {
        "distlog/py.typed",
        "distlog/api/log/v1/log_pb2.py",
        "distlog/api/log/v1/log_pb2.pyi",
        "distlog/api/log/v1/service-config.json",
        "distlog/api/log/v1/service-config-idempotent.json",
    } <= names
    assert proto == (ROOT / "proto/log/v1/log.proto").read_bytes()


def test_wheel_has_exactly_the_modules(installation: Installation) -> None:
    with zipfile.ZipFile(installation.wheel) as archive:
        packed = {name for name in archive.namelist() if name.endswith(".py")}
    assert packed == {path.relative_to(ROOT).as_posix() for path in ROOT.glob("distlog/**/*.py")}


def test_installed_generated_code_imports(installation: Installation) -> None:
    program = "import distlog.api.log.v1.log_pb2 as module; print(module.__file__)"
    done = installation.run("python", "-c", program)
    assert done.returncode == 0, done.stderr
    assert str(installation.environment) in done.stdout


def test_every_installed_module_imports(installation: Installation) -> None:
    # The scheduler for Django needs a project.  tests/applications imports it.
    program = (
        "import importlib, pkgutil, distlog\n"
        "for module in pkgutil.walk_packages(distlog.__path__, 'distlog.'):\n"
        "    if not module.name.endswith(('__main__', 'django_scheduler')): "
        "print(importlib.import_module(module.name).__file__)"
    )
    done = installation.run("python", "-c", program)
    assert done.returncode == 0, done.stderr
    files = done.stdout.splitlines()
    assert files
    assert [name for name in files if not name.startswith(str(installation.environment))] == []


def test_installed_command_runs(installation: Installation) -> None:
    done = installation.run("distlog", "--help")
    assert done.returncode == 0, done.stderr
    assert "produce" in done.stdout
    assert done.stderr == ""


def test_installed_package_finds_proto_file(installation: Installation) -> None:
    program = (
        "from importlib.resources import files; "
        "print(files('distlog.api.log.v1').joinpath('log.proto').read_text())"
    )
    done = installation.run("python", "-c", program)
    assert done.returncode == 0, done.stderr
    assert "service Log {" in done.stdout


def test_plugin_loads_without_rewriting_package(
    installation: Installation,
) -> None:
    test = (
        "from distlog import SyncClient, client\n"
        "def test_a_project(distlog):\n"
        "    assert type(client.__loader__).__name__ == 'SourceFileLoader'\n"
        "    with SyncClient(distlog.address) as log: log.produce(distlog.topic, b'x')\n"
    )
    (installation.elsewhere / "test_project.py").write_text(test, "utf-8")
    done = installation.run("python", "-m", "pytest", "test_project.py")
    assert done.returncode == 0, done.stdout + done.stderr
