"""The client logs why a call is waiting."""

import asyncio
from pathlib import Path

import pytest

import distlog
from distlog.client import Client
from distlog.client.transport import waiting
from distlog.errors import (
    LoginExpired,
    NoLeader,
    OutcomeUnknown,
    Overloaded,
    StorageFull,
    TokenKeyMissing,
    TopicNotFound,
    Unreachable,
)
from tests.support.fake_cluster import FakeCluster


@pytest.fixture(autouse=True)
def said_at_once(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(waiting, "SILENCE_MAX_S", 0.0)


async def test_wait_for_server_is_logged(
    monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    async with FakeCluster(node_count=1) as cluster:
        monkeypatch.setenv("DISTLOG_SERVER", cluster.addresses[0])
        await cluster.nodes[0].stop()
        async with Client(timeout_s=0.5) as client:
            with pytest.raises(Unreachable):
                await client.produce(b"x")
        (said,) = caplog.messages
        assert f"problem=no answer from {cluster.addresses[0]}" in said
        assert said.endswith("(the addresses are those in DISTLOG_SERVER)")


@pytest.mark.usefixtures("few_retries")
async def test_wait_for_majority_is_logged_once(caplog: pytest.LogCaptureFixture) -> None:
    async with FakeCluster() as cluster, Client(cluster.addresses) as client:
        cluster.leader = None
        cluster.election_rounds = 1_000_000
        calls = (client.produce(b"x") for _ in range(3))
        errors = await asyncio.gather(*calls, return_exceptions=True)
        assert {type(error) for error in errors} == {NoLeader}
        (said,) = caplog.messages
        assert "start the nodes that are down, because a leader needs a majority" in said


async def test_wait_for_key_index_claims_no_outage(caplog: pytest.LogCaptureFixture) -> None:
    problem = "the key index of orders still lacks 7 records"
    waiting.Waiting().failed(NoLeader(problem, 0), 0.0)
    (said,) = caplog.messages
    assert said.startswith("calls wait until the cluster can serve them: if ")
    assert said.endswith(f"problem={problem}")


@pytest.mark.parametrize("error", [TokenKeyMissing("why", 1), LoginExpired("why")])
async def test_wait_for_login_names_the_issuer(error, caplog: pytest.LogCaptureFixture) -> None:
    waiting.Waiting().failed(error, 0.0)
    (said,) = caplog.messages
    assert said == "calls wait for authentication: check the token and its issuer problem=why"


@pytest.mark.usefixtures("few_retries")
async def test_wait_callback_replaces_logging(caplog: pytest.LogCaptureFixture) -> None:
    told: list[Exception] = []
    async with FakeCluster() as cluster:
        cluster.leader = None
        cluster.election_rounds = 1_000_000
        async with Client(cluster.addresses, on_retry=told.append) as client:
            with pytest.raises(NoLeader):
                await client.produce(b"x")
    assert told
    assert caplog.messages == []


async def test_final_errors_are_not_logged(caplog: pytest.LogCaptureFixture) -> None:
    async with FakeCluster() as cluster, Client(cluster.addresses) as client:
        with pytest.raises(TopicNotFound):
            await client.describe_topic("missing")
    assert caplog.messages == []


async def test_embedded_log_ignores_only_timeouts(
    tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    async with distlog.open(tmp_path, durability="os") as client:
        pauses = client._routing.retry_pauses()
        pauses.next_pause_s(OutcomeUnknown("the node did not answer in time"))
        assert "calls fail" not in caplog.text
        pauses.next_pause_s(NoLeader("it is starting", 0))
        assert "calls wait until the cluster can serve them" in caplog.text


@pytest.mark.parametrize("error", [Overloaded("calls", 10), StorageFull("data")])
async def test_full_node_is_not_called_down(error, caplog: pytest.LogCaptureFixture) -> None:
    waiting.Waiting().failed(error, 0.0)
    (said,) = caplog.messages
    assert said.startswith("calls wait, because a node has answered that it is full or overloaded")
