"""The settings of a queue, under the names of Kafka's share groups.

Only the leader parses the settings.  Applying a command stores their text, and reads only
`ORDERED`, `PAUSED` and the names of the dead-letter topics.
"""

import re
from collections.abc import Callable, Iterable, Mapping
from dataclasses import dataclass
from typing import Any, NamedTuple

from distlog.base.derived_topics import own_dead_letters
from distlog.base.queue_pause import PAUSED
from distlog.errors import InvalidRequest

DURATION = re.compile(
    r"by_duration:P(?:(\d{1,6})D)?(?:T(?:(\d{1,9})H)?(?:(\d{1,9})M)?(?:(\d{1,9})S)?)?",
    re.ASCII | re.IGNORECASE,
)
TOPIC = re.compile(r"[A-Za-z0-9._-]{1,249}")
# The special values of `QueueSettings.start_age_ms`.
EARLIEST = -1
LATEST = 0
START = "share.auto.offset.reset"
DEAD_LETTER_TOPIC = "errors.deadletterqueue.topic.name"
COPIES_RECORDS = "errors.deadletterqueue.copy.record.enable"
ORDERED = "distlog.order.enable"
ISOLATION = "share.isolation.level"
HAS_DELAYS = "distlog.delays.enable"
# A queue has this setting if a worker has asked for no dead-letter topic.  Clients can neither list
# nor set it.
DISCARDS = "distlog.discard.enable"
# A queue has this setting if nobody has named its dead-letter topic.  The letters of each topic
# then go to its own TOPIC.dead, and DEAD_LETTER_TOPIC shows the first of these.  Clients can
# neither list nor set it, and no leader stores it below LETTERS_PER_TOPIC_LEVEL.
LETTERS_PER_TOPIC = "distlog.dead.letters.per.topic"
# A new queue stores these values, and so does a change that restores their default.  Stored queues
# that lack them keep the values in `CONFIGS`.
STORED_DEFAULTS = {ISOLATION: "read_committed", HAS_DELAYS: "true", COPIES_RECORDS: "true"}


@dataclass(frozen=True, slots=True)
class QueueSettings:
    """The parsed settings.  `CONFIGS` has their names and defaults."""

    # Where the queue begins in a new topic: EARLIEST, LATEST, or at the records of this age.
    start_age_ms: int
    reads_committed: bool
    lock_ms: int
    delivery_count_max: int
    # The limit applies to each partition.
    lock_count_max: int
    may_renew: bool
    session_ms: int
    heartbeat_ms: int
    # While this is "", a record that has permanently failed stays unfinished, unless it `discards`.
    dead_letter_topic: str
    # Whether a dead letter has the key and the value of its record.
    copies_records: bool
    # Whether the header `distlog-deliver-at` delays a record.
    has_delays: bool
    # Whether members name their locks to a new leader, which then waits for them before it
    # delivers.
    resumes: bool
    # Whether a record waits until all earlier records with its key are finished.
    is_ordered: bool = False
    # Whether the queue hands out no records.
    is_paused: bool = False
    # Whether a record that has permanently failed is only counted.
    discards: bool = False
    # Whether each topic has its own dead letters.  No rejection then discards a record.
    has_letters_per_topic: bool = False

    def dead_letter_topic_of(self, topic: str) -> str:
        """Return the topic that takes the dead letters of a topic; "" if there is none."""
        return _target(self.dead_letter_topic, self.has_letters_per_topic, topic)


def _number(low: int, high: int) -> Callable[[str], int]:
    def parse(text: str) -> int:
        is_number = text.isascii() and text.isdecimal() and len(text) < 12
        if not is_number or not low <= int(text) <= high:
            raise ValueError(f"must be a number from {low} to {high}")
        return int(text)

    return parse


def _either(no: str, yes: str) -> Callable[[str], bool]:
    def parse(text: str) -> bool:
        if text.lower() not in (no, yes):
            raise ValueError(f"must be {no} or {yes}")
        return text.lower() == yes

    return parse


def _start(text: str) -> int:
    if text == "earliest":
        return EARLIEST
    if text == "latest":
        return LATEST
    found = DURATION.fullmatch(text)
    if found is None or not any(found.groups()):
        raise ValueError("must be earliest, latest, or like by_duration:P1DT2H")
    days, hours, minutes, seconds = (int(each or 0) for each in found.groups())
    return 1000 * (days * 86_400 + hours * 3600 + minutes * 60 + seconds)


def _topic(text: str) -> str:
    if text and not TOPIC.fullmatch(text):
        raise ValueError("must be the name of a topic")
    return text


class Config(NamedTuple):
    """One setting: its field in `QueueSettings`, its default text, and its parser."""

    field: str
    default: str
    # Raises ValueError.
    parse: Callable[[str], Any]


_flag = _either("false", "true")
_isolation = _either("read_uncommitted", "read_committed")
CONFIGS = {
    START: Config("start_age_ms", "latest", _start),
    ISOLATION: Config("reads_committed", "read_uncommitted", _isolation),
    "share.record.lock.duration.ms": Config("lock_ms", "30000", _number(1000, 43_200_000)),
    "share.delivery.count.limit": Config("delivery_count_max", "5", _number(1, 1000)),
    "share.partition.max.record.locks": Config("lock_count_max", "2000", _number(1, 10_000)),
    "share.renew.acknowledge.enable": Config("may_renew", "true", _flag),
    "share.session.timeout.ms": Config("session_ms", "45000", _number(1000, 1_800_000)),
    "share.heartbeat.interval.ms": Config("heartbeat_ms", "5000", _number(100, 600_000)),
    DEAD_LETTER_TOPIC: Config("dead_letter_topic", "", _topic),
    COPIES_RECORDS: Config("copies_records", "false", _flag),
    HAS_DELAYS: Config("has_delays", "false", _flag),
    "distlog.resume.enable": Config("resumes", "false", _flag),
    ORDERED: Config("is_ordered", "false", _flag),
    PAUSED: Config("is_paused", "false", _flag),
}


def has_order(configs: Mapping[str, str]) -> bool:
    """Return `QueueSettings.is_ordered`, without parsing the other settings."""
    return configs.get(ORDERED, "").lower() == "true"


def dead_letter_topic_of(configs: Mapping[str, str], topic: str) -> str:
    """Return `QueueSettings.dead_letter_topic_of`, without parsing the other settings."""
    return _target(configs.get(DEAD_LETTER_TOPIC, ""), bool(configs.get(LETTERS_PER_TOPIC)), topic)


def dead_letter_topics(configs: Mapping[str, str], topics: Iterable[str]) -> list[str]:
    """Return the dead-letter topic in a queue's settings, and those of these topics."""
    targets = (dead_letter_topic_of(configs, each) for each in topics)
    return list(filter(None, dict.fromkeys([configs.get(DEAD_LETTER_TOPIC, ""), *targets])))


def _target(stored: str, is_per_topic: bool, topic: str) -> str:
    return own_dead_letters(topic) if stored and is_per_topic else stored


def parse_settings(configs: Mapping[str, str]) -> QueueSettings:
    """Parse the settings, and use the default for each missing setting.

    Unknown names are ignored, because a later version may have stored them.
    Raises InvalidRequest for an invalid value.
    """
    values = {}
    for name, config in CONFIGS.items():
        try:
            values[config.field] = config.parse(configs.get(name, config.default))
        except ValueError as error:
            raise InvalidRequest(name, str(error)) from None
    discards = DISCARDS in configs and not values["dead_letter_topic"]
    is_per_topic = bool(configs.get(LETTERS_PER_TOPIC))
    return QueueSettings(**values, discards=discards, has_letters_per_topic=is_per_topic)
