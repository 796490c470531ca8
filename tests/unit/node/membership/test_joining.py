"""A joining node finds the members: it queries, greets, and retries with backoff."""

import asyncio
import logging
from collections.abc import Mapping
from random import Random
from typing import Any

import pytest

from distlog.errors import Unreachable
from distlog.node.membership.joining import (
    DELAY_MAX_S,
    GREETING_DELAY_S,
    RESPONSE_TIMEOUT_S,
    JoinRequester,
)
from tests.support.steady_cluster import (
    on_virtual_time,
)
from tests.support.virtual_loop import VirtualLoop


class Peers:
    """Records the node's calls to its peer network."""

    def __init__(self) -> None:
        self.located: dict[str, tuple[str, int]] = {}
        self.greeted = 0

    def locate(self, node_id: str, address: tuple[str, int]) -> None:
        self.located[node_id] = address

    def greet_unconnected(self) -> None:
        self.greeted += 1


def joined(answers: dict[str, Any], *addresses: str, seconds: float) -> tuple[Peers, list[str]]:
    """Let a node try to join for `seconds`.

    Return its calls to the peer network, and the addresses that it queried.
    """
    peers = Peers()
    asked = []

    async def ask(address: tuple[str, int]) -> Mapping[str, str]:
        asked.append(address[0])
        answer = answers[address[0]]
        if isinstance(answer, Exception):
            raise answer
        if answer is None:
            await asyncio.get_running_loop().create_future()
        found: Mapping[str, str] = answer
        return found

    async def main() -> None:
        places = [(host, 8400) for host in addresses]
        joining = JoinRequester(lambda: places, ask, peers, Random(1))  # type: ignore[arg-type]
        task = asyncio.ensure_future(joining.run())
        loop = asyncio.get_running_loop()
        assert isinstance(loop, VirtualLoop)
        await loop.pass_time(seconds)
        task.cancel()

    on_virtual_time(main)
    return peers, asked


def test_dials_and_keeps_greeting_all_members() -> None:
    members = {"n1": "h1:8401", "n2": "[::1]:8411", "n3": ""}
    peers, asked = joined({"h1": members}, "h1", "h2", seconds=4.5 * GREETING_DELAY_S)
    assert peers.located == {"n1": ("h1", 8401), "n2": ("::1", 8411)}
    assert set(asked) == {"h1"}
    assert peers.greeted == 5


def test_tries_addresses_in_turn_with_backoff(
    caplog: pytest.LogCaptureFixture,
) -> None:
    caplog.set_level(logging.INFO)
    answers = {"h1": Unreachable("h1:8400", "refused"), "h2": OSError("no route")}
    _, asked = joined(answers, "h1", "h2", seconds=60.0)
    assert asked[:4] == ["h1", "h2", "h1", "h2"]
    # Each delay occurs twice, from a quarter of a second up to five.
    assert 60 / DELAY_MAX_S < len(asked) < 30
    told = [each.getMessage() for each in caplog.records]
    assert "address=h1:8400" in told[0]
    assert "no answer from h1:8400" in told[0]
    assert "problem=no route" in told[1]
    levels = [each.levelno for each in caplog.records]
    # Nodes that start together need a moment, so the first messages are not warnings.
    assert levels == sorted(levels)
    assert (levels[0], levels[-1]) == (logging.INFO, logging.WARNING)


def test_silent_member_does_not_block_join() -> None:
    answers = {"h1": None, "h2": {"n2": "h2:1"}}
    peers, asked = joined(answers, "h1", "h2", seconds=RESPONSE_TIMEOUT_S + 2)
    assert asked[:2] == ["h1", "h2"]
    assert peers.located == {"n2": ("h2", 1)}


def test_standalone_node_gets_bootstrap_hint(
    caplog: pytest.LogCaptureFixture,
) -> None:
    caplog.set_level(logging.INFO)
    peers, _ = joined({"h1": {"n1": ""}}, "h1", seconds=1.0)
    assert peers.located == {}
    assert "start the first node with --bootstrap" in caplog.text
