"""Runs the clients, and times the pauses in their progress."""

import asyncio
import shutil
import subprocess
import sys
import time
from collections import defaultdict
from collections.abc import Iterable, Sequence
from contextlib import ExitStack
from dataclasses import dataclass, field
from pathlib import Path
from threading import Lock, Thread
from typing import NamedTuple

from benchmarks.cuts.network import Node
from benchmarks.usual.clients import TOOLS

POLL_INTERVAL_S = 0.1
PYTHON = (sys.executable, "-m", "benchmarks.cuts.clients")
JAVA_SOURCE = Path(__file__).with_name("SteadyClients.java")
JAVA = ("java", "-Xmx256m", "-XX:TieredStopAtLevel=1", "-cp", f"{TOOLS}/*", str(JAVA_SOURCE))
GO_BUILD = TOOLS.with_name("steady-clients")
GO = str(GO_BUILD / "steady")
COMMANDS = {
    "confluent-kafka": (*PYTHON, "confluent-kafka"),
    "aiokafka": (*PYTHON, "aiokafka"),
    "kafka-python": (*PYTHON, "kafka-python"),
    "Java": JAVA,
    "franz-go": (GO, "franz-go"),
    "sarama": (GO, "sarama"),
    "distlog": (*PYTHON, "distlog"),
}


def build_go_clients() -> None:
    """Download the libraries for Go, and build their program."""
    shutil.copytree(Path(__file__).with_name("go"), GO_BUILD, dirs_exist_ok=True)
    subprocess.run(["go", "build", "-mod=mod", "-buildvcs=false"], cwd=GO_BUILD, check=True)


@dataclass(slots=True)
class Outcome:
    """The experience of all clients of one kind."""

    longest_pause_s: float = 0.0
    # The instances that could not go on.
    ended: set[int] = field(default_factory=set)
    # The texts of the errors that the programs have seen.
    errors: set[str] = field(default_factory=set)

    def add(self, other: Outcome) -> None:
        self.longest_pause_s = max(self.longest_pause_s, other.longest_pause_s)
        self.ended |= other.ended
        self.errors |= other.errors

    def __str__(self) -> str:
        pause = f"{self.longest_pause_s:.1f} s"
        if self.ended:
            return f"{pause}, {len(self.ended)} ended"
        return f"{pause}, errors" if self.errors else pause


# By the library and the role.
Outcomes = defaultdict[str, Outcome]


class Stream(NamedTuple):
    """One client in one partition."""

    # The library and the role.
    kind: str
    instance: int
    partition: int


class Pauses(ExitStack):
    """The running clients.  Closing it kills them."""

    def __init__(self, libraries: Sequence[str]) -> None:
        super().__init__()
        self._libraries = libraries
        self._stream_count = 0
        # Guards the next two attributes, which a thread for each library changes.
        self._lock = Lock()
        self._progressed_at_s: dict[Stream, float] = {}
        # Since the last `take`.
        self._outcomes = Outcomes(Outcome)

    def start(
        self, nodes: Sequence[Node], topic: str, partition_count: int, instance_count: int
    ) -> None:
        """Start `instance_count` clients of each kind, but one reader per node."""
        for library in self._libraries:
            program = COMMANDS[library]
            is_kafka = library != "distlog"
            client_count = 3 * instance_count if is_kafka else 2 * instance_count + len(nodes)
            self._stream_count += client_count * partition_count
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
                if text.startswith("ended"):
                    self._outcomes[kind].ended.add(int(instance))
                if not text.isdigit():
                    self._outcomes[kind].errors.add(text)
                else:
                    stream = Stream(kind, int(instance), int(text))
                    self._note_pause(stream, now_s)
                    self._progressed_at_s[stream] = now_s

    def _note_pause(self, stream: Stream, now_s: float) -> None:
        pause_s = now_s - self._progressed_at_s.get(stream, now_s)
        self._outcomes[stream.kind].add(Outcome(pause_s))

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

    def take(self) -> Outcomes:
        """Return the outcome of each kind since the last call."""
        with self._lock:
            for stream in self._progressed_at_s:
                self._note_pause(stream, time.monotonic())
            found = self._outcomes
            self._outcomes = Outcomes(Outcome)
        return found
