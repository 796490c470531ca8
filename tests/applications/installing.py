"""Installs each application from its registry into .venv/applications."""

import subprocess
import sys
import tarfile
import venv
import zipfile
import zlib
from pathlib import Path

from tests.support.paths import ROOT

PROGRAMS = Path(__file__).parent / "programs"
INSTALLED = ROOT / ".venv" / "applications"
INSTALL_TIMEOUT_S = 900

# docs/reference/kafka.md lists these versions.
PYTHON_PACKAGES = {
    "quix": ["quixstreams==3.28.1"],
    # Faust cannot import aiokafka 0.15.
    "faust": ["faust-streaming==0.15.3", "aiokafka==0.14.0"],
}
# Without Django and Celery, which the tests have.
DJANGO_CELERY_BEAT = [
    "django-celery-beat==2.9.0",
    "django-timezone-field==7.2.2",
    "python-crontab==3.4.0",
    "cron-descriptor==2.3.30",
]
PSYCOPG = ["psycopg==3.3.11", "psycopg-binary==3.3.11"]
MAVEN_ARTIFACTS = {
    "streams": ["org.apache.kafka:kafka-streams:4.4.0"],
    "connect": [
        "org.apache.kafka:connect-runtime:4.3.1",
        "org.apache.kafka:connect-file:4.3.1",
        "org.apache.kafka:connect-mirror:4.3.1",
    ],
    "debezium": ["io.debezium:debezium-connector-postgres:3.7.1.Final"],
    "flink": [
        "org.apache.flink:flink-clients:2.2.1",
        "org.apache.flink:flink-streaming-java:2.2.1",
        "org.apache.flink:flink-connector-base:2.2.1",
        "org.apache.flink:flink-connector-kafka:5.0.0-2.2",
    ],
}
# The server with all its libraries.
APICURIO = "io.apicurio:apicurio-registry-app:2.3.1.Final:tar.gz:all"
LOGGER = "org.slf4j:slf4j-simple:1.7.36"
POM = """<project><modelVersion>4.0.0</modelVersion>
<groupId>distlog</groupId><artifactId>application</artifactId><version>0</version>
<dependencies>{}</dependencies></project>"""
DEPENDENCY = (
    "<dependency><groupId>{}</groupId><artifactId>{}</artifactId><version>{}</version></dependency>"
)
# A short run on few cores is faster without the optimizing compiler and parallel collection.
JVM_OPTIONS = ("-XX:TieredStopAtLevel=1", "-XX:+UseSerialGC", "-Xmx1g")


def python(name: str) -> list[str]:
    """Return the command of programs/NAME_words.py, in an environment of its own."""
    directory = _directory(name, PYTHON_PACKAGES[name])
    interpreter = str(directory / "bin" / "python")
    if not (directory / "installed").exists():
        venv.create(directory, symlinks=True)
        pip = (sys.executable, "-m", "pip", "--python", interpreter, "install", "--quiet")
        _run(directory, *pip, *PYTHON_PACKAGES[name])
        (directory / "installed").touch()
    return [interpreter, str(PROGRAMS / f"{name}_words.py")]


def beside_distlog(name: str, packages: list[str]) -> Path:
    """Return a directory for PYTHONPATH that has these packages, and none of their dependencies."""
    directory = _directory(name, packages)
    if not (directory / "installed").exists():
        pip = (sys.executable, "-m", "pip", "install", "--quiet", "--no-deps", "--target", ".")
        _run(directory, *pip, *packages)
        (directory / "installed").touch()
    return directory


def java(main_class: str, *names: str) -> list[str]:
    """Return the command of a class: one of the applications' own, or one in programs/."""
    directories = [_jars(name) for name in names]
    class_path = ":".join(f"{directory}/*" for directory in directories)
    if (source := PROGRAMS / f"{main_class}.java").exists():
        _compile(source, class_path, directories[0])
    return ["java", *JVM_OPTIONS, "-cp", class_path, main_class]


def apicurio(host: str, port: int) -> list[str]:
    """Return the command of an Apicurio Registry that keeps its schemas in memory."""
    directory = _directory("apicurio", [APICURIO])
    if not (directory / "installed").exists():
        options = (f"-Dartifact={APICURIO}", "-DoutputDirectory=.")
        _run(directory, "mvn", "-q", "-B", "dependency:copy", *options)
        with tarfile.open(next(directory.glob("*.tar.gz"))) as archive:
            archive.extractall(directory, filter="data")
        (directory / "installed").touch()
    address = (f"-Dquarkus.http.host={host}", f"-Dquarkus.http.port={port}")
    return ["java", *JVM_OPTIONS, *address, "-jar", str(next(directory.glob("*-runner.jar")))]


def _jars(name: str) -> Path:
    artifacts = [*MAVEN_ARTIFACTS[name], LOGGER]
    directory = _directory(name, artifacts)
    if not (directory / "installed").exists():
        dependencies = "".join(DEPENDENCY.format(*each.split(":")) for each in artifacts)
        (directory / "pom.xml").write_text(POM.format(dependencies))
        options = ("-DincludeScope=runtime", "-DoutputDirectory=.")
        _run(directory, "mvn", "-q", "-B", "dependency:copy-dependencies", *options)
        (directory / "installed").touch()
    return directory


def _compile(source: Path, class_path: str, directory: Path) -> None:
    jar = directory / f"{source.stem}.jar"
    if jar.exists() and jar.stat().st_mtime > source.stat().st_mtime:
        return
    options = [f"-J{option}" for option in JVM_OPTIONS]
    _run(directory, "javac", *options, "-proc:none", "-cp", class_path, "-d", ".", str(source))
    with zipfile.ZipFile(jar, "w") as archive:
        for path in directory.glob("*.class"):
            archive.write(path, path.name)


def _directory(name: str, packages: list[str]) -> Path:
    """Other versions get another directory, so that two versions of a jar never meet."""
    directory = INSTALLED / f"{name}-{zlib.crc32(' '.join(packages).encode()):08x}"
    directory.mkdir(parents=True, exist_ok=True)
    return directory


def _run(directory: Path, *command: str) -> None:
    subprocess.run(command, cwd=directory, check=True, timeout=INSTALL_TIMEOUT_S)
