"""One more member joins a group of 100 confluent-kafka consumers.

The group reads 1,000 partitions, on three nodes.

consumer  With group.protocol=consumer.
classic   With Kafka's classic protocol and its default assignor, for comparison.

A partition is paused from the callback that revokes it to the callback that assigns it.
One thread polls all members.
"""

import time
from collections.abc import Callable, Sequence
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from typing import Any

from benchmarks.harness.cluster import TIMEOUT_S
from benchmarks.harness.figures import Figure
from benchmarks.harness.program import Bench, run

POLL_PAUSE_S = 0.01


class Group:
    """The members of one group, and the owner of each partition."""

    def __init__(self, addresses: str, protocol: str, partition_count: int) -> None:
        self._addresses = addresses
        # The protocol is also the name of the group and of its topic.
        self._protocol = protocol
        self._count = partition_count
        self._members: list[Any] = []
        self.owners: dict[int, int] = {}
        self._revoked_s: dict[int, float] = {}
        self.pauses_s: dict[int, float] = {}

    def add(self) -> None:
        from confluent_kafka import Consumer

        settings = {"group.id": self._protocol, "group.protocol": self._protocol, "log_level": 0}
        member = Consumer(settings | {"bootstrap.servers": self._addresses})
        assigned = partial(self._assigned, len(self._members))
        member.subscribe([self._protocol], on_assign=assigned, on_revoke=self._revoked)
        self._members.append(member)

    def _assigned(self, member: int, _consumer: object, partitions: Sequence[Any]) -> None:
        for number in (each.partition for each in partitions):
            if self.owners.setdefault(number, member) != member:
                raise SystemExit(f"partition {number} has two owners")
            if number in self._revoked_s:
                pause_s = time.monotonic() - self._revoked_s.pop(number)
                self.pauses_s[number] = self.pauses_s.get(number, 0.0) + pause_s

    def _revoked(self, _consumer: object, partitions: Sequence[Any]) -> None:
        for each in partitions:
            self.owners.pop(each.partition, None)
            self._revoked_s[each.partition] = time.monotonic()

    def settle(self) -> None:
        """Poll until every partition has an owner, and the shares are even."""
        share = self._count // len(self._members)
        ends_at = time.monotonic() + TIMEOUT_S
        while time.monotonic() < ends_at:
            loads = [0] * len(self._members)
            for owner in self.owners.values():
                loads[owner] += 1
            if sum(loads) == self._count and share <= min(loads) <= max(loads) <= share + 1:
                return
            for member in self._members:
                member.poll(0)
            time.sleep(POLL_PAUSE_S)
        raise SystemExit(f"the group has not settled within {TIMEOUT_S:g} s")

    def close(self) -> None:
        with ThreadPoolExecutor(len(self._members)) as pool:
            list(pool.map(lambda member: member.close(), self._members))


def one_more(protocol: str, bench: Bench) -> list[Figure]:
    member_count, partition_count = bench.size((2, 6), (100, 1000))
    bench.cluster.call(
        lambda client: client.create_topic(protocol, partition_count=partition_count)
    )
    group = Group(bench.cluster.addresses("kafka"), protocol, partition_count)
    paused = []
    moved = []
    pauses_ms = []
    durations_s = []
    try:
        for _ in range(member_count):
            group.add()
        group.settle()
        for _ in range(bench.runs):
            before = dict(group.owners)
            began_s = time.monotonic()
            group.pauses_s.clear()
            group.add()
            group.settle()
            durations_s.append(time.monotonic() - began_s)
            paused.append(len(group.pauses_s))
            moved.append(sum(before[each] != owner for each, owner in group.owners.items()))
            pauses_ms.append(1000 * max(group.pauses_s.values()))
    finally:
        group.close()
    at_most = 1.0 if protocol == "consumer" else None
    return [
        Figure(f"{protocol}: paused", "partitions", paused, moved, "moved", at_most=at_most),
        Figure(f"{protocol}: longest pause", "ms", pauses_ms),
        Figure(f"{protocol}: until the new member has its share", "s", durations_s),
    ]


SECTIONS: dict[str, Callable[[Bench], list[Figure]]] = {
    protocol: partial(one_more, protocol) for protocol in ("consumer", "classic")
}

if __name__ == "__main__":
    run(__doc__, SECTIONS)
