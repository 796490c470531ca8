"""Wraps a working object store, and makes calls fail, stall or lose their responses."""

import contextlib
from collections import Counter
from collections.abc import Callable, Iterable, Iterator
from random import Random
from typing import Literal

from distlog.base.object_store.directory import DirectoryStore
from distlog.base.object_store.interface import UNAVAILABLE, ObjectInfo, ObjectStore
from distlog.cluster.archive.heartbeats import FORKED
from distlog.errors import ObjectStoreFailed
from distlog.state.configs import NO_CONFIGS
from distlog.state.settings import TopicSettings
from tests.support.simulated_disk import SimulatedDisk

# fail: the call has no effect.
# lose: the call takes effect, and its response is lost.
# stall: the call times out, and takes effect at `release`.
Fault = Literal["fail", "lose", "stall"]
FAULTS: tuple[Fault, ...] = ("fail", "lose", "stall")
# The settings of a topic whose sealed segments leave the nodes at once.
CONFIGS = {"remote.storage.enable": "true", "local.retention.bytes": "0"}
TIERED = TopicSettings(configs=NO_CONFIGS.changed(CONFIGS.items()))


class FaultyStore:
    """An object store with faults.  Without faults it only counts the calls.

    By default the objects are on a simulated disk of their own.  Unless `may_fork` is set, a leader
    that takes a heartbeat for that of another history fails the test.
    """

    def __init__(
        self,
        inner: ObjectStore | None = None,
        random: Random | None = None,
        *,
        may_fork: bool = False,
    ) -> None:
        self._may_fork = may_fork
        if inner is None:
            disk = SimulatedDisk()
            disk.make_directory("/store")
            inner = DirectoryStore(disk, "/store")
        self.inner = inner
        self.url = inner.url
        self.endpoint_advice = inner.endpoint_advice
        self._random = random or Random(0)
        # The fault of every call; or the probability of a random fault.
        self.fault: Fault | None = None
        self.fault_rate = 0.0
        # Called as hook(operation, key) before each call.
        # It may block, raise, or check an invariant.
        self.hook: Callable[[str, str], None] | None = None
        # Calls by operation, faults by kind, and `put_size` and `get_size` in bytes.
        self.counts: Counter[str] = Counter()
        self._stalled: list[Callable[[], object]] = []

    def put(self, key: str, chunks: Iterable[bytes]) -> None:
        data = b"".join(chunks)
        assert self._may_fork or not key.endswith(f"/{FORKED}"), "a false alarm of a fork"
        self.counts["put_size"] += len(data)
        self._call("put", key, lambda: self.inner.put(key, [data]))

    def get(self, key: str, position: int, size: int) -> bytes:
        self.counts["get_size"] += size
        return self._call("get", key, lambda: self.inner.get(key, position, size))

    def list(self, prefix: str) -> Iterator[ObjectInfo]:
        return iter(self._call("list", prefix, lambda: tuple(self.inner.list(prefix))))

    def delete(self, key: str) -> None:
        self._call("delete", key, lambda: self.inner.delete(key))

    def release(self) -> None:
        """Let the stalled calls take effect, in random order."""
        self._random.shuffle(self._stalled)
        while self._stalled:
            with contextlib.suppress(ObjectStoreFailed):
                self._stalled.pop()()

    def _call[Result](self, operation: str, key: str, effect: Callable[[], Result]) -> Result:
        self.counts[operation] += 1
        if self.hook is not None:
            self.hook(operation, key)
        fault = self.fault
        if fault is None and self._random.random() < self.fault_rate:
            fault = self._random.choice(FAULTS)
        if fault is None:
            return effect()
        self.counts[fault] += 1
        if fault == "lose":
            effect()
        elif fault == "stall":
            self._stalled.append(effect)
        problem = "the server answered 503" if fault == "fail" else "the request timed out"
        raise ObjectStoreFailed(self.url, UNAVAILABLE, problem)
