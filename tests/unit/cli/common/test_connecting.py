"""The messages that a command prints while it waits for the cluster."""

from pathlib import Path

import pytest

from distlog.cli.common import connecting
from distlog.cli.common.connecting import SERIES_GAP_S, SILENCE_MAX_S, WaitNotice
from distlog.cli.records import produce
from distlog.client import Client
from distlog.client.transport.routing import ASK_TIMEOUT_S
from distlog.errors import NoLeader, Unreachable
from distlog.node.membership.member_calls import members_at
from tests.support.commands import parsed
from tests.support.fake_cluster import FakeCluster
from tests.support.running import run
from tests.unit.client.transport.forwarder import Forwarder

NO_LEADER = NoLeader(problem="an election is under way", retry_delay_s=1.0)


class SetClock:
    def __init__(self) -> None:
        self.now = 100.0

    def __call__(self) -> float:
        return self.now


def test_long_wait_is_reported_once(
    capsys: pytest.CaptureFixture[str],
) -> None:
    clock = SetClock()
    waiting = WaitNotice(clock)

    def said(pause_s: float) -> str:
        clock.now += pause_s
        waiting.failed(NO_LEADER)
        return capsys.readouterr().err

    assert said(0.0) == said(SILENCE_MAX_S - 0.1) == ""
    # The gap means that a call succeeded in between.
    assert said(SERIES_GAP_S + 0.1) == said(1.0) == ""
    assert said(SILENCE_MAX_S) == "distlog: waiting for a leader: an election is under way\n"
    assert said(1.0) == said(SERIES_GAP_S + 1) == said(SILENCE_MAX_S) == ""


def test_other_reasons_are_printed_verbatim(
    capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(connecting, "SILENCE_MAX_S", 0.0)
    WaitNotice(SetClock()).failed(Unreachable(addresses="h:1", problem="refused"))
    assert capsys.readouterr().err.startswith(
        "distlog: waiting after an error: no answer from h:1 (refused)"
    )


def test_wait_for_unformed_cluster_is_explained(
    tmp_path: Path, capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(connecting, "SILENCE_MAX_S", 0.1)
    reason = "the cluster is not formed yet: waiting for n2, n3"
    path = tmp_path / "lines"
    path.write_bytes(b"one\n")

    async def scenario() -> None:
        async with FakeCluster(node_count=1) as cluster:
            cluster.leader = None
            cluster.election_rounds = 1_000_000
            cluster.problem = reason
            namespace = parsed(produce, cluster, str(path), "--timeout", "1")
            with pytest.raises(NoLeader, match=reason):
                await produce.produce(namespace, produce.ProduceSummary())

    run(scenario())
    (line,) = capsys.readouterr().err.splitlines()
    assert line.startswith("distlog: waiting for a leader: 1 node answered")
    assert line.endswith(reason)


@pytest.mark.slow
async def test_single_questions_reach_a_distant_node() -> None:
    """The handshakes of each new connection take longer than the client's first question may."""
    async with FakeCluster(node_count=1) as cluster, Forwarder(cluster.addresses[0]) as network:
        cluster.nodes[0].address = network.address
        network.handshake_s = 1.1 * ASK_TIMEOUT_S
        async with Client(network.address) as client:
            await connecting.reach(client, timeout_s=5, retry_for_s=0)
            (server,) = await client.servers()
        async with Client(network.address) as client:
            assert (await client.node_status(network.address)).node_id == server.node_id
        assert server.node_id in await members_at(network.address)
