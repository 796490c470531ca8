"""Three real nodes and an application, and what the tests do to them: kill, restart, compact."""

import asyncio
import signal
import subprocess
from collections.abc import Callable, Sequence
from contextlib import suppress
from pathlib import Path
from typing import Any

from distlog import SyncClient
from tests.applications.topics import Topics
from tests.support.process_cluster import ProcessCluster, until

# A JVM on a busy machine needs a minute to start.
TIMEOUT_S = 180
POLL_INTERVAL_S = 0.5
OUTPUT_SHOWN_MAX = 4000


class Deployment:
    def __init__(self, cluster: ProcessCluster, directory: Path) -> None:
        self.directory = directory
        self.bootstrap = cluster.serve_kafka()
        self._cluster = cluster
        self._output = directory / "application.out"
        # None while the application is meant to be down.
        self._process: subprocess.Popen[bytes] | None = None

    def __enter__(self) -> Deployment:
        self._cluster.start()
        asyncio.run(self._cluster.leader())
        asyncio.run(self._cluster.all_ready())
        self.topics = Topics(self.bootstrap)
        self._client = SyncClient(self._cluster.addresses)
        return self

    def __exit__(self, *_: object) -> None:
        if self._process is not None:
            self.stop(signal.SIGKILL)
        self._client.close()

    def properties(self, settings: dict[str, object]) -> Path:
        """Write the settings of a Java application to a file."""
        path = self.directory / "application.properties"
        path.write_text("".join(f"{key}={value}\n" for key, value in settings.items()), "utf-8")
        return path

    def start(self, command: Sequence[object]) -> None:
        assert self._process is None
        with self._output.open("ab") as output:
            self._process = subprocess.Popen(
                [str(each) for each in command],
                stdin=subprocess.DEVNULL,
                stdout=output,
                stderr=output,
                cwd=self.directory,
            )

    def stop(self, number: signal.Signals = signal.SIGTERM) -> None:
        self._process.send_signal(number)
        self._process.wait(TIMEOUT_S)
        self._process = None

    def expect(self, look: Callable[[], Any], wanted: Any = True) -> None:
        """Wait until `look` returns `wanted`.  Fails at once if the application ends."""
        found = None

        async def is_found() -> bool:
            nonlocal found
            found = await asyncio.to_thread(look)
            if found != wanted and self._process is not None:
                with suppress(subprocess.TimeoutExpired):
                    status = await asyncio.to_thread(self._process.wait, POLL_INTERVAL_S)
                    raise AssertionError(f"the application ended with {status}: {await describe()}")
            return found == wanted

        async def describe() -> str:
            said = self._output.read_text("utf-8", "replace")[-OUTPUT_SHOWN_MAX:]
            return f"found {found}\n{said}"

        asyncio.run(until(is_found, str(wanted), timeout_s=TIMEOUT_S, describe=describe))

    def kill_leader(self) -> None:
        """Send SIGKILL to each shard's leader, and start it again when another node leads."""
        for shard in self._cluster.shards or [self._cluster]:
            leader = asyncio.run(shard.leader())
            shard.kill(leader)
            asyncio.run(shard.leader())
            shard.start(leader)
            asyncio.run(shard.leader())

    def await_transaction(self, topic: str, feed: Callable[[], None]) -> None:
        """Feed the application until it has an open transaction with records of `topic`."""

        def is_open() -> bool:
            feed()
            return self._has_open_records(topic)

        self.expect(is_open)

    def kill_in_transaction(self, topic: str, feed: Callable[[], None]) -> None:
        """Feed the application, and kill it while its open transaction has records of `topic`."""

        def is_frozen_in_transaction() -> bool:
            self.await_transaction(topic, feed)
            self._process.send_signal(signal.SIGSTOP)
            # A commit that is on its way reaches the leader before this read.
            self.topics.read(topic)
            if self._has_open_records(topic):
                return True
            self._process.send_signal(signal.SIGCONT)
            return False

        self.expect(is_frozen_in_transaction)
        self.stop(signal.SIGKILL)

    def _has_open_records(self, topic: str) -> bool:
        partitions = self._client.describe_topic(topic).partitions
        return any(each.stable_offset < each.high_watermark for each in partitions)

    def compact(self, topic: str) -> None:
        """Make the cleaner run on a topic that the application has created as compacted.

        Fails unless it removes records, and leaves exactly the last one of each key at its offset.
        The application must be down.
        """
        assert "compact" in self.topics.configs(topic)["cleanup.policy"]
        before = self.topics.read(topic)
        survivors = sorted({(each.partition, each.key): each for each in before}.values())
        assert len(survivors) < len(before), f"{topic} has nothing to remove"
        self.topics.configure(topic, "max.compaction.lag.ms", "1")
        self.expect(lambda: self.topics.read(topic), survivors)
        print(f"{topic}: compaction kept {len(survivors)} of {len(before)} records")
