"""The calls of `log.v1.Queues` that describe and change queues."""

import asyncio
import logging
from collections.abc import Callable, Iterable
from dataclasses import asdict
from functools import partial
from typing import Any

from distlog.api.log.v1 import log_pb2
from distlog.base.queue_pause import PAUSED, has_pause
from distlog.cluster.queues.job_changes import Change, ChangeRequest, NamedJob
from distlog.cluster.queues.job_list import KEY_SIZE_MAX, JobCursor, JobQuery
from distlog.cluster.queues.mirrored import SourceOffset, copied_configs
from distlog.cluster.queues.queue_admin import PartitionView, QueueView
from distlog.cluster.queues.redrive import Correction, LetterRequest, Rights
from distlog.cluster.replicated_log import ReplicatedLog
from distlog.errors import InvalidRequest, NoLeader
from distlog.records.partitions import TopicPartition
from distlog.security.operations import Operation
from distlog.server.common.deadlines import confirm_leadership, read_deadline, write_deadline
from distlog.server.common.gate import DEFAULT_TOPIC, Access
from distlog.server.common.limits import ServerLimits
from distlog.server.common.queue_rights import check_dead_letters, check_hidden, check_new_topic
from distlog.server.grpc.groups.group_service import named_partitions
from distlog.server.grpc.groups.reset_targets import reset_targets
from distlog.server.grpc.handling.context import Call
from distlog.server.grpc.handling.permissions import shown_transaction
from distlog.server.grpc.handling.requests import check_count, check_topic, record_size_max_of
from distlog.server.grpc.log.blocks import WriteRules, block_of_records
from distlog.state.groups.stored import check_group_name
from distlog.state.metadata.dead_letter_gaps import Gap
from distlog.state.metadata.queue_metadata import queue_key
from distlog.state.queues.settings import (
    CONFIGS,
    DEAD_LETTER_TOPIC,
    ORDERED,
    START,
    dead_letter_topics,
    has_order,
)

logger = logging.getLogger("distlog.consensus.queues")

COUNTS = ("waiting_count", "locked_count", "delayed_count", "dead_count", "blocked_count")
# The jobs of one page.  Each may have an error of 16 KiB, and a key of 4 KiB.
JOB_COUNT_DEFAULT = 100
JOB_COUNT_MAX = 200
CHANGES = {
    log_pb2.JOB_CHANGE_RETRY: Change.RETRY,
    log_pb2.JOB_CHANGE_CANCEL: Change.CANCEL,
    log_pb2.JOB_CHANGE_DEAD_LETTER: Change.DEAD_LETTER,
}
# The effects of a dead-letter topic that lacks a shard.
ADDS_PARTITION = "a dead letter there adds one, and Terraform would then replace the topic"
STAYS_UNFINISHED = "a job that fails there stays unfinished"


class QueueAdminCalls:
    """One method for each rpc."""

    def __init__(self, log: ReplicatedLog, limits: ServerLimits) -> None:
        self._log = log
        self._limits = limits

    async def _confirm(self) -> None:
        await confirm_leadership(self._log, self._limits.read_timeout_s)

    async def list_queues(
        self, request: log_pb2.ListQueuesRequest, call: Call
    ) -> log_pb2.ListQueuesResponse:
        """List the queues, each in its own step of the event loop: there may be thousands."""
        await self._confirm()
        response = log_pb2.ListQueuesResponse()
        names = self._log.queue_admin.names()
        if call.access is not None:
            names = sorted(await call.access.allowed(call.access.allows_group, names))
        if request.partial:
            for name in names:
                shards = self._log.queue_admin.data_shards(name)
                if lacking := sorted(filter(self._log.shards.links.problem, shards)):
                    response.queues.add(name=name, unavailable_shards=lacking)
                await asyncio.sleep(0)
            names = sorted(set(names) - {each.name for each in response.queues})
        async for view in self._log.queues_across_shards.describe_all(names):
            gap = self._log.queue_admin.dead_letter_gap(view.name)
            summary = _summary(view, await _visible(view, call.access), gap)
            sources = [self._log.reads.settings(topic).mirror_source for topic in summary.topics]
            summary.is_mirrored = bool(sources) and all(sources)
            response.queues.append(summary)
            await asyncio.sleep(0)
        return response

    async def describe_queue(
        self, request: log_pb2.DescribeQueueRequest, call: Call
    ) -> log_pb2.DescribeQueueResponse:
        """Describe the settings, the workers and the partitions of a queue."""
        await self._confirm()
        view = await self._log.queues_across_shards.describe(request.group)
        partitions = await _visible(view, call.access)
        configs = {name: view.configs.get(name, each.default) for name, each in CONFIGS.items()}
        # Programs copy these settings, and the copy must not end an order or a pause.
        if not has_order(configs):
            del configs[ORDERED]
        if not has_pause(configs):
            del configs[PAUSED]
        response = log_pb2.DescribeQueueResponse(
            queue=_summary(view, partitions, self._log.queue_admin.dead_letter_gap(view.name)),
            configs=configs,
        )
        for member in view.members:
            response.workers.add(
                member_id=member.member_id,
                client_id=member.client_id,
                host=member.client_host.removeprefix("/"),
                locked_count=member.locked_count,
            )
        for each in partitions:
            fields = {
                name: getattr(each, name)
                for name in (*COUNTS, "oldest_age_ms", "start_offset", "end_offset")
            }
            response.partitions.add(**each.partition._asdict(), **fields)
        ranges = [(view.settings.dead_letter_topic, *each) for each in view.letter_ranges]
        for topic, number, first, end in sorted([*ranges, *view.further_letter_ranges]):
            if topic in response.queue.dead_letter_topics:
                response.letter_ranges.add(
                    topic=topic, partition=number, start_offset=first, end_offset=end
                )
        return response

    async def list_jobs(
        self, request: log_pb2.ListJobsRequest, call: Call
    ) -> log_pb2.ListJobsResponse:
        """Return one page of the unfinished jobs in the topics that the caller may consume."""
        if request.count_max > JOB_COUNT_MAX:
            raise InvalidRequest("count_max", f"a page has at most {JOB_COUNT_MAX} jobs")
        count = request.count_max or JOB_COUNT_DEFAULT
        cursor = JobCursor.parse(request.cursor)
        await self._confirm()
        topics = self._log.queue_admin.topics(request.group)
        if call.access is not None:
            allowed = await call.access.allowed(call.access.allows, topics)
            if not allowed:
                # Refuse the call, because an empty list would look like a healthy queue.
                await check_hidden(call.access, Operation.READ_RECORDS, topics)
            topics = sorted(allowed)
        # The job after the page gives the next cursor.
        query = JobQuery(request.group, topics, cursor, count + 1)
        async with read_deadline(self._limits.read_timeout_s):
            jobs = await self._log.queues_across_shards.list_jobs(query)
        response = log_pb2.ListJobsResponse(time_ms=self._log.clock.wall_ms())
        if len(jobs) > count:
            response.cursor = jobs.pop().cursor.text()
        for job in jobs:
            response.jobs.add(
                topic=job.cursor.topic,
                partition=job.cursor.partition,
                offset=job.cursor.offset,
                state=job.state,
                attempt_count=job.attempt_count,
                due_ms=job.due_ms,
                member_id=job.member_id,
                error=job.error,
                blocked_count=job.blocked_count,
                task_name=job.task_name,
                task_id=job.task_id,
                key=job.key,
                is_key_known=job.is_key_known,
            )
        return response

    async def change_jobs(
        self, request: log_pb2.ChangeJobsRequest, call: Call
    ) -> log_pb2.ChangeJobsResponse:
        """Retry or cancel jobs that are not running, and answer for each."""
        if request.change not in CHANGES or not 0 < len(request.jobs) <= JOB_COUNT_MAX:
            raise InvalidRequest("request", f"needs a change, and 1 to {JOB_COUNT_MAX} jobs")
        jobs = list(map(_named_job, request.jobs))
        if len({(each.partition, each.offset) for each in jobs}) < len(jobs):
            raise InvalidRequest("jobs", "must name each job only once")
        subject = call.access.subject if call.access else ""
        asked = ChangeRequest(
            request.group, CHANGES[request.change], jobs, subject, request.dry_run
        )
        await self._confirm()
        async with write_deadline(self._limits.write_timeout_s):
            try:
                answers = await self._log.job_changes.change(asked)
            except NoLeader as error:
                error.transactional_id = shown_transaction(call.access, error.transactional_id)
                raise
        return log_pb2.ChangeJobsResponse(jobs=map(asdict, answers))

    async def configure_queue(
        self, request: log_pb2.ConfigureQueueRequest, call: Call
    ) -> log_pb2.ConfigureQueueResponse:
        """Create a queue unless it exists, and change the named settings."""
        if len(request.configs) > len(CONFIGS):
            raise InvalidRequest("configs", f"a queue has only {len(CONFIGS)} settings")
        admin = self._log.queue_admin
        configs = dict(request.configs)
        dead_letters = configs.get(DEAD_LETTER_TOPIC, "")
        check_topic(dead_letters)
        await self._confirm()
        async with write_deadline(self._limits.write_timeout_s):
            await self._log.queues_across_shards.check_order(request.group, configs)
            await check_dead_letters(admin, call.access, request.group, configs)
            is_new = admin.configs(request.group) is None
            if dead_letters:
                # Raises TopicNotFound.
                self._log.reads.partition_count(dead_letters)
            if is_new and configs.keys() != {PAUSED}:
                # With Kafka's default, the queue would skip the jobs that are already waiting.
                configs[START] = configs.get(START) or "earliest"
            await admin.configure(request.group, configs)
            if PAUSED in configs:
                logger.info(
                    "set the pause of a queue group=%r paused=%s subject=%r",
                    request.group,
                    has_pause(configs),
                    call.access.subject if call.access else "",
                )
            if has_order(configs) or PAUSED in configs:
                # The call may repeat one that has timed out, and then it has proposed nothing.
                await self._log.shards.confirm_applied(queue_key(request.group))
        return log_pb2.ConfigureQueueResponse(is_new=is_new)

    async def reset_queue(
        self, request: log_pb2.ResetOffsetsRequest, call: Call
    ) -> log_pb2.ResetOffsetsResponse:
        """Move a queue to new offsets: earlier records become finished, later ones unfinished."""
        if request.if_version or request.new_offsets:
            raise InvalidRequest("request", "only groups take if_version and new_offsets")
        check_topic(request.topic)
        check_count("partitions", request.partitions)
        await self._confirm()
        view = await self._log.queues_across_shards.describe(request.group)
        response = log_pb2.ResetOffsetsResponse()
        await self._log.queue_admin.require_empty(request.group)
        topics = [request.topic] if request.topic else _topics(view.partitions)
        await check_hidden(call.access, Operation.CHANGE_OFFSETS, topics)
        chosen = list(named_partitions(self._log, topics, request))
        old = {each.partition: each.start_offset for each in view.partitions}
        new = await reset_targets(self._log, chosen, request, self._limits.write_timeout_s)
        if not request.dry_run:
            async with write_deadline(self._limits.write_timeout_s):
                check = partial(check_new_topic, call.access)
                stored = await self._log.queue_admin.reset(request.group, new, check)
                new = dict(zip(new, stored, strict=True))
        for each, offset in new.items():
            response.resets.add(**each._asdict(), old_offset=old.get(each), new_offset=offset)
        return response

    async def delete_queue(
        self, request: log_pb2.DeleteQueueRequest, call: Call
    ) -> log_pb2.DeleteQueueResponse:
        """Delete a queue without workers."""
        await self._confirm()
        async with write_deadline(self._limits.write_timeout_s):
            await self._log.queue_admin.delete(request.group)
        return log_pb2.DeleteQueueResponse()

    async def redrive_queue(
        self, request: log_pb2.RedriveQueueRequest, call: Call
    ) -> log_pb2.RedriveQueueResponse:
        """Take one step of sending dead letters back."""
        await self._confirm()
        rights = Rights(
            _checker(call.access, Operation.READ_RECORDS),
            _checker(call.access, Operation.WRITE_RECORDS),
        )
        if request.HasField("letter"):
            await self._send_letter(request.group, request.letter, rights)
            return log_pb2.RedriveQueueResponse(sent_count=1)
        async with write_deadline(self._limits.write_timeout_s):
            step = await self._log.redrive.step(
                request.group, request.ends, rights, skips=request.skips
            )
        return log_pb2.RedriveQueueResponse(
            ends=step.ends,
            sent_count=step.sent_count,
            skipped_count=step.skipped_count,
            refusal=step.refusal,
        )

    async def _send_letter(self, queue: str, letter: log_pb2.DeadLetter, rights: Rights) -> None:
        check_topic(letter.topic)
        check_topic(letter.job_topic)
        topic = letter.topic or DEFAULT_TOPIC
        job_topic = letter.job_topic or DEFAULT_TOPIC
        rights.consume(topic)
        rights.produce(job_topic)
        correction = None
        if letter.HasField("correction"):
            correction = self._correction(job_topic, letter.correction)
        request = LetterRequest(
            queue, topic, letter.partition, letter.offset, job_topic, correction
        )
        async with write_deadline(self._limits.write_timeout_s):
            await self._log.redrive.send_letter(request)

    def _correction(self, topic: str, record: log_pb2.NewRecord) -> Correction:
        """Check a record like any other for its topic.  Raises InvalidRequest, RecordTooLarge."""
        size_max = record_size_max_of(self._log, self._limits, topic)
        now_ms = self._log.clock.wall_ms()
        block_of_records([record], size_max, size_max, WriteRules(now_ms, now_ms))
        return Correction(
            record.key if record.HasField("key") else None,
            None if record.is_null else record.value,
            tuple((each.name, None if each.is_null else each.value) for each in record.headers),
        )

    async def mirror_queue(
        self, request: log_pb2.MirrorQueueRequest, call: Call
    ) -> log_pb2.MirrorQueueResponse:
        """Give a queue of a standby the settings and the offsets of its source."""
        check_count("topics", request.topics)
        name = request.group
        check_group_name(name)
        configs = copied_configs(request.configs)
        sources = {}
        offsets = {}
        for each in request.topics:
            check_topic(each.topic)
            sources[each.topic] = each.source
            for number, offset in each.offsets.items():
                offsets[TopicPartition(each.topic, number)] = SourceOffset(offset, each.only_back)
        dropped = {each.topic for each in request.topics if each.drops}
        admin = self._log.queue_admin
        copies = self._log.mirrored_queues
        await self._confirm()
        async with write_deadline(self._limits.write_timeout_s):
            await self._log.queues_across_shards.check_order(name, configs)
            await check_dead_letters(admin, call.access, name, configs)
            copies.check(name, sources)
            if not request.dry_run:
                await copies.configure(name, configs)
                await copies.move(name, sources, offsets, partial(check_new_topic, call.access))
                await copies.drop(name, sources, dropped)
        topics = admin.topics(name)
        if call.access is not None:
            topics = sorted(await call.access.allowed(call.access.allows, topics))
        return log_pb2.MirrorQueueResponse(topics=topics)


def _named_job(job: log_pb2.JobRef) -> NamedJob:
    check_topic(job.topic)
    if len(job.key) > KEY_SIZE_MAX:
        raise InvalidRequest("key", f"may have at most {KEY_SIZE_MAX} bytes")
    return NamedJob(
        TopicPartition(job.topic or DEFAULT_TOPIC, job.partition),
        job.offset,
        job.key if job.HasField("key") else None,
        job.attempt_count if job.HasField("attempt_count") else None,
    )


def _checker(access: Access | None, operation: Operation) -> Callable[[str], None]:
    """Return a function that checks a topic for an operation."""
    if access is None:
        return lambda _topic: None
    return access.for_operation(operation).check


async def _visible(view: QueueView, access: Access | None) -> list[PartitionView]:
    """Return the partitions of the topics that the caller may describe."""
    if access is None:
        return list(view.partitions)
    topics = await access.allowed(access.allows, _topics(view.partitions))
    return [each for each in view.partitions if each.partition.topic in topics]


def _topics(partitions: Iterable[PartitionView]) -> list[str]:
    return list(dict.fromkeys(each.partition.topic for each in partitions))


def _summary(
    view: QueueView, partitions: list[PartitionView], gap: Gap | None
) -> log_pb2.QueueSummary:
    counts: dict[str, Any] = {
        name: sum(getattr(each, name) for each in partitions) for name in COUNTS
    }
    summary = log_pb2.QueueSummary(
        name=view.name,
        topics=_topics(partitions),
        worker_count=len(view.members),
        oldest_age_ms=max((each.oldest_age_ms for each in partitions), default=0),
        fullness=view.fullness,
        delay_fullness=view.delay_fullness,
        problem=view.problem,
        is_ordered=view.settings.is_ordered,
        is_paused=view.settings.is_paused,
        dead_letter_topics=dead_letter_topics(view.configs, _topics(partitions)),
        **counts,
    )
    if gap is not None:
        effect = ADDS_PARTITION if gap.adds_partitions else STAYS_UNFINISHED
        summary.dead_letter_risk = f"{gap.problem}, so {effect}"
        summary.dead_letter_remedy = gap.command
    return summary
