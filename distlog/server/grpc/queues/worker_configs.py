"""Decides whether the settings of a worker become those of its queue.

A queue has one set of settings for all its topics.  If a worker's settings differ from these:

    the worker reads all topics of the queue   the queue takes the worker's settings
    it lacks some topics, and adds a topic     the worker is refused, before it has run any job
    it lacks some topics, and adds none        the queue keeps its settings; the worker is warned

A setting that the worker's program has not chosen counts only where the queue has no value.
A worker of 0.11.0 marks no setting as a default.  Its TOPIC.dead counts as one if the queue has
dead letters per topic.  Otherwise the readers of that topic would see the jobs of all topics.

A worker that names the dead-letter topic "" lets its queue discard failed jobs.  Nothing else does:
programs copy whole settings, so "" in an administrator's call only removes the topic.

A worker can make a queue ordered, but never unordered.  If it asks for an order that the queue does
not get, it is refused.  A worker can neither pause nor resume its queue.
"""

import contextlib
import logging
from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass, replace

from distlog.api.log.v1 import log_pb2
from distlog.base.derived_topics import own_dead_letters
from distlog.base.queue_pause import PAUSED
from distlog.cluster.replicated_log import ReplicatedLog
from distlog.errors import DistlogError, InvalidRequest
from distlog.security.operations import Operation
from distlog.server.common.default_dead_letters import provide_dead_letters
from distlog.server.common.gate import Access
from distlog.server.common.queue_rights import check_hidden
from distlog.server.grpc.handling.requests import check_topic
from distlog.state.queues.settings import (
    CONFIGS,
    DEAD_LETTER_TOPIC,
    LETTERS_PER_TOPIC,
    ORDERED,
    START,
    dead_letter_topic_of,
    dead_letter_topics,
    parse_settings,
)

logger = logging.getLogger("distlog.consensus.queues")

REMEDY = "Use another group, or the same options, or `distlog queue configure`"


@dataclass(frozen=True, slots=True)
class WorkerOffer:
    """The settings that a worker brings to its queue."""

    queue: str
    topics: Sequence[str]
    configs: Mapping[str, str]
    # The names of those `configs` that the worker's program has not chosen.
    defaults: Collection[str]

    @classmethod
    def of(cls, join: log_pb2.JoinQueue, topics: Sequence[str]) -> WorkerOffer:
        """Read a request, without the settings that only an administrator may change."""
        configs = dict(join.configs)
        configs.pop(PAUSED, None)
        if configs.get(ORDERED, "").lower() in ("", "false"):
            configs.pop(ORDERED, None)
        # The default "" would let a queue discard.
        defaults = configs.keys() & set(join.default_configs)
        configs = {name: text for name, text in configs.items() if text or name not in defaults}
        return cls(join.group, topics, configs, defaults & configs.keys())

    @property
    def named_dead_letters(self) -> str | None:
        """The dead-letter topic that the program has chosen; "" to discard, None for no choice."""
        return None if DEAD_LETTER_TOPIC in self.defaults else self.configs.get(DEAD_LETTER_TOPIC)

    @property
    def has_own_dead_letters(self) -> bool:
        """Whether the worker's dead-letter topic is the TOPIC.dead of its first topic."""
        return self.configs.get(DEAD_LETTER_TOPIC) == own_dead_letters(self.topics[0])

    def as_read_by(self, present: Mapping[str, str]) -> WorkerOffer:
        """Return the offer for a queue with these settings, with an unmarked default marked."""
        if present.get(LETTERS_PER_TOPIC) and self.has_own_dead_letters and not self.defaults:
            return replace(self, defaults={DEAD_LETTER_TOPIC})
        return self

    def changes(self, present: Mapping[str, str]) -> dict[str, str]:
        """Return the settings, without the defaults for which the queue has a value."""
        kept = present.keys() & self.defaults
        return {name: text for name, text in self.configs.items() if name not in kept}


def check_default_dead_letters(
    producing: Access, offer: WorkerOffer, configs: Mapping[str, str]
) -> list[str]:
    """Return the default dead-letter topics that a worker's jobs go to, under these settings.

    Raises NotAuthorized unless the worker may write to them.
    """
    if DEAD_LETTER_TOPIC not in offer.as_read_by(configs).defaults:
        return []
    needed = []
    for topic in offer.topics:
        target = dead_letter_topic_of(configs, topic)
        if target in (offer.configs[DEAD_LETTER_TOPIC], own_dead_letters(topic)):
            check_topic(target)
            producing.check(target)
            needed.append(target)
    return needed


def _resulting_configs(log: ReplicatedLog, offer: WorkerOffer) -> dict[str, str]:
    """Return the settings that a queue has if it takes the offer."""
    present = log.queue_admin.configs(offer.queue) or {}
    configs = {**present, **offer.changes(present)}
    if (is_per_topic := _is_per_topic(log, offer, present)) is not None:
        configs[LETTERS_PER_TOPIC] = "true" if is_per_topic else ""
    return configs


def _is_per_topic(
    log: ReplicatedLog, offer: WorkerOffer, present: Mapping[str, str]
) -> bool | None:
    """Tell whether the offer gives each topic its own dead letters; None if it changes nothing."""
    if DEAD_LETTER_TOPIC not in offer.changes(present):
        return None
    is_default = offer.named_dead_letters is None and offer.has_own_dead_letters
    return is_default and log.queue_admin.allows_letters_per_topic


async def offer_configs(
    log: ReplicatedLog, access: Access, producing: Access, sent: WorkerOffer
) -> None:
    """Create a queue or change its settings, unless that would affect jobs of other topics.

    Raises InvalidRequest, NotAuthorized, TopicNotFound if a dead-letter topic is missing, and the
    errors of a write.
    """
    admin = log.queue_admin
    name = sent.queue
    topics = sent.topics
    await log.queues_across_shards.check_order(name, sent.configs)
    await admin.await_changes(name)
    present = admin.configs(name) or {}
    offer = sent.as_read_by(present)
    configs = offer.changes(present)
    resulting = _resulting_configs(log, offer)
    targets = check_default_dead_letters(producing, offer, resulting)
    admin.check_settings(configs)
    known = admin.topics(name)
    has_others = not set(known) <= set(topics)
    if has_others and (conflicts := _conflicts(present, offer)):
        await check_hidden(access, Operation.READ_RECORDS, known)
        # A worker of the last release does not say which of its settings are defaults.
        if offer.has_own_dead_letters and present.get(DEAD_LETTER_TOPIC) not in (None, *topics):
            conflicts.pop(DEAD_LETTER_TOPIC, None)
        if ORDERED in conflicts or (conflicts and not set(topics) <= set(known)):
            problem = f"the queue reads other topics with other settings. {REMEDY}: "
            problem += _listed(conflicts)
            raise InvalidRequest("group", problem)
    if DEAD_LETTER_TOPIC in offer.defaults:
        written = dead_letter_topics(resulting, [*known, *topics])
        if not set(written).isdisjoint(topics):
            raise InvalidRequest("dead_letters", "must not be a topic of the jobs")
        if offer != sent:
            # Such a worker creates only the dead-letter topic that it names.
            await provide_dead_letters(log, access, name, topics)
    elif offer.named_dead_letters:
        targets = [offer.named_dead_letters]
    for target in targets:
        # Raises TopicNotFound.
        log.reads.partition_count(target)
        admin.check_settings({DEAD_LETTER_TOPIC: target})
    if admin.configs(name) is None:
        # With Kafka's default, the queue would skip the jobs that are already waiting.
        configs[START] = configs.get(START) or "earliest"
    if not has_others:
        is_per_topic = _is_per_topic(log, offer, present)
        await admin.configure(name, configs, topics, is_per_topic=is_per_topic)


async def choose_dead_letters(log: ReplicatedLog, access: Access, offer: WorkerOffer) -> None:
    """After a join: give the queue the default dead-letter topics, or let it discard.

    A rejoin counts too, because the leaders of older releases have stored neither.
    """
    name = offer.queue
    named = offer.named_dead_letters
    is_default = named is None and offer.has_own_dead_letters
    if is_default:
        # A refusal, as on a full disk, must not stop the worker.  The next join tries again.
        with contextlib.suppress(DistlogError):
            await _mark_queue_of_one_topic(log, offer)
    if DEAD_LETTER_TOPIC not in offer.configs or is_default:
        await provide_dead_letters(log, access, name, offer.topics)
    elif named == "" and set(log.queue_admin.topics(name)) <= set(offer.topics):
        # After a refusal, as on a full disk, the queue keeps its failed jobs until the next join.
        with contextlib.suppress(DistlogError):
            await log.queue_admin.let_discard(name)


async def _mark_queue_of_one_topic(log: ReplicatedLog, offer: WorkerOffer) -> None:
    """Give a queue dead letters per topic, if its only topic has its own TOPIC.dead anyway.

    Otherwise a later topic would send its letters there too, even after the first one is deleted.
    """
    admin = log.queue_admin
    topics = {*offer.topics, *admin.topics(offer.queue)}
    stored = (admin.configs(offer.queue) or {}).get(DEAD_LETTER_TOPIC)
    if admin.allows_letters_per_topic and set(map(own_dead_letters, topics)) == {stored}:
        await admin.configure(offer.queue, {}, is_per_topic=True)


def warn_of_conflicts(log: ReplicatedLog, offer: WorkerOffer) -> str:
    """Log and return a warning if a queue lacks the settings of its new worker; otherwise ""."""
    conflicts = _conflicts(log.queue_admin.configs(offer.queue) or {}, offer)
    if not conflicts:
        return ""
    # A plain gRPC worker may not show the warning.
    logger.warning(
        "a queue keeps its settings for the sake of its other topics: give the worker another "
        "group, or the same options group=%r topics=%s settings=%r",
        offer.queue,
        ",".join(offer.topics),
        _listed(conflicts),
    )
    return f"the queue keeps {_listed(conflicts)}. {REMEDY}"


def _conflicts(present: Mapping[str, str], offer: WorkerOffer) -> dict[str, str]:
    """Return the queue's value of each setting whose meaning the offer would change."""
    configs = offer.as_read_by(present).changes(present)
    # The stored name may be that of another topic's dead letters.
    topic = offer.topics[0] if len(offer.topics) == 1 else "TOPIC"
    present = {**present, DEAD_LETTER_TOPIC: dead_letter_topic_of(present, topic)}
    old = parse_settings(present)
    new = parse_settings({name: text for name, text in configs.items() if text})
    return {
        name: present.get(name, config.default)
        for name, config in CONFIGS.items()
        if name in configs and getattr(old, config.field) != getattr(new, config.field)
    }


def _listed(configs: Mapping[str, str]) -> str:
    return ", ".join(f"{name}={text or '(none)'}" for name, text in configs.items())
