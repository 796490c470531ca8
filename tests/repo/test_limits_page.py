"""The tables in docs/operate/limits.md match the code, and include every limit of the network ports."""

from __future__ import annotations

import dataclasses
import importlib
import re
from typing import Any

import pytest

from distlog.cluster.transport.limits import ChannelLimits, PeerLimits
from distlog.server.common.limits import ServerLimits
from distlog.server.http.listener import HttpLimits
from distlog.server.kafka.limits import KafkaLimits
from tests.support.paths import ROOT

PAGE = ROOT / "docs" / "operate" / "limits.md"
ROW = re.compile(r"^\| ([^|]+) \| ([\d.,]+(?: (?:KiB|MiB|s))?) \| ([^|]+) \| `([\w.]+)` \|$", re.M)
# A node's own dial and poll intervals do not limit what others may do.
NO_LIMITS = {"redial_delay_min_s", "redial_delay_max_s", "partitions_refresh_interval_s"}


def rows() -> dict[str, str]:
    """Return the documented limits, keyed by their location in the code."""
    return {where: limit for _, limit, _, where in ROW.findall(PAGE.read_text("utf-8"))}


def value_of(where: str) -> Any:
    """Return the value at a dotted path below distlog.  A class stands for its default instance."""
    names = where.split(".")
    for count in range(len(names) - 1, 0, -1):
        try:
            found: Any = importlib.import_module("distlog." + ".".join(names[:count]))
        except ModuleNotFoundError:
            continue
        for name in names[count:]:
            found = getattr(found, name)
            found = found() if isinstance(found, type) else found
        return found
    raise AssertionError(f"there is no {where}")


def shown(where: str, value: float) -> str:
    """Return a limit as the page writes it, by the unit that its name ends with."""
    name = where.rpartition(".")[2].lower()
    if name.endswith("_s"):
        return f"{value:g} s"
    if "size" in name:
        size = int(value)
        unit, text = (1 << 20, "MiB") if size % (1 << 20) == 0 else (1 << 10, "KiB")
        assert size % unit == 0
        return f"{size // unit} {text}"
    return f"{value:,}"


@pytest.mark.parametrize("where", rows())
def test_documented_limit_matches_code(where: str) -> None:
    assert rows()[where] == shown(where, value_of(where))


def test_every_port_limit_is_documented() -> None:
    expected = {
        f"server.limits.ServerLimits.{each.name}" for each in dataclasses.fields(ServerLimits)
    }
    expected |= {
        f"monitoring.http.HttpLimits.{each.name}" for each in dataclasses.fields(HttpLimits)
    }
    expected |= {
        f"kafka.limits.KafkaLimits.{each.name}" for each in dataclasses.fields(KafkaLimits)
    }
    for each in dataclasses.fields(PeerLimits):
        value = getattr(PeerLimits(), each.name)
        inner = (
            [f".{field.name}" for field in dataclasses.fields(value)]
            if isinstance(value, ChannelLimits)
            else [""]
        )
        expected |= {f"peer.limits.PeerLimits.{each.name}{name}" for name in inner}
    left_out = {where.rpartition(".")[2] for where in expected - rows().keys()}
    assert left_out == NO_LIMITS


def test_every_table_row_is_parsable() -> None:
    tables = PAGE.read_text("utf-8").partition("## Limits")[2].partition("\n## ")[0]
    headings = re.findall(r"^### ", tables, re.M)
    assert len(re.findall(r"^\| ", tables, re.M)) == len(rows()) + len(headings)
