"""Sends dead letters back to the topics that their jobs came from.

Each record is appended again, with a header that marks it for its own queue only.

`StoredQueue.dead_letters` has the remaining range of dead letters in each partition.
One command appends records and shortens that range, or does neither.
So a redrive can stop anywhere, and two redrives can run at once.
One letter can also go back by itself, corrected or not.  A later redrive then passes over it.

A dead letter is on the shard of its job.  Shard 0's leader has that shard take the step, and checks
the caller's rights for it.
"""

import asyncio
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import asdict, dataclass, field
from itertools import groupby

from distlog.base.shard_roles import data_shards_in
from distlog.cluster.queues.coordinator import QueueCoordinator
from distlog.cluster.queues.dispatch import ONLY_FOR
from distlog.cluster.queues.record_cache import Chunk
from distlog.cluster.queues.settling import DEAD_LETTER_HEADER, own_headers
from distlog.cluster.queues.shard_calls import SHARD_TIMEOUT_S, call_shards, steady_owners
from distlog.cluster.replica.attachment import Attachment
from distlog.cluster.replica.leader_clock import LeaderClock
from distlog.cluster.shards.links import Method, Origin
from distlog.cluster.shards.shards import Shards
from distlog.cluster.writes import Writes
from distlog.errors import InvalidRequest
from distlog.records.block import Block
from distlog.records.kafka import KafkaRecord
from distlog.records.kafka.encoding import encode_batch, encode_fields, encode_placed
from distlog.records.partitions import TopicPartition, partition_of_key
from distlog.state.commands import RedriveDeadLetters
from distlog.state.metadata.queue_metadata import shards_of, topics_of
from distlog.state.moves.queue_cutover import check_complete, check_stayed
from distlog.state.queues.settings import COPIES_RECORDS
from distlog.state.topics import Partition

STEP_COUNT_MAX = 500
# Each step costs a Raft round, and a dead letter's headers alone take hundreds of bytes.
STEP_READ_SIZE = 128 << 10
NOT_COPIED = (
    f"it has no copy of its record, which was gone, or the queue did not have {COPIES_RECORDS}=true"
)


@dataclass(slots=True)
class RedriveStep:
    """The result of one step."""

    # The argument `ends` for the next step; empty if the redrive is over.
    ends: dict[int, int] = field(default_factory=dict)
    sent_count: int = 0
    skipped_count: int = 0
    # Names the first dead letter that cannot go back, and the cause.
    refusal: str = ""


@dataclass(frozen=True, slots=True)
class Rights:
    """Each function takes the name of a topic, and raises unless the caller has that right."""

    consume: Callable[[str], None]
    produce: Callable[[str], None]


@dataclass(frozen=True, slots=True)
class StepRequest:
    """Asks a data shard for a step in one partition, which the caller may read."""

    queue: str
    ends: dict[int, int]
    skips: bool
    # The topics to which the caller may write.
    checked_topics: list[str]


@dataclass(frozen=True, slots=True)
class Correction:
    """The content with which a job runs again."""

    key: bytes | None
    value: bytes | None
    headers: tuple[tuple[str, bytes | None], ...]


@dataclass(frozen=True, slots=True)
class LetterRequest:
    """Asks for one dead letter to go back.  The caller has checked the rights on both topics."""

    queue: str
    topic: str
    partition: int
    offset: int
    job_topic: str
    correction: Correction | None


class _UncheckedTopic(Exception):
    """A step would write to a topic that shard 0 has not checked."""


# Takes the name of a queue, and returns `RedriveStep.ends`.
FIND_ENDS = Method("FindDeadLetters", str, dict[int, int])
# Returns the step, and "".  Or does nothing, and returns a topic to check first.
TAKE_STEP = Method("RedriveStep", StepRequest, tuple[RedriveStep, str])
SEND_LETTER = Method("RedriveLetter", LetterRequest, type(None))


class Redrive:
    """Sends the dead letters of queues back, in steps."""

    def __init__(
        self,
        attachment: Attachment,
        writes: Writes,
        coordinator: QueueCoordinator,
        clock: LeaderClock,
        shards: Shards,
    ) -> None:
        self._attachment = attachment
        self._writes = writes
        self._coordinator = coordinator
        self._clock = clock
        self._shards = shards
        shards.links.serve(FIND_ENDS, self._serve_ends)
        shards.links.serve(TAKE_STEP, self._serve_step)
        shards.links.serve(SEND_LETTER, self._serve_letter)

    async def step(
        self, name: str, ends: Mapping[int, int], rights: Rights, *, skips: bool = False
    ) -> RedriveStep:
        """Send back some of the dead letters that lie before `ends`.

        With empty `ends`, send nothing, and return the present ends of the queue's dead letters.

        Args:
            ends: The offset at which to stop, by partition id.
            skips: Pass over the dead letters that cannot go back, instead of stopping at the first.

        Raises GroupNotFound, ShardUnavailable, and the errors of a write.
        """
        if not ends:
            return RedriveStep(await self._ends(name))
        foreign = self._attachment.state.topic_table.foreign
        later = {each: end for each, end in ends.items() if each in foreign}
        if len(later) < len(ends):
            own = {each: end for each, end in ends.items() if each not in later}
            step = await self._step_here(name, own, rights, skips)
        else:
            source = foreign[min(later)]
            rights.consume(source.name.topic)
            end = later.pop(source.partition_id)
            request = StepRequest(name, {source.partition_id: end}, skips, [])
            step = await self._step_at(source.shard, request, rights)
        if skips or not step.refusal:
            step.ends |= later
        return step

    async def send_letter(self, request: LetterRequest) -> None:
        """Send one dead letter back.

        Raises InvalidRequest if it cannot go back, and the errors of `step`.
        """
        topic = self._attachment.topic(request.topic)
        if request.partition >= topic.partition_count:
            raise InvalidRequest("partition", f"{topic.name} has only {topic.partition_count}")
        source = topic.partitions[request.partition]
        if isinstance(source, Partition):
            await self._send_here(request, source)
        else:
            await self._shards.links.call(source.shard, SEND_LETTER, request, SHARD_TIMEOUT_S)

    async def _serve_letter(self, _origin: Origin, request: LetterRequest) -> None:
        await self._shards.catch_up()
        await self._attachment.replica.reads.wait()
        name = TopicPartition(request.topic, request.partition)
        await self._send_here(request, self._attachment.partition(name))

    async def _send_here(self, request: LetterRequest, source: Partition) -> None:
        name = request.queue
        letter = await self._read_letter(name, source, request.offset)
        job = letter
        if request.correction is not None:
            job = letter._replace(**asdict(request.correction))
        origin = self._target(name, job, _facts_of(letter), letter.key)
        if not isinstance(origin, Partition):
            raise InvalidRequest("letter", f"cannot go back: {origin}")
        topic = origin.topic
        if topic.name != request.job_topic:
            raise InvalidRequest("job_topic", "is not the topic that the dead letter came from")
        target = origin
        if job.key is not None and job.key != letter.key:
            home = topic.partitions[partition_of_key(job.key, topic.partition_count)]
            if not isinstance(home, Partition):
                problem = f"belongs to shard {home.shard}: write a new job with it instead"
                raise InvalidRequest("key", problem)
            target = home
        await self._execute(
            RedriveDeadLetters(
                name,
                source.partition_id,
                first=request.offset,
                end=request.offset + 1,
                target_id=target.partition_id,
                block=self._block_of(name, [job]),
                origin_id=origin.partition_id,
            )
        )

    async def _read_letter(self, name: str, source: Partition, offset: int) -> KafkaRecord:
        """Return a dead letter of a queue.  Raises InvalidRequest."""
        if source.start_offset <= offset < source.log.next_offset:
            records = self._coordinator.records
            chunk = await records.read(source, offset, 1, committed=False, waits=True)
            self._require_here([source.partition_id])
            for record in chunk.between(offset, offset + 1):
                if _facts_of(record).get("group") == name.encode():
                    return record
        raise InvalidRequest("letter", f"offset {offset} has no dead letter of this queue")

    async def _ends(self, name: str) -> dict[int, int]:
        ends = self._own_ends(name)
        topics = topics_of(self._attachment.state, self._coordinator.queue(name).stored)
        requests = dict.fromkeys(data_shards_in(shards_of(topics)), name)
        with steady_owners(self._attachment.state):
            for each in await call_shards(self._shards.links, FIND_ENDS, requests):
                ends |= each
        return ends

    def _own_ends(self, name: str) -> dict[int, int]:
        ranges = self._coordinator.queue(name).stored.dead_letters
        if refused := check_complete(self._attachment.state, name):
            raise refused
        return {each: remaining.stop for each, remaining in ranges.items()}

    async def _step_at(self, shard: int, request: StepRequest, rights: Rights) -> RedriveStep:
        # Each round checks another of the queue's topics.
        while True:
            step, topic = await self._shards.links.call(shard, TAKE_STEP, request, SHARD_TIMEOUT_S)
            if not topic:
                return step
            rights.produce(topic)
            request.checked_topics.append(topic)

    async def _serve_ends(self, _origin: Origin, name: str) -> dict[int, int]:
        await self._shards.catch_up()
        await self._attachment.replica.reads.wait()
        return self._own_ends(name)

    async def _serve_step(self, _origin: Origin, request: StepRequest) -> tuple[RedriveStep, str]:
        def produce(topic: str) -> None:
            if topic not in request.checked_topics:
                raise _UncheckedTopic(topic)

        rights = Rights(consume=lambda _topic: None, produce=produce)
        try:
            return await self._step_here(request.queue, request.ends, rights, request.skips), ""
        except _UncheckedTopic as unchecked:
            return RedriveStep(), str(unchecked)

    async def _step_here(
        self, name: str, ends: Mapping[int, int], rights: Rights, skips: bool
    ) -> RedriveStep:
        stored = self._coordinator.queue(name).stored
        ranges = stored.dead_letters
        self._require_here(ends)
        unreached_ends = {
            each: ends[each]
            for each, remaining in ranges.items()
            if remaining.start < ends.get(each, 0)
        }
        step = RedriveStep(unreached_ends)
        if not step.ends:
            return step
        partition_id = min(step.ends)
        source = self._attachment.state.partition_by_id(partition_id)
        # A step ends before the first letter that went back singly.
        remaining = stored.letter_ranges(partition_id)[0]
        assert source is not None, "a range goes with its partition"
        rights.consume(source.name.topic)
        end = min(remaining.stop, ends[partition_id])
        first = max(remaining.start, source.start_offset)
        if first < end:
            chunk = await self._coordinator.records.read(
                source, first, STEP_COUNT_MAX, committed=False, waits=True, read_size=STEP_READ_SIZE
            )
        else:
            # All these dead letters were trimmed.
            chunk = Chunk(remaining.start, source.start_offset, (), 0)
        # After a seal during the read, the letters would seem unable to go back.
        self._require_here([partition_id])
        letters, end = self._choose(name, source, chunk, min(end, chunk.end), step, skips)
        for topic in dict.fromkeys(target.name.topic for target, _ in letters):
            rights.produce(topic)
        commands = self._commands(name, partition_id, range(remaining.start, end), letters)
        step.sent_count = sum(await asyncio.gather(*map(self._execute, commands)))
        return step

    def _require_here(self, partition_ids: Iterable[int]) -> None:
        if refused := check_stayed(self._attachment.state, partition_ids):
            raise refused

    async def _execute(self, command: RedriveDeadLetters) -> int:
        return int(await self._writes.execute(lambda: command))

    def _choose(
        self, name: str, source: Partition, chunk: Chunk, end: int, step: RedriveStep, skips: bool
    ) -> tuple[list[tuple[Partition, KafkaRecord]], int]:
        """Return the queue's dead letters before `end`, and the offset at which to continue.

        Each dead letter comes with its target partition.  Refusals are noted in `step`.
        """
        letters = []
        for record in chunk.between(chunk.first, end):
            facts = _facts_of(record)
            if facts.get("group") != name.encode():
                continue
            target = self._target(name, record, facts, record.key)
            if isinstance(target, Partition):
                letters.append((target, record))
                continue
            location = (
                f"offset {record.offset} of {source.name.topic}, partition {source.name.partition},"
            )
            step.refusal = step.refusal or f"the dead letter at {location} cannot go back: {target}"
            if not skips:
                step.ends = {}
                return letters, record.offset
            step.skipped_count += 1
        return letters, end

    def _target(
        self, name: str, record: KafkaRecord, facts: Mapping[str, bytes | None], key: bytes | None
    ) -> Partition | str:
        """Return the partition that a dead letter came from, or why it cannot go there.

        `key` is the letter's key, before any correction.
        """
        if record.value is None and record.key is None and "empty" not in facts:
            return NOT_COPIED
        state = self._attachment.state
        number = (facts.get("partition") or b"")[:9]
        topic = state.topic_by_name((facts.get("topic") or b"").decode(errors="replace"))
        if topic is None or not number.isdigit():
            return "its topic no longer exists"
        target = topic.partitions[int(number) % topic.partition_count]
        if key is not None and topic.settings.configs.has_key_index:
            # The topic may have been created again, with other partitions.
            target = topic.partitions[partition_of_key(key, topic.partition_count)]
        if not isinstance(target, Partition):
            return f"its topic was created again, and the partition is now on shard {target.shard}"
        if state.queues.position(name, target.partition_id) is None:
            return "the queue no longer reads its topic"
        if topic.settings.compaction is not None:
            return "its topic is compacted, so it would replace a newer value of its key"
        return target

    def _commands(
        self,
        name: str,
        source_id: int,
        offsets: range,
        letters: Sequence[tuple[Partition, KafkaRecord]],
    ) -> list[RedriveDeadLetters]:
        """Return the commands that redrive the letters, and together cover all the offsets.

        Each command has an effect only if the command before it had an effect.
        """
        commands = []
        first = offsets.start
        for target_id, run in groupby(letters, lambda each: each[0].partition_id):
            records = [record for _, record in run]
            block = self._block_of(name, records)
            end = records[-1].offset + 1
            commands.append(RedriveDeadLetters(name, source_id, first, end, target_id, block))
            first = end
        if first < offsets.stop:
            commands.append(RedriveDeadLetters(name, source_id, first, offsets.stop))
        return commands

    def _block_of(self, name: str, letters: Sequence[KafkaRecord]) -> Block:
        data = b"".join(
            encode_placed(index, _job_of(name, each)) for index, each in enumerate(letters)
        )
        return Block.from_kafka(encode_batch(data, len(letters), 0, -1, self._clock.wall_ms()))


def _facts_of(letter: KafkaRecord) -> dict[str, bytes | None]:
    return {
        header.removeprefix(DEAD_LETTER_HEADER): fact
        for header, fact in letter.headers
        if header.startswith(DEAD_LETTER_HEADER)
    }


def _job_of(name: str, letter: KafkaRecord) -> bytes:
    headers = [*own_headers(letter), (ONLY_FOR, name.encode())]
    return encode_fields(letter.value, letter.key, headers)
