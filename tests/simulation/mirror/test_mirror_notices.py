"""`distlog mirror` says what it leaves out or changes, and tells the nodes what stays behind."""

import asyncio

import pytest

from distlog.mirror.preview import preview
from distlog.mirror.values import SourceFailed
from distlog.node.mirror_times import mirror_problems, synced_times_ms
from distlog.server.kafka.steps.acl_view import DENY, Acl, AclOperation, AclResource, Pattern
from distlog.state.configs import LONG_MAX, MIRROR_BEHIND, TRIMS_FINISHED
from tests.simulation.mirror.fake_source import simulated
from tests.support.running import run_by

MINUTE_MS = 60_000


@pytest.mark.parametrize("is_plan", [True, False])
@run_by(simulated)
async def test_omissions_are_named(sites, *, is_plan):
    sites.source.create("t", configs={"segment.ms": "5", "flush.ms": "5"})
    for name in ("_events", "__consumer_offsets"):
        sites.source.create(name)
    options = {"groups": "", "configs": {"flush.ms": "5"}}
    if is_plan:
        assert await preview(sites.mirror(**options)) == []
    else:
        await sites.promote(**options)
    assert sum(line.endswith("settings that are not copied: segment.ms") for line in sites.lines)
    assert sites.count("--set NAME=VALUE adds")
    assert "topics that are left out (--topics '.*' adds them): _events" in sites.lines
    assert sites.count("exactly one name adds it): __consumer_offsets")


@run_by(simulated)
async def test_plan_names_the_acls_that_would_be_refused(sites):
    sites.source.create("t")
    reading = Acl(AclResource.TOPIC, "t", Pattern.PREFIXED, "User:CN=a,O=b", AclOperation.READ)
    sites.source.acl_answer = [
        reading,
        reading._replace(permission=DENY),
        reading._replace(permission=DENY, host="10.0.0.1"),
        reading._replace(operation=AclOperation.DELETE),
        reading._replace(resource=0),
    ]
    assert await preview(sites.mirror(groups="")) == []
    assert sites.count("ACLs are not copied: the source has 5 ACLs") == 1
    assert sites.count("would refuse") == 3
    assert sites.count("(Deny User:CN=a,O=b Read on Topic t* from 10.0.0.1): rules are for every")
    assert sites.count("(Allow User:CN=a,O=b Delete on Topic t*): the policy grants Alter")
    sites.source.acl_answer = [reading._replace(name=f"t{each}") for each in range(1001)]
    await preview(sites.mirror(groups=""))
    assert sites.count("need 1001 rules") == 1
    sites.source.acl_answer = SourceFailed("no right")
    assert await preview(sites.mirror(groups="")) == []
    assert "ACLs are not copied, and were not checked: no right" in sites.lines


@run_by(simulated)
async def test_pattern_skips_kafkas_own_topics(sites):
    for name in ("_events", "__consumer_offsets", "__transaction_state"):
        sites.source.create(name)
    await sites.run(1, topics=".*")
    await sites.run(1, topics="__transaction_state")
    names = {each.name for each in await sites.client.list_topics()}
    assert names == {"default", "_events", "__transaction_state"}
    await sites.fail_over(topics=".*")
    assert sites.lines[-1] == "promoted 2 topics"


@run_by(simulated)
async def test_foreign_settings_stop_no_topic(sites):
    configs = {"cleanup.policy": "compact", "delete.retention.ms": "-1", "retention.ms": "soon"}
    sites.source.create("t", configs=configs).append(b"a")
    await sites.run(11, configs={TRIMS_FINISHED: "true"})
    await sites.assert_equal("t")
    topic = await sites.client.describe_topic("t")
    assert (topic.delete_retention_ms, topic.retention_age_ms) == (LONG_MAX, 0)
    assert sites.count("retention.ms=soon has no equivalent here") == 1
    assert sites.count(f"--set {TRIMS_FINISHED}=true is left out") == 1
    assert not sites.count("as at the source")


@run_by(simulated)
async def test_refused_change_takes_the_value_that_deletes_less(sites):
    log = sites.source.create("t")
    await sites.run(1, configs={TRIMS_FINISHED: "true"})
    sites.source.by_name["t"].configs.update({"cleanup.policy": "compact", "retention.ms": "77"})
    log.append(b"a")
    await sites.run(11)
    await sites.assert_equal("t")
    topic = await sites.client.describe_topic("t")
    assert (topic.cleanup_policy, topic.retention_age_ms) == ("", 77)
    assert sites.count("topic t cannot have cleanup.policy=compact here") == 1


@run_by(simulated)
async def test_plan_names_lower_limits(sites):
    sites.source.create("t", configs={"max.message.bytes": "9000000", "retention.ms": "-1"})
    assert await preview(sites.mirror(groups="", configs={"retention.ms": "5"})) == []
    assert sites.count("topic t: max.message.bytes is 7340032 here, and 9000000 at the source")
    assert sites.count("topic t: retention.ms is 5 here, and -1 at the source")


@pytest.mark.parametrize("missing", ["the topics 'wide'", "some groups", "some schemas"])
@run_by(simulated)
async def test_nodes_hear_what_stays_behind(sites, *, missing):
    sites.source.create("a")
    sites.source.create("b")
    if "topics" in missing:
        sites.source.create("wide", 10_000)
    elif "groups" in missing:
        sites.source.commit("bell\a", "a", 0)
    else:
        sites.schema_problems.append("schema 7 has rules")
    log = sites.cluster.leader().log
    await sites.run(16)
    assert mirror_problems(log) == ""
    # A later run keeps the time at which the problem began.
    since_ms = sites.clock.wall_ms() - 31 * MINUTE_MS
    await sites.client.configure_topic("a", configs={MIRROR_BEHIND: f"{since_ms} anything"})
    await sites.run(16)
    assert mirror_problems(log).endswith(f"incomplete for 31 minutes, and is missing {missing}")
    assert min(synced_times_ms(log).values()) == since_ms
    sites.source.by_name.pop("wide", None)
    sites.source.positions.clear()
    sites.schema_problems.clear()
    await sites.run(16)
    assert mirror_problems(log) == ""
    assert min(synced_times_ms(log).values()) > since_ms


@run_by(simulated)
async def test_failover_names_what_stayed_behind(sites):
    sites.source.create("t")
    sites.schema_problems.append("schema 7 has rules")
    await sites.run(16)
    (error,) = await sites.failover_errors()
    assert error.startswith("not copied since")
    assert error.endswith(": some schemas")
    assert MIRROR_BEHIND not in (await sites.client.describe_topic("t")).configs


def append_after_gap(log):
    """Append a record after an offset that a compaction has emptied."""
    log.end += 1
    log.append(b"after the gap")


@run_by(simulated)
async def test_gap_after_a_short_pause_blocks_the_promotion(sites):
    brief = {"cleanup.policy": "compact", "delete.retention.ms": "1000"}
    with_gaps = [
        sites.source.create("brief", configs=brief),
        sites.source.create("long", configs=brief | {"delete.retention.ms": "600000"}),
    ]
    whole = sites.source.create("whole", configs=brief)
    sites.source.create("idle", configs=brief)
    async with sites.running():
        for _ in range(30):
            append_after_gap(with_gaps[0])
            await asyncio.sleep(1)
        assert not sites.count("was behind")
        sites.source.is_down = True
        for log in with_gaps:
            append_after_gap(log)
        whole.append(b"during the pause")
        await asyncio.sleep(30)
        sites.source.is_down = False
        await asyncio.sleep(11)
    assert sites.count("was behind") == sites.count("topic brief was behind") == 1
    await sites.assert_equal("brief")
    # Later runs find the topic caught up.
    await sites.run(16)
    reason = await sites.refusal(groups="")
    assert f"`distlog topic configure brief --unset {MIRROR_BEHIND}`" in reason
    await sites.client.configure_topic("brief", configs={MIRROR_BEHIND: None})
    await sites.promote(groups="")


@run_by(simulated)
async def test_promotion_notices_missed_tombstones_itself(sites):
    brief = {"cleanup.policy": "compact", "delete.retention.ms": "60000"}
    log = sites.source.create("t", configs=brief)
    await sites.run(1)
    append_after_gap(log)
    await asyncio.sleep(61)
    for _ in range(2):
        assert "may keep keys that the source has deleted" in await sites.refusal(groups="")
    (error,) = await sites.failover_errors()
    assert error.endswith("some tombstones of t")


@run_by(simulated)
async def test_prompt_promotion_misses_no_tombstones(sites):
    brief = {"cleanup.policy": "compact", "delete.retention.ms": "60000"}
    log = sites.source.create("t", configs=brief)
    await sites.run(100)
    append_after_gap(log)
    await sites.promote(groups="")
    await sites.assert_equal("t")


@run_by(simulated)
async def test_overtaken_empty_copy_says_so(sites):
    trimmed = sites.source.create("trimmed")
    trimmed.start = trimmed.end = 5
    log = sites.source.create("t")
    await sites.run(1)
    log.append(b"a", b"b", b"c")
    log.cut(2, 3)
    await sites.run(1)
    assert sites.count("topic t: the source deleted the offsets 0 to 1 of partition 0") == 1
    assert sites.count("the source deleted") == 1
