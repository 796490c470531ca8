"""Nodes that start with the same address list find each other.

Each node queries all addresses, and dials the nodes that it needs.
"""

import asyncio
import logging
from random import Random
from typing import Any

import pytest

from distlog.cluster.discovery.view import NodeDescription
from distlog.errors import Unreachable
from distlog.node.membership.joining import RESPONSE_TIMEOUT_S, SEARCH_DELAY_MAX_S, NodeFinder
from distlog.node.membership.known_peers import Verdict
from tests.support.steady_cluster import (
    on_virtual_time,
)
from tests.support.virtual_loop import VirtualLoop


class Peers:
    """Records the node's calls to its peer network."""

    def __init__(self) -> None:
        self.connected_ids: tuple[str, ...] = ()
        self.located: dict[str, tuple[str, int]] = {}
        self.greeted: list[str] = []

    def locate(self, node_id: str, address: tuple[str, int]) -> None:
        self.located[node_id] = address

    def greet_again(self, node_id: str) -> None:
        self.greeted.append(node_id)


def node(name: str, cluster_id: str = "", expect: int = 3) -> NodeDescription:
    return NodeDescription(name, f"{name}-dir", f"{name}:8401", f"{name}:8400", cluster_id, expect)


def judge(found: NodeDescription) -> Verdict:
    if found.expect != 3:
        return Verdict(belongs=False, problem="it expects another number")
    return Verdict(belongs=found.node_id != "later")


def run_finder(
    answers: dict[str, Any], *, seconds: float, rounds: list[list[str]] | None = None
) -> tuple[Peers, NodeFinder, list[str]]:
    """Let n1 search for the given time.  Each answer is a node, an error, or None for silence.

    `rounds` receives the found nodes after each complete round.
    """
    peers = Peers()
    asked = []
    rounds = [] if rounds is None else rounds

    async def ask(address: tuple[str, int], known_as: str = "") -> tuple[NodeDescription, int]:
        asked.append(address[0])
        answer = answers[address[0]]
        if isinstance(answer, Exception):
            raise answer
        if answer is None:
            await asyncio.get_running_loop().create_future()
        return answer, 1

    def made() -> NodeFinder:
        return NodeFinder(
            "n1",
            lambda: [(host, 8400) for host in answers],
            ask,
            peers,  # type: ignore[arg-type]
            Random(1),
            judge=judge,
            is_finished=lambda: len(peers.connected_ids) > 5,
            discovery_finished=lambda found: rounds.append(
                sorted(each.node_id for each in found.values())
            ),
        )

    meetings = [made()]

    async def main() -> None:
        task = asyncio.ensure_future(meetings[0].run())
        loop = asyncio.get_running_loop()
        assert isinstance(loop, VirtualLoop)
        await loop.pass_time(seconds)
        task.cancel()

    on_virtual_time(main)
    return peers, meetings[0], asked


def test_queries_all_and_dials_all_but_itself() -> None:
    peers, finder, _ = run_finder(
        {"h1": node("n1"), "h2": node("n2"), "h3": node("n3", "c1")}, seconds=1
    )
    assert peers.located == {"n2": ("n2", 8401), "n3": ("n3", 8401)}
    assert finder.members == (("h3", 8400),), "only members of a cluster take a request to join"


def test_silent_address_delays_no_other() -> None:
    peers, _, _ = run_finder({"h2": None, "h3": node("n3")}, seconds=RESPONSE_TIMEOUT_S / 2)
    assert peers.located == {"n3": ("n3", 8401)}


def test_complete_round_reports_all_answers() -> None:
    rounds: list[list[str]] = []
    answers = {"a": node("n1"), "b": node("n2", "f00"), "c": None, "d": node("later")}
    run_finder(answers, seconds=RESPONSE_TIMEOUT_S - 0.1, rounds=rounds)
    assert not rounds, "one has not answered yet"
    run_finder(answers, seconds=RESPONSE_TIMEOUT_S + 0.1, rounds=rounds)
    assert rounds == [["later", "n1", "n2"]]


def test_no_addresses_means_no_complete_round() -> None:
    rounds: list[list[str]] = []
    run_finder({}, seconds=1.0, rounds=rounds)
    assert not rounds


def test_backs_off_and_regreets_unconnected_nodes() -> None:
    peers, _, asked = run_finder({"h2": node("n2")}, seconds=60)
    assert 60 / SEARCH_DELAY_MAX_S < len(asked) < 40
    assert peers.greeted == ["n2"] * len(asked)


def test_errors_are_logged_once_unless_transient(
    caplog: pytest.LogCaptureFixture,
) -> None:
    caplog.set_level(logging.INFO)
    answers = {
        "h2": node("n2", expect=5),
        "h3": node("later"),
        "h4": Unreachable("h4:8400", "refused"),
    }
    peers, _, _ = run_finder(answers, seconds=30)
    assert not peers.located
    messages = [each.getMessage() for each in caplog.records]
    assert len(messages) == 2
    assert "address=h2:8400 problem=it expects another number" in messages[0]
    assert "address=h4:8400 problem=no answer from h4:8400" in messages[1]


def test_slightly_late_node_causes_no_warning(
    caplog: pytest.LogCaptureFixture,
) -> None:
    run_finder({"h2": Unreachable("h2:8400", "refused")}, seconds=1.5)
    assert not caplog.records
