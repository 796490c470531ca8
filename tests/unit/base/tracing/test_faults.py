"""Traces while nodes fail: every span ends once with an outcome, and none stays open forever."""

import asyncio
from collections.abc import Awaitable, Callable
from typing import Any

import pytest

from distlog.base.tracing.spans import SERVED
from distlog.cluster.raft.entry_traces import DISCONNECTED
from distlog.errors import OutcomeUnknown
from distlog.records.block import Block
from distlog.state.results import AppendResult
from tests.support.fake_spans import FakeSpan, FakeTracer
from tests.support.partitions import DEFAULT
from tests.support.running import run_by
from tests.support.simulated_cluster import SimulatedCluster
from tests.support.steady_cluster import (
    append,
    on_virtual_time,
    started_cluster,
)
from tests.support.stories import followers

Story = Callable[[SimulatedCluster, FakeTracer], Awaitable[None]]


def with_tracer(story: Story) -> None:
    async def main() -> None:
        tracer = FakeTracer()
        cluster = await started_cluster(tracer=tracer)
        await story(cluster, tracer)
        await cluster.stop_all()
        assert [span for span in tracer.open if span.name != "a call"] == []

    on_virtual_time(main)


def produce(cluster: SimulatedCluster, tracer: FakeTracer) -> asyncio.Future[AppendResult]:
    """Propose a record within a traced call."""
    token = SERVED.set(FakeSpan(tracer, "a call"))
    try:
        return cluster.leader().log.writes.propose_append(DEFAULT, Block.from_records([b"x"]))
    finally:
        SERVED.reset(token)


def is_quiet(cluster: SimulatedCluster) -> bool:
    """Tell whether no node is tracing any entry."""
    groups = [machine.replica for machine in cluster.machines.values()]
    return not any(group.traces.is_following for group in groups)


@run_by(with_tracer)
async def test_entry_trace_ends_on_all_nodes(cluster: SimulatedCluster, tracer: FakeTracer) -> None:
    await produce(cluster, tracer)
    await cluster.loop.until(lambda: is_quiet(cluster))
    names = [span.name for span in tracer.spans]
    counts = {name: names.count(name) for name in ("propose", "append", "replicate", "apply")}
    assert counts == {"propose": 1, "append": 3, "replicate": 2, "apply": 3}
    assert {span.problem for span in tracer.spans if span.name in counts} == {""}
    end_calls(tracer)


@run_by(with_tracer)
async def test_isolated_follower_span_ends_on_disconnect(
    cluster: SimulatedCluster, tracer: FakeTracer
) -> None:
    lost, stays = followers(cluster)
    await produce(cluster, tracer)
    await cluster.loop.until(lambda: is_quiet(cluster))
    before = len(tracer.spans)
    cluster.network.partition([lost.name], [cluster.leader().name, stays.name])
    await produce(cluster, tracer)
    await cluster.loop.until(lambda: is_quiet(cluster))
    ended = [span.problem for span in tracer.spans[before:] if span.name == "replicate"]
    assert sorted(ended, key=str) == ["", DISCONNECTED]
    cluster.network.heal()
    await cluster.loop.until(lambda: lost.log.reads.extent(DEFAULT).high_watermark == 2)
    assert is_quiet(cluster)
    end_calls(tracer)


@run_by(with_tracer)
async def test_isolated_leader_spans_end_as_unknown(
    cluster: SimulatedCluster, tracer: FakeTracer
) -> None:
    leader = cluster.leader()
    cluster.network.partition([leader.name], [each.name for each in followers(cluster)])
    future = produce(cluster, tracer)
    with pytest.raises(OutcomeUnknown):
        await future
    assert tracer.named("propose") == [OutcomeUnknown.reason]
    cluster.network.heal()
    await cluster.loop.until(lambda: is_quiet(cluster))
    end_calls(tracer)


@run_by(with_tracer)
async def test_next_leaders_entries_are_traced(
    cluster: SimulatedCluster, tracer: FakeTracer
) -> None:
    for _ in range(3):
        await produce(cluster, tracer)
        await cluster.leader().log.admin.transfer_leadership()
        await cluster.loop.until(lambda: cluster.leader() is not None)
    await cluster.loop.until(lambda: is_quiet(cluster))
    assert tracer.named("propose") == ["", "", ""]
    assert len(tracer.named("append")) == 9
    end_calls(tracer)


@run_by(with_tracer)
async def test_unsampled_entry_is_traced_nowhere(
    cluster: SimulatedCluster, tracer: FakeTracer
) -> None:
    await append(cluster, 10, 20)
    assert is_quiet(cluster)
    assert tracer.spans == []


@run_by(on_virtual_time)
async def test_nodes_without_tracer_ignore_contexts() -> None:
    tracer = FakeTracer()
    cluster = await started_cluster()
    await produce(cluster, tracer)
    assert is_quiet(cluster)
    assert [span.name for span in tracer.spans] == ["a call"]
    await cluster.stop_all()


@run_by(with_tracer)
async def test_step_is_not_part_of_call_that_woke_it(
    cluster: SimulatedCluster, tracer: FakeTracer
) -> None:
    """A step serves all calls, so its logs and spans belong to none of them."""
    seen: list[object] = []
    proposals = cluster.leader().log.proposals
    take_entries = proposals.take_entries

    def watched() -> Any:
        seen.append(SERVED.get())
        return take_entries()

    proposals.take_entries = watched
    await produce(cluster, tracer)
    await cluster.loop.until(lambda: is_quiet(cluster))
    assert set(seen) == {None}
    end_calls(tracer)


def end_calls(tracer: FakeTracer) -> None:
    """End the calls' last spans, as the server does."""
    for span in tracer.open:
        if span.name == "acknowledge":
            span.end()
