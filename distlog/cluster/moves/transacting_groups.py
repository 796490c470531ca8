"""Remembers which groups commit offsets in Python transactions, and where these write.

Such a transaction works only on shard 0, so the plan of a move names the groups that it would stop.
Only the leader remembers them, in memory.  The plan therefore says since when it has watched.
"""

from collections import OrderedDict
from collections.abc import Collection, Iterable, Iterator

from distlog.base.display import count_text, duration_text, names_text, time_text
from distlog.base.runtime import Clock

PAIR_COUNT_MAX = 10_000
# A plan names this many groups, and counts the others.
NAMED_COUNT_MAX = 20


class TransactingGroups:
    """The observations of one leadership."""

    def __init__(self, clock: Clock) -> None:
        self._clock = clock
        # By group and written topic: the monotonic time of the last transaction, the oldest first.
        self._seen_at: OrderedDict[tuple[str, str], float] = OrderedDict()
        # `_seen_at` lacks no transaction after this time.  None while this node does not lead.
        self._complete_since: float | None = None

    def tick(self) -> None:
        """Call it while this node leads."""
        if self._complete_since is None:
            self._complete_since = self._clock.monotonic()

    def stop(self) -> None:
        """Forget everything, because the next transactions go to another leader."""
        self._seen_at.clear()
        self._complete_since = None

    def note(self, group: str, topics: Iterable[str]) -> None:
        """Note a transaction that commits a group's offsets, and writes to these topics."""
        now = self._clock.monotonic()
        for topic in topics:
            self._seen_at[group, topic] = now
            self._seen_at.move_to_end((group, topic))
        while len(self._seen_at) > PAIR_COUNT_MAX:
            _, self._complete_since = self._seen_at.popitem(last=False)

    def writing_to(self, topics: Collection[str]) -> dict[str, list[str]]:
        """Return by group to which of these topics it writes.  Recent transactions come first."""
        wanted = set(topics)
        found: dict[str, list[str]] = {}
        for group, topic in reversed(self._seen_at):
            if topic in wanted:
                found.setdefault(group, []).append(topic)
        return found

    def warnings(self, topics: Collection[str]) -> Iterator[str]:
        """Yield the warnings for a plan that takes these topics off shard 0."""
        now = self._clock.monotonic()
        groups = list(self.writing_to(topics).items())
        for group, written in groups[:NAMED_COUNT_MAX]:
            age_ms = 1000 * (now - self._seen_at[group, written[0]])
            yield (
                f"The workers of the group {group!r} will fail: they committed such a transaction "
                f"to {names_text(sorted(written))} {duration_text(age_ms)} ago."
            )
        since = now if self._complete_since is None else self._complete_since
        watched_ms = round(1000 * (now - since))
        count = count_text(len(groups), "group") if groups else "no group"
        yield (
            f"The leader has seen {count} commit such transactions there. It has watched for "
            f"{duration_text(watched_ms)}, since {time_text(self._clock.wall_ms() - watched_ms)}."
        )
