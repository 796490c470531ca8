"""Chooses the shards of new partitions, on the leader of shard 0.

A *placement* is the text "all", or the numbers of shards with commas between them.
"""

from collections import Counter
from collections.abc import Callable, Sequence
from dataclasses import replace

from distlog.cluster.shards.usage import Usage
from distlog.errors import InvalidRequest, ShardUnavailable
from distlog.state.commands import AddPartitions, CreateTopic
from distlog.state.configs import PLACEMENT, TAKES_DEAD_LETTERS
from distlog.state.kinds.topics import PARTITION_COUNT_MAX, check_shards
from distlog.state.metadata.dead_letter_gaps import refuse_new_shards
from distlog.state.shards.placement_text import ALL, parse_placement
from distlog.state.tables import State
from distlog.state.topics import Topic

RETRY_DELAY_S = 1.0
DELETED_COUNT_MAX = 10_000
# A shard with less free space counts as nearly full.  A journal file has up to this size: whenever
# a checkpoint frees one, a full shard takes records again for a short time.
FREE_SIZE_MIN = 64 << 20


class Placement:
    """Completes the commands that create partitions.

    Its methods raise InvalidRequest for a missing shard, and ShardUnavailable for a shard that
    applies no metadata.
    """

    def __init__(
        self,
        state: Callable[[], State],
        is_unavailable: Callable[[int], bool],
        usage: Callable[[int], Usage],
        default: str,
    ) -> None:
        self._usage = usage
        self._state = state
        self._is_unavailable = is_unavailable
        self._default = default
        # Name of a deleted topic -> its shards in the order of its partitions; the oldest first.
        self._deleted: dict[str, tuple[int, ...]] = {}

    def remember(self, topic: Topic) -> None:
        """Note where a deleted topic was, so that a new topic of that name prefers these shards.

        Kafka's producers continue their sequences in the new topic, and only these shards know the
        sequences (state/kafka_producers.py).
        """
        self._deleted.pop(topic.name, None)
        self._deleted[topic.name] = tuple(dict.fromkeys(each.shard for each in topic.partitions))
        if len(self._deleted) > DELETED_COUNT_MAX:
            del self._deleted[next(iter(self._deleted))]

    def of_topic(self, command: CreateTopic) -> CreateTopic:
        """Place a new topic by its config, or else by --default-shards."""
        if self._state().topic_by_name(command.name) is not None:
            return command
        if command.shards:
            return replace(command, shards=_unless_first(command.shards))
        if text := command.settings.configs.get(PLACEMENT):
            shards = self._available(self._named(text))
        else:
            shards = self._by_default()
        shards = self._with_space(shards)
        former = [each for each in self._deleted.get(command.name, ()) if each in shards]
        cycle = former + [each for each in self._ranked(shards) if each not in former]
        return replace(command, shards=_unless_first(cycle[: command.partition_count]))

    def of_partitions(
        self, command: AddPartitions, text: str = "", *, allow_split: bool = False
    ) -> AddPartitions:
        """Place new partitions by `text`, by the topic's config, or else on the topic's shards.

        Args:
            allow_split: A topic that is on one shard may gain another.
        """
        topic = self._state().topic_by_id(command.topic_id)
        if topic is None or command.shards or command.partition_count <= topic.partition_count:
            return command
        named = self._available(self._named(text) if text else self._usual_shards(topic))
        shards = self._with_space(named)
        if topic.settings.configs.get(TAKES_DEAD_LETTERS) == "true":
            # A dead letter stays on the shard of its job, so no other shard can stand in.
            shards = [each for each in named if each in shards or each not in topic.shards]
        chosen = self._in_turn(shards, command.partition_count - topic.partition_count, topic)
        refuse_new_shards(self._state(), topic, chosen or (0,))
        spreads = len(topic.shards) == 1 and set(chosen or (0,)) != set(topic.shards)
        if spreads and not allow_split:
            problem = (
                f"the topic is on shard {topic.shards[0]} alone. On several shards, Python's "
                "transactions cannot write to it: pass allow_split to accept that"
            )
            raise InvalidRequest("shards", problem)
        return replace(command, shards=chosen)

    def _named(self, text: str) -> Sequence[int]:
        return parse_placement(text) or sorted({0, *self._state().shards.by_number})

    def _usual_shards(self, topic: Topic) -> Sequence[int]:
        """Return the shards that a topic's config names, unless a move has outdated that config.

        A move does not change the config, because tools such as Terraform would report a drift.
        """
        text = topic.settings.configs.get(PLACEMENT)
        named = self._named(text) if text else topic.shards
        has_moved = any(each.ownership.epoch for each in topic.partitions)
        exist = {0, *self._state().shards.by_number}.issuperset(named)
        is_outdated = has_moved and not (exist and set(named).issuperset(topic.shards))
        return topic.shards if is_outdated else named

    def _by_default(self) -> Sequence[int]:
        """Return the default shards that can take partitions now.  Raises if there is none."""
        named = self._named(self._default or "0")
        draining = self._state().moves.draining
        if draining.issuperset(named):
            named = self._named(ALL)
        named = [each for each in named if each not in draining] or named
        usable = [
            shard
            for shard in named
            if not self._is_unavailable(shard) and check_shards(self._state(), (shard,)) is None
        ]
        return usable or self._available(named)

    def _available(self, shards: Sequence[int]) -> Sequence[int]:
        """Return the shards that are not draining.  Raises if one of these cannot be used."""
        draining = self._state().moves.draining
        if draining.issuperset(shards):
            problem = (
                f"shard {shards[0]} is draining, and takes no new partitions: choose another "
                f"shard, or run `distlog shard drain {shards[0]} --undo`"
            )
            raise InvalidRequest("shards", problem)
        shards = [each for each in shards if each not in draining]
        if refused := check_shards(self._state(), tuple(shards)):
            raise refused
        for shard in filter(self._is_unavailable, shards):
            problem = "it applies no metadata, so it can get no new partition"
            raise ShardUnavailable(problem, RETRY_DELAY_S, shard=shard)
        return shards

    def _with_space(self, shards: Sequence[int]) -> Sequence[int]:
        """Return the shards with enough space; or else those that are not full; or else all."""
        if len(shards) == 1:
            return shards
        usages = {shard: self._usage(shard) for shard in shards}
        writable = [shard for shard in shards if not usages[shard].is_full]
        roomy = [shard for shard in writable if not _is_nearly_full(usages[shard])]
        return roomy or writable or shards

    def _ranked(self, shards: Sequence[int]) -> Sequence[int]:
        """Return the shards, the one with the fewest partitions first."""
        if len(shards) == 1:
            return shards
        table = self._state().topic_table
        totals = Counter(each.shard for each in table.partitions_by_name.values())
        return sorted(shards, key=totals.__getitem__)

    def _in_turn(self, shards: Sequence[int], count: int, topic: Topic) -> tuple[int, ...]:
        """Return the shard of each new partition, or a shorter cycle.

        Each partition goes to the shard with the fewest partitions of the topic.  The number of
        partitions of all topics breaks a tie.
        """
        if len(shards) == 1:
            return _unless_first(shards)
        ranked = self._ranked(shards)
        counts = Counter(each.shard for each in topic.partitions)
        chosen = []
        for _ in range(min(count, PARTITION_COUNT_MAX)):
            shard = min(ranked, key=counts.__getitem__)
            counts[shard] += 1
            chosen.append(shard)
        return _unless_first(chosen)


def _is_nearly_full(usage: Usage) -> bool:
    return usage.free_size is not None and usage.free_size < FREE_SIZE_MIN


def _unless_first(shards: Sequence[int]) -> tuple[int, ...]:
    """Return `shards`, or () if all of them are shard 0, as in a cluster without data shards."""
    return tuple(shards) if any(shards) else ()
