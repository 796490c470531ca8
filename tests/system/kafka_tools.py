"""Runs scenarios and Kafka's command line tools against a real cluster."""

import asyncio
import shutil
import subprocess
from collections.abc import Callable

import pytest

from tests.support.kafka_clients import (
    TIMEOUT_S,
)
from tests.support.paths import ROOT
from tests.support.process_cluster import ProcessCluster
from tests.system.conftest import MakeCluster

# Made by `make kafka-tools`.
JARS = ROOT / ".venv" / "kafka-tools"
# A short-lived JVM needs neither full optimization nor garbage collector threads.
JAVA = ("java", "-XX:TieredStopAtLevel=1", "-XX:+UseSerialGC", "-cp", f"{JARS}/*")


def in_cluster(make_cluster: MakeCluster, story: Callable[[ProcessCluster, str], object]) -> None:
    async def body() -> None:
        cluster = make_cluster()
        address = cluster.serve_kafka()
        cluster.start()
        await cluster.leader()
        await story(cluster, address)  # type: ignore[misc]

    asyncio.run(body())


def tool(name: str, *arguments: str, data: bytes = b"") -> bytes:
    """Run one of Kafka's command line tools; return what it prints."""
    command = [*JAVA, f"org.apache.kafka.tools.{name}", *arguments]
    done = subprocess.run(command, input=data, capture_output=True, timeout=2 * TIMEOUT_S)
    assert done.returncode == 0, done.stderr
    return done.stdout


needs_java = pytest.mark.skipif(
    shutil.which("java") is None or not JARS.is_dir(),
    reason="there is no java here, or there are no jars of Kafka: make kafka-tools",
)
