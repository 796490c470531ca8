"""The page of limits has the limits that clients notice, and takes each value from the code."""

import dataclasses
import re

from distlog.server.common.limits import ServerLimits
from distlog.server.http.limits import ConsoleLimits
from distlog.server.http.listener import HttpLimits
from distlog.server.kafka.handling.limits import KafkaLimits
from docs.generate.reference import LIMIT, LIMITS

# Internal buffers and waits, which only the comment at each field documents.
INTERNAL = {
    "ServerLimits.partitions_refresh_interval_s",
    "ServerLimits.watch_count_max",
    "KafkaLimits.backlog_unread_size_max",
    "KafkaLimits.bad_record_count_max",
    "KafkaLimits.fetch_session_idle_s",
    "KafkaLimits.fetch_sessions_size_max",
    "KafkaLimits.request_timeout_if_full_s",
    "KafkaLimits.unread_size_max",
}


def test_every_limit_of_a_client_is_on_the_page() -> None:
    expected = {
        f"{kind.__name__}.{field.name}"
        for kind in (ServerLimits, KafkaLimits, HttpLimits, ConsoleLimits)
        for field in dataclasses.fields(kind)
    }
    paths = LIMIT.findall(LIMITS.read_text("utf-8"))
    shown = {".".join(path.split(".")[-2:]) for path in paths}
    assert expected - shown == INTERNAL


def test_every_value_comes_from_the_code() -> None:
    cells = re.findall(r"^\| [^|]+ \| ([^|]+) \|", LIMITS.read_text("utf-8"), re.M)
    assert {cell for cell in cells if not LIMIT.fullmatch(cell)} == {"limit"}
