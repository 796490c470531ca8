"""Runs the clients, and times the pauses in their progress."""

from __future__ import annotations

import asyncio
import subprocess
import sys
import time
from collections.abc import Iterable, Sequence
from contextlib import ExitStack
from pathlib import Path
from threading import Lock, Thread
from typing import NamedTuple

from benchmarks.cuts.network import Node
from benchmarks.usual.clients import TOOLS

POLL_INTERVAL_S = 0.1
PYTHON = (sys.executable, "-m", "benchmarks.cuts.clients")
JAVA_SOURCE = Path(__file__).with_name("SteadyClients.java")
JAVA = ("java", "-Xmx256m", "-XX:TieredStopAtLevel=1", "-cp", f"{TOOLS}/*", str(JAVA_SOURCE))
COMMANDS = {
    "confluent-kafka": (*PYTHON, "confluent-kafka"),
    "aiokafka": (*PYTHON, "aiokafka"),
    "Java": JAVA,
    "distlog": (*PYTHON, "distlog"),
}


class Stream(NamedTuple):
    """One client in one partition."""

    # The library and the role.
    kind: str
    instance: int
    partition: int


class Pauses(ExitStack):
    """The running clients.  Closing it kills them."""

    def __init__(self) -> None:
        super().__init__()
        self._stream_count = 0
        # Guards the next three attributes, which a thread for each library changes.
        self._lock = Lock()
        self._progressed_at_s: dict[Stream, float] = {}
        # The longest pause of each kind that has ended since the last `take`.
        self._longest_s: dict[str, float] = {}
        self._errors: set[str] = set()

    def start(
        self, nodes: Sequence[Node], topic: str, partition_count: int, instance_count: int
    ) -> None:
        """Start `instance_count` producers and members of each library, and a reader per node."""
        client_count = 2 * len(COMMANDS) * instance_count + len(nodes)
        self._stream_count = client_count * partition_count
        for library, program in COMMANDS.items():
            is_kafka = library != "distlog"
            addresses = ",".join(each.kafka_address if is_kafka else each.address for each in nodes)
            command = [*program, addresses, topic, str(partition_count), str(instance_count)]
            process = subprocess.Popen(command, stdout=subprocess.PIPE, text=True)
            self.callback(process.wait)
            self.callback(process.kill)
            Thread(target=self._listen, args=(library, process.stdout), daemon=True).start()

    def _listen(self, library: str, lines: Iterable[str]) -> None:
        for line in lines:
            role, instance, text = line.strip().split(" ", 2)
            kind = f"{library} {role}"
            now_s = time.monotonic()
            with self._lock:
                if text.startswith("error"):
                    self._errors.add(f"{kind}: {text}")
                else:
                    stream = Stream(kind, int(instance), int(text))
                    self._note_pause(stream, now_s)
                    self._progressed_at_s[stream] = now_s

    def _note_pause(self, stream: Stream, now_s: float) -> None:
        pause_s = now_s - self._progressed_at_s.get(stream, now_s)
        self._longest_s[stream.kind] = max(pause_s, self._longest_s.get(stream.kind, 0.0))

    async def await_progress(self, timeout_s: float) -> bool:
        """Wait until every client has made progress in every partition; False after the timeout."""
        began_at_s = time.monotonic()
        while not self._have_all_progressed(began_at_s):
            if time.monotonic() - began_at_s > timeout_s:
                return False
            await asyncio.sleep(POLL_INTERVAL_S)
        return True

    def _have_all_progressed(self, since_s: float) -> bool:
        with self._lock:
            times_s = self._progressed_at_s.values()
            return len(times_s) == self._stream_count and min(times_s) > since_s

    def take(self) -> tuple[dict[str, float], list[str]]:
        """Return the longest pause of each kind and the errors, since the last call."""
        with self._lock:
            for stream in self._progressed_at_s:
                self._note_pause(stream, time.monotonic())
            found = self._longest_s, sorted(self._errors)
            self._longest_s = {}
            self._errors = set()
        return found
