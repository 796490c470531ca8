"""The page of limits has every limit of the listeners, and takes each value from the code."""

import dataclasses
import re
from collections.abc import Iterator
from typing import Any

from distlog.cluster.transport.limits import PeerLimits
from distlog.server.common.limits import ServerLimits
from distlog.server.http.limits import ConsoleLimits
from distlog.server.http.listener import HttpLimits
from distlog.server.kafka.handling.limits import KafkaLimits
from docs.generate.reference import LIMIT, LIMITS

# These intervals do not limit what others may do.
NO_LIMITS = {"redial_delay_min_s", "redial_delay_max_s", "partitions_refresh_interval_s"}


def paths(limits: Any, prefix: str) -> Iterator[str]:
    for field in dataclasses.fields(limits):
        value = getattr(limits, field.name)
        path = f"{prefix}.{field.name}"
        yield from paths(value, path) if dataclasses.is_dataclass(value) else [path]


def test_every_limit_is_on_the_page() -> None:
    expected = {
        path.removeprefix("distlog.")
        for kind in (ServerLimits, KafkaLimits, HttpLimits, ConsoleLimits, PeerLimits)
        for path in paths(kind(), f"{kind.__module__}.{kind.__name__}")
    }
    missing = expected - set(LIMIT.findall(LIMITS.read_text("utf-8")))
    assert {path.rpartition(".")[2] for path in missing} == NO_LIMITS


def test_every_value_comes_from_the_code() -> None:
    cells = re.findall(r"^\| [^|]+ \| ([^|]+) \|", LIMITS.read_text("utf-8"), re.M)
    assert {cell for cell in cells if not LIMIT.fullmatch(cell)} == {"limit"}
