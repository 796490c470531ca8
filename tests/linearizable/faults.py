"""The faults of a run.  Each one begins at a healthy cluster, and ends with all nodes running."""

import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from random import Random

from distlog import SyncClient
from distlog.errors import LeadershipNotTransferred, OutcomeUnknown
from distlog.testing import Cluster
from tests.linearizable.history import OK, Call, Fault, History

# The cluster has made progress when it has acknowledged this many further writes.
PROGRESS_WRITE_COUNT = 40
PROGRESS_TIMEOUT_S = 60.0
POLL_INTERVAL_S = 0.02
# About the longest election timeout of the fixtures.
ELECTION_S = 0.6


class Faults:
    """Injects faults into one round, while its clients run."""

    def __init__(self, nodes: Cluster, history: History, random: Random) -> None:
        self._nodes = nodes
        self._history = history
        self._random = random

    def kill_leader(self) -> None:
        with self._killed(self._nodes.leader):
            self.await_writes()

    def kill_all(self) -> None:
        with self._killed(*self._nodes.names):
            self._linger()

    def freeze_leader(self) -> None:
        with self._frozen(self._nodes.leader):
            self.await_writes()

    def freeze_briefly(self) -> None:
        """Let nodes return around the moment at which the others give up on them."""
        for name in self._nodes.leader, self._follower(), self._nodes.leader:
            with self._frozen(name):
                self._linger()

    def cut_leader(self) -> None:
        with self._cut(self._nodes.leader):
            self.await_writes()

    def cut_follower(self) -> None:
        with self._cut(self._follower()):
            self.await_writes()
            self._linger()
            self.await_writes()

    def wake_deposed_leader(self) -> None:
        """Let a leader find its clients' calls before it can learn of its successor."""
        leader = self._nodes.leader
        with self._cut(leader):
            with self._frozen(leader):
                self.await_writes()
                self._linger()
            self._linger()

    def elect_beside_stale_follower(self) -> None:
        """Hold an election in which one of the two voters lacks acknowledged records."""
        follower = self._follower()
        with self._cut(follower):
            self.await_writes()
            leader = self._nodes.leader
            self._nodes.kill(leader)
        with self._labelled(f"killed {leader}"):
            self.await_writes()
        self._nodes.restart(leader)

    def transfer_leadership(self) -> None:
        with SyncClient(self._nodes.address) as log:
            for _ in range(3):
                successor = self._follower()
                with self._labelled(f"transfer to {successor}"):
                    try:
                        log.transfer_leadership(successor)
                    except LeadershipNotTransferred, OutcomeUnknown:
                        # On a busy machine the successor can be too slow.  That is a fault too.
                        continue
                self.await_writes()

    def cut_local_reader(self) -> None:
        """Cut a follower off until it has denied a record.  Only a local read does that."""
        follower = self._follower()
        with self._cut(follower):
            self.await_writes()
            start_ns = time.monotonic_ns()

            def has_denied(calls: list[Call]) -> bool:
                late = (
                    call for call in calls if call.node == follower and call.start_ns > start_ns
                )
                return any(call.response.outcome == "OFFSET_OUT_OF_RANGE" for call in late)

            self._await(has_denied, "the follower serves no local reads")

    # --- Waiting ---

    def await_writes(self) -> None:
        """Wait until the cluster has acknowledged further writes."""

        def has_progress(calls: list[Call]) -> bool:
            writes = [call for call in successful(calls) if call.request.is_write]
            return len(writes) >= PROGRESS_WRITE_COUNT

        self._await(has_progress, "the cluster acknowledges no writes")

    def await_all_nodes(self) -> None:
        """Wait until each node has confirmed a read with the leader."""

        def have_all_answered(calls: list[Call]) -> bool:
            reads = [call for call in successful(calls) if call.request.method == "DescribeTopic"]
            return {call.node for call in reads} == set(self._nodes.names)

        self._await(have_all_answered, "a node serves no reads")

    def _await(self, condition: Callable[[list[Call]], bool], problem: str) -> None:
        """Wait until the calls that end from now on fulfil a condition."""
        calls = self._history.calls
        first = len(calls)
        deadline = time.monotonic() + PROGRESS_TIMEOUT_S
        while not condition(calls[first:]):
            assert time.monotonic() < deadline, problem
            time.sleep(POLL_INTERVAL_S)

    def _linger(self) -> None:
        time.sleep(self._random.uniform(0.3, 1.3) * ELECTION_S)

    # --- Single faults ---

    def _follower(self) -> str:
        leader = self._nodes.leader
        return self._random.choice([name for name in self._nodes.names if name != leader])

    @contextmanager
    def _killed(self, *names: str) -> Iterator[None]:
        self._nodes.kill(*names)
        with self._labelled(f"killed {' '.join(names)}"):
            yield
        self._nodes.restart(*names)

    @contextmanager
    def _frozen(self, name: str) -> Iterator[None]:
        self._nodes.pause(name)
        with self._labelled(f"frozen {name}"):
            yield
        self._nodes.resume(name)

    @contextmanager
    def _cut(self, name: str) -> Iterator[None]:
        self._nodes.isolate(name)
        with self._labelled(f"cut off {name}"):
            yield
        self._nodes.heal(name)

    @contextmanager
    def _labelled(self, name: str) -> Iterator[None]:
        start_ns = time.monotonic_ns()
        yield
        self._history.faults.append(Fault(name, start_ns, time.monotonic_ns()))


def successful(calls: list[Call]) -> list[Call]:
    return [call for call in calls if call.response.outcome == OK]


FAULTS = (
    Faults.kill_leader,
    Faults.kill_all,
    Faults.freeze_leader,
    Faults.freeze_briefly,
    Faults.cut_leader,
    Faults.cut_follower,
    Faults.wake_deposed_leader,
    Faults.elect_beside_stale_follower,
    Faults.transfer_leadership,
)
