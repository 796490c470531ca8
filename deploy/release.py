"""Build the release files in dist/, and try the wheel.

The wheel is installed into an empty environment, and runs the README's first commands.  The files:

    distlog-VERSION-py3-none-any.whl     the wheel
    distlog-VERSION.tar.gz               the source
    distlog-VERSION-image.tar.gz         the context of the image:
                                         docker build --file deploy/docker/Dockerfile - < FILE

Everything comes from the last commit, so uncommitted changes stay out.  Run it with `make release`.
"""

import os
import re
import shutil
import socket
import subprocess
import sys
import tarfile
import tempfile
import time
import venv
from pathlib import Path

ROOT = Path(__file__).parents[1]
DIST = ROOT / "dist"
IMAGE_PARTS = ("pyproject.toml", "README.md", "LICENSE", "distlog", "deploy/docker")
PIP = (sys.executable, "-m", "pip", "--quiet", "--disable-pip-version-check")
READY_TIMEOUT_S = 30.0
QUIET = subprocess.DEVNULL


def run(*command: str, **options: object) -> None:
    subprocess.run(command, check=True, **options)  # type: ignore[call-overload]


def build(source: Path) -> Path:
    """Fill dist/ from a copy of the source; return the wheel."""
    shutil.rmtree(DIST, ignore_errors=True)
    DIST.mkdir()
    program = "import sys; from setuptools import build_meta; build_meta.build_sdist(sys.argv[1])"
    run(sys.executable, "-c", program, str(DIST), cwd=source, stdout=subprocess.DEVNULL)
    (archive,) = DIST.glob("*.tar.gz")
    with tarfile.open(archive.with_name(archive.name.replace(".tar", "-image.tar")), "w:gz") as tar:
        for part in IMAGE_PARTS:
            tar.add(source / part, part)
    run(*PIP, "wheel", "--no-deps", "--no-build-isolation", "--wheel-dir", str(DIST), str(source))
    (wheel,) = DIST.glob("*.whl")
    return wheel


def free_port() -> int:
    with socket.create_server(("127.0.0.1", 0)) as listening:
        return int(listening.getsockname()[1])


def first_steps(readme: str) -> tuple[list[str], str]:
    """Return the README's client commands, and its program."""
    blocks = re.findall(r"^```(\w*)\n(.*?)^```", readme, re.M | re.S)
    shell = "".join(code for language, code in blocks if not language)
    program = next(code for language, code in blocks if language == "python")
    return re.findall(r"^(?:.* \| )?distlog (?!serve).*$", shell, re.M), program


def try_it(wheel: Path, directory: Path) -> None:
    """Install the wheel into an empty environment, and run the README's first commands."""
    environment = directory / "environment"
    venv.create(environment)
    install = ("install", "--only-binary", ":all:", "--no-binary", "pysyncobj", str(wheel))
    run(*PIP, "--python", str(environment / "bin" / "python"), *install)
    shutil.copy(ROOT / "README.md", directory)
    address = f"127.0.0.1:{free_port()}"
    variables = {
        "PATH": f"{environment / 'bin'}:/usr/bin:/bin",
        "DISTLOG_SERVER": address,
    }
    ports = {
        "DISTLOG_LISTEN": address,
        "DISTLOG_PEER_LISTEN": f"127.0.0.1:{free_port()}",
        "DISTLOG_KAFKA_LISTEN": f"127.0.0.1:{free_port()}",
        "DISTLOG_HTTP_LISTEN": "none",
        "DISTLOG_CONSOLE_LISTEN": "none",
    }
    lines, program = first_steps((directory / "README.md").read_text("utf-8"))
    with subprocess.Popen(
        ["distlog", "serve"], cwd=directory, env=variables | ports, stdout=QUIET, stderr=QUIET
    ) as node:
        try:
            end_s = time.monotonic() + READY_TIMEOUT_S
            while subprocess.call(
                ["distlog", "cluster", "status"], env=variables, stdout=QUIET, stderr=QUIET
            ):
                if time.monotonic() > end_s or node.poll() is not None:
                    sys.exit(
                        "the node does not start: run `distlog serve` with the wheel to see why"
                    )
            for line in lines:
                print(f"$ {line}", flush=True)
                run("sh", "-ec", line, cwd=directory, env=variables)
            print("and the program of the README:", flush=True)
            run(str(environment / "bin" / "python"), "-c", program, cwd=directory, env=variables)
        finally:
            node.terminate()


def main() -> None:
    with tempfile.TemporaryDirectory() as name:
        directory = Path(name)
        source = Path(name) / "source"
        source.mkdir()
        archive = subprocess.run(
            ["git", "archive", "HEAD"], cwd=ROOT, check=True, capture_output=True
        )
        run("tar", "-x", cwd=source, input=archive.stdout)
        wheel = build(source)
        try_it(wheel, directory)
    for path in sorted(DIST.iterdir()):
        print(f"{path.relative_to(ROOT)}  {os.path.getsize(path) >> 10} KiB")


if __name__ == "__main__":
    main()
