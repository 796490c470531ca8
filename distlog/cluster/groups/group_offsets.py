"""Checks, proposes and reads the committed offsets of consumer groups."""

import asyncio
from collections.abc import Awaitable, Callable, Iterable, Sequence
from dataclasses import replace
from typing import Any, NamedTuple
from weakref import WeakValueDictionary

from distlog.base.levels import MIRROR_MARKS_LEVEL
from distlog.base.runtime import Clock
from distlog.cluster.groups.group_commits import CommitQueue
from distlog.errors import (
    DistlogError,
    GroupMemberUnknown,
    GroupProtocolMismatch,
    InvalidRequest,
    OffsetOutOfRange,
    OffsetsPending,
    PartitionNotFound,
    TopicNotFound,
    causes,
)
from distlog.records.partitions import TopicPartition
from distlog.state.commands import Command, CommitOffsets, DeleteOffsets
from distlog.state.configs import LONG_MAX
from distlog.state.groups.classic import (
    ClassicGroup,
    MemberRefused,
)
from distlog.state.groups.consumer_protocol import (
    decode_subscription,
)
from distlog.state.groups.cooperative import (
    CooperativeGroup,
)
from distlog.state.groups.limits import STORED
from distlog.state.groups.mirror_marks import MirrorMark
from distlog.state.groups.stored import (
    NAME_SIZE_MAX,
    OUTSIDE,
    CommittedOffset,
    StoredMember,
    check_group_name,
)
from distlog.state.machine import StateMachine
from distlog.state.topics import Partition

# Limit on the characters of metadata in one commit.  At four bytes each they still fit an entry.
METADATA_TOGETHER_MAX = 1 << 20
# No valid member id is this long.  Longer ids are cut, because errors repeat them.
MEMBER_ID_LENGTH_MAX = 300
# How long a request waits for the offsets of an open transaction.
UNSTABLE_WAIT_S = 2.0
# The interval at which the waiting request checks the offsets.
UNSTABLE_INTERVAL_S = 0.05

# Returns the stable offsets of partitions of any shard.  Raises ShardUnavailable.
StableOffsets = Callable[[Iterable[TopicPartition]], Awaitable[dict[TopicPartition, int]]]


class NewOffset(NamedTuple):
    """The offset that a client commits for one partition."""

    topic: str
    partition: int
    offset: int
    leader_epoch: int = -1
    metadata: str = ""


class GroupOffsets:
    """The offsets of all groups.  The `GroupCoordinator` knows their members."""

    def __init__(
        self,
        *,
        clock: Clock,
        commits: CommitQueue,
        state: Callable[[], StateMachine],
        lead: Callable[[], None],
        find: Callable[[str], ClassicGroup | CooperativeGroup | None],
        members: Callable[[str], Sequence[StoredMember]],
        execute: Callable[[Callable[[], Command]], Awaitable[Any]],
        confirmed_refusal: Callable[[DistlogError], Awaitable[DistlogError]],
        catch_up: Callable[[], Awaitable[None]],
        stable_offsets: StableOffsets,
    ) -> None:
        """Serve the offsets of a `GroupCoordinator`, which describes the other arguments.

        Args:
            lead: Raises unless this node leads.
            find: Returns a group if it is running.  Raises unless this node leads.
            members: Returns the stored members of a group.  Raises GroupNotFound.
        """
        self._clock = clock
        self._commits = commits
        self._state = state
        self._lead = lead
        self._find = find
        self._members = members
        self._execute = execute
        self._confirmed_refusal = confirmed_refusal
        self._catch_up = catch_up
        self._stable_offsets = stable_offsets
        # Group name -> the lock of `begin_at_end`, while a call uses it.
        self._beginnings: WeakValueDictionary[str, asyncio.Lock] = WeakValueDictionary()

    async def commit(
        self,
        name: str,
        offsets: Sequence[NewOffset],
        *,
        member_id: str = "",
        instance_id: str = "",
        generation: int = OUTSIDE,
        only_forward: bool = False,
        is_mirrored: bool = False,
    ) -> list[DistlogError | None]:
        """Commit a group's offsets.

        Return an error or None for each partition, in order.  Raises the errors of `begin_commit`.
        """
        try:
            refusals, committed = self.begin_commit(
                name,
                offsets,
                member_id=member_id,
                instance_id=instance_id,
                generation=generation,
                only_forward=only_forward,
                is_mirrored=is_mirrored,
            )
            if committed is not None:
                await committed
            elif refusals and refusals[0] is not None:
                # No entry was committed, so nothing has confirmed yet that this node still leads.
                confirmed = await self._confirmed_refusal(refusals[0])
                if confirmed is not refusals[0]:
                    raise confirmed
        except DistlogError as error:
            raise await self._confirmed_refusal(error) from None
        return refusals

    def begin_commit(
        self,
        name: str,
        offsets: Sequence[NewOffset],
        *,
        member_id: str = "",
        instance_id: str = "",
        generation: int = OUTSIDE,
        any_offset: bool = False,
        only_forward: bool = False,
        is_mirrored: bool = False,
    ) -> tuple[list[DistlogError | None], asyncio.Future[None] | None]:
        """Start an offset commit.

        Return an error or None for each partition, in order, and a future for the accepted offsets.

        The future is None if no offset was accepted.  The caller must cancel the future when giving
        up, and pass the future's errors to `confirmed_refusal`.

        Args:
            only_forward: Ignore offsets below the committed offsets.
            is_mirrored: As in `CommitOffsets`.  A cluster of a lower level ignores it.

        Raises the errors of `check_offsets`.
        """
        refusals, command = self.check_offsets(
            name,
            offsets,
            member_id=member_id,
            instance_id=instance_id,
            generation=generation,
            any_offset=any_offset,
        )
        if command is not None and only_forward:
            has_marks = self._state().level >= MIRROR_MARKS_LEVEL
            command = replace(command, only_forward=True, is_mirrored=is_mirrored and has_marks)
        committed = None if command is None else self._commits.add(command)
        return refusals, committed

    def check_offsets(
        self,
        name: str,
        offsets: Sequence[NewOffset],
        *,
        member_id: str = "",
        instance_id: str = "",
        generation: int = OUTSIDE,
        any_offset: bool = False,
    ) -> tuple[list[DistlogError | None], CommitOffsets | None]:
        """Check a member and its offsets.

        Return an error or None for each partition, and the command for the accepted offsets, if
        there are any.  A commit without a member comes from outside the group, and only an empty
        group accepts such a commit.

        Args:
            any_offset: Accept negative offsets and offsets beyond the end, as Kafka does.

        Raises MemberRefused for a classic group; GroupMemberUnknown, GroupGenerationOld,
        GroupNotEmpty, InvalidRequest, Overloaded, and the errors of `GroupCoordinator.join`.
        The errors per partition include GroupMemberUnknown, GroupGenerationOld and
        PartitionNotAssigned.
        """
        group = self._find(name)
        if sum(len(offset.metadata) for offset in offsets) > METADATA_TOGETHER_MAX:
            limit = f"has at most {METADATA_TOGETHER_MAX} characters in one request: divide it"
            raise InvalidRequest("metadata", limit, cause=causes.OFFSET_METADATA_TOO_LARGE)
        if group is None:
            check_group_name(name)
            require_no_queue(self._state(), name)
        found = [self._offset_of(offset, any_offset) for offset in offsets]
        # Kafka's clients may send any member id with a commit from outside.
        member_id = "" if generation == OUTSIDE else member_id[:MEMBER_ID_LENGTH_MAX]
        if generation != OUTSIDE:
            if group is None:
                raise GroupMemberUnknown(name, member_id)
            now = self._clock.monotonic()
            if isinstance(group, ClassicGroup):
                if problem := group.check_commit(member_id, instance_id, generation, now):
                    raise MemberRefused(problem)
            else:
                partitions = (TopicPartition(each.topic, each.partition) for each in offsets)
                refused = [
                    group.check_commit(member_id, generation, each, now) for each in partitions
                ]
                found = [error or each for error, each in zip(refused, found, strict=True)]
        accepted = [each for each in found if isinstance(each, CommittedOffset)]
        refusals = [None if isinstance(each, CommittedOffset) else each for each in found]
        if not accepted:
            return refusals, None
        # The last offset of a repeated partition counts.
        by_partition = {(each.topic_id, each.partition): each for each in accepted}
        return refusals, CommitOffsets(name, member_id, generation, tuple(by_partition.values()))

    async def committed(
        self, name: str, partitions: Sequence[TopicPartition] | None = None
    ) -> dict[TopicPartition, CommittedOffset]:
        """Return a group's committed offsets for `partitions`, or for all partitions if it is None.

        Raises the errors of `lead`.
        """
        self._lead()
        await self._catch_up()
        return self.committed_here(name, partitions)

    def committed_here(
        self, name: str, partitions: Sequence[TopicPartition] | None = None
    ) -> dict[TopicPartition, CommittedOffset]:
        """As `committed`, on any node that has caught up."""
        state = self._state()
        found: dict[TopicPartition, CommittedOffset] = {}
        if partitions is None:
            for committed in state.groups.offsets_of(name):
                topic = state.topic_by_id(committed.topic_id)
                if topic is not None:
                    found[TopicPartition(topic.name, committed.partition)] = committed
            return found
        for partition in partitions:
            topic = state.topic_by_name(partition.topic)
            if topic is not None:
                offset = state.groups.offset_of(name, topic.topic_id, partition.partition)
                if offset is not None:
                    found[partition] = offset
        return found

    def mirror_mark(self, name: str) -> MirrorMark:
        """Return a group's mark.  Call it in the same step in which `committed` returns."""
        return self._state().groups.mirror_mark(name)

    def unstable(self, name: str) -> set[TopicPartition]:
        """Return the partitions for which an open transaction has staged an offset.

        Call it in the same step in which `committed` returns.  A consumer that resumed in such a
        partition would repeat the work of the transaction, if the transaction commits.
        """
        state = self._state()
        return {
            TopicPartition(topic.name, number)
            for topic_id, number in state.transactions.staged.partitions_of(name)
            if (topic := state.topic_by_id(topic_id))
        }

    async def stable(
        self, name: str, partitions: Sequence[TopicPartition] | None = None
    ) -> dict[TopicPartition, CommittedOffset]:
        """As `committed`, but wait while an open transaction may change one of the offsets.

        Raises OffsetsPending after a while.
        """
        deadline_s = self._clock.monotonic() + UNSTABLE_WAIT_S
        while True:
            found = await self.committed(name, partitions)
            unstable = self.unstable(name)
            blocked = unstable if partitions is None else unstable.intersection(partitions)
            if not blocked:
                return found
            if self._clock.monotonic() >= deadline_s:
                raise OffsetsPending(name)
            await asyncio.sleep(UNSTABLE_INTERVAL_S)

    async def begin_at_end(
        self, name: str, topics: Iterable[str], *, member_id: str, generation: int
    ) -> None:
        """Commit the end offsets of all partitions of each topic that the group has no offsets for.

        The commit is atomic, so a partition without an offset must have been added later.
        Raises TopicNotFound, and the errors of `commit`.
        """
        # Members that start at the same time must not overwrite the offsets from which the first
        # member reads.
        async with self._beginnings.setdefault(name, asyncio.Lock()):
            self._lead()
            await self._catch_up()
            topics = list(topics)
            unread = self._unread(name, topics)
            found = await self._stable_offsets(unread)
            # While other shards answered, a member may have committed, or a topic changed.
            ends = [
                CommittedOffset(topic_id, partition.partition, found[partition])
                for partition, topic_id in self._unread(name, topics).items()
                if unread.get(partition) == topic_id
            ]
            if ends:
                try:
                    self._check_cooperative(name, member_id, generation)
                    await self._commits.add(CommitOffsets(name, member_id, generation, tuple(ends)))
                except DistlogError as error:
                    raise await self._confirmed_refusal(error) from None

    def _unread(self, name: str, topics: Iterable[str]) -> dict[TopicPartition, int]:
        """Return the partitions of the topics that a group has no offsets for, with topic ids."""
        state = self._state()
        known = {offset.topic_id for offset in state.groups.offsets_of(name)}
        known.update(topic_id for topic_id, _ in state.transactions.staged.partitions_of(name))
        unread = {}
        for each in topics:
            topic = state.topic_by_name(each)
            if topic is None:
                raise TopicNotFound(each)
            if topic.topic_id not in known:
                unread.update({partition.name: topic.topic_id for partition in topic.partitions})
        return unread

    def _check_cooperative(self, name: str, member_id: str, generation: int) -> None:
        """Raise unless the member is a current member of a cooperative group.

        Raises GroupMemberUnknown, GroupGenerationOld.
        """
        group = self._find(name)
        member_id = member_id[:MEMBER_ID_LENGTH_MAX]
        refused: DistlogError | None = GroupMemberUnknown(name[:NAME_SIZE_MAX], member_id)
        if type(group) is CooperativeGroup:
            refused = group.check(member_id, generation, self._clock.monotonic())
        if refused is not None:
            raise refused

    async def delete(
        self, name: str, partitions: Sequence[TopicPartition]
    ) -> list[DistlogError | None]:
        """Delete a group's committed offsets for some partitions.

        Return an error or None for each partition, in order.

        A partition is refused if a member subscribes to its topic.
        Raises GroupNotFound, and the errors of `GroupCoordinator.join`.
        """
        self._lead()
        subscriptions = {member.subscription for member in self._members(name)}
        read = {topic for each in subscriptions for topic in decode_subscription(each)}
        found: list[tuple[int, int]] = []
        refusals: list[DistlogError | None] = []
        for partition in partitions:
            topic = self._state().topic_by_name(partition.topic)
            refusal: DistlogError | None = None
            if topic is None:
                refusal = TopicNotFound(partition.topic)
            elif not 0 <= partition.partition < topic.partition_count:
                refusal = PartitionNotFound(partition.topic, partition.partition)
            elif partition.topic in read:
                refusal = InvalidRequest("topic", f"members of the group read {partition.topic!r}")
            else:
                found.append((topic.topic_id, partition.partition))
            refusals.append(refusal)
        if found:
            await self._execute(lambda: DeleteOffsets(name, tuple(dict.fromkeys(found))))
        return refusals

    def _offset_of(self, new: NewOffset, any_offset: bool) -> CommittedOffset | DistlogError:
        """Validate an offset, and return either the value to store or the error."""
        state = self._state()
        topic = state.topic_by_name(new.topic)
        if topic is None:
            return TopicNotFound(new.topic)
        partition = topic.partition_at(new.partition)
        if partition is None:
            return PartitionNotFound(new.topic, new.partition)
        if type(partition) is not Partition:
            # Only its own shard knows the end, and a commit must not wait for that shard.
            if not any_offset and not 0 <= new.offset <= LONG_MAX:
                return InvalidRequest("offset", f"{new.offset} is no offset of a record")
        elif not any_offset and not 0 <= new.offset <= partition.log.next_offset:
            # A consumer that resumed at this offset would be reset to another offset, and would
            # skip or repeat records.
            return OffsetOutOfRange(new.offset, partition.start_offset, partition.log.next_offset)
        if len(new.metadata.encode()) > STORED.metadata_size_max:
            problem = f"has at most {STORED.metadata_size_max} bytes for each partition"
            return InvalidRequest("metadata", problem, cause=causes.OFFSET_METADATA_TOO_LARGE)
        epoch = max(new.leader_epoch, -1)
        return CommittedOffset(topic.topic_id, new.partition, new.offset, epoch, new.metadata)


def require_no_queue(state: StateMachine, name: str) -> None:
    """Raise GroupProtocolMismatch if a queue has this name."""
    if name in state.queues.by_name:
        raise GroupProtocolMismatch(name, "a queue")
