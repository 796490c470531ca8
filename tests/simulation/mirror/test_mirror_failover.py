"""A failover from another distlog deletes no record early, and gives no schema id twice."""

import asyncio

import pytest

from distlog.errors import NotAuthorized
from distlog.state.configs import MIRROR_PROMOTED, MIRROR_SOURCE
from tests.simulation.mirror.fake_source import DISTLOG_ID, TIME_MS, Stored, simulated
from tests.support.running import run_by

DAY_MS = 86_400_000
THREE = ("n1", "n2", "n3")
OLD = Stored(bytes(3000), time_ms=TIME_MS - 30 * DAY_MS)


async def copy_old_records(sites, limit="retention.ms", value="100000"):
    """Copy ten records with old times, one in each segment.  A group has read the first."""
    sites.source.cluster_id = DISTLOG_ID
    log = sites.source.create("t", configs={limit: value})
    sites.source.commit("g", "t", 1)
    async with sites.running(configs={"segment.bytes": "4096"}):
        for _ in range(10):
            log.append(OLD)
            await asyncio.sleep(0.6)


async def start_after(sites, duration_s):
    await asyncio.sleep(duration_s)
    return (await sites.client.describe_topic("t")).start_offset


@pytest.mark.parametrize("way", ["failover", "promote", "reset"])
@run_by(simulated)
async def test_old_records_stay_for_one_period(sites, *, way):
    await copy_old_records(sites)
    if way == "failover":
        # The leader's time counts, and not that of the command's machine.
        sites.clock.wall_start_ms -= DAY_MS
        await sites.fail_over()
        sites.clock.wall_start_ms += DAY_MS
    elif way == "promote":
        await sites.promote()
    else:
        await sites.client.configure_topic("t", configs={MIRROR_SOURCE: None})
    assert await start_after(sites, 95) == 0
    await sites.client.produce("t", b"new")
    assert await start_after(sites, 30) == 10
    assert await start_after(sites, 100) == 11


@run_by(simulated)
async def test_size_limit_waits_for_as_many_new_records(sites):
    await copy_old_records(sites, "retention.bytes", "10000")
    await sites.fail_over()
    for _ in range(3):
        await sites.client.produce("t", OLD.value)
    assert await start_after(sites, 21) == 0
    for _ in range(3):
        await sites.client.produce("t", OLD.value)
    assert await start_after(sites, 21) == 12


@run_by(simulated)
async def test_operator_can_end_the_period(sites):
    await copy_old_records(sites)
    await sites.fail_over()
    await sites.client.configure_topic("t", configs={MIRROR_PROMOTED: None})
    assert await start_after(sites, 21) == 10


@run_by(simulated, names=THREE, released=("n3",), version="0.7.0")
async def test_older_node_lifts_the_retention(sites):
    await copy_old_records(sites)
    await sites.fail_over()
    assert sites.count("run `distlog topic configure t --set retention.ms=100000`") == 1
    assert await start_after(sites, 21) == 0
    assert await sites.client.produce("t", b"new") == 10


@run_by(simulated, names=THREE)
async def test_absent_node_refuses_no_failover(sites):
    """After their restart, the other nodes do not know the version of the absent one."""
    await copy_old_records(sites)
    await sites.cluster.stop_all()
    await asyncio.gather(sites.cluster["n1"].start(), sites.cluster["n2"].start())
    await sites.fail_over()
    assert await start_after(sites, 21) == 0
    assert await sites.client.produce("t", b"new") == 10


@run_by(simulated)
async def test_new_schemas_skip_the_lost_ids(sites):
    client = sites.client
    await client.register_schema("copied", '"int"')
    for _ in range(2):
        await sites.fail_over()
    assert [each.name for each in await client.list_schemas()] == ["copied"]
    # After a practice failover, the import goes on.
    await client.configure_schemas("later", mode="IMPORT")
    await client.register_schema("later", '"long"', schema_id=2)
    assert 1_000_000 < (await client.register_schema("new", '"string"')).schema_id <= 2_000_002


@run_by(simulated)
async def test_failover_goes_on_without_the_right_to_skip(sites):
    async def refuse(subject, **_):
        raise NotAuthorized("mirror", "administer", subject, request_id="1")

    sites.source.create("t")
    await sites.run(1)
    sites.client.configure_schemas = refuse
    await sites.fail_over()
    assert sites.count("new schemas may get ids that the source has given to others") == 1
    assert await sites.client.produce("t", b"new") == 0


@run_by(simulated)
async def test_nobody_is_told_to_delete_a_live_topic(sites):
    sites.source.create("t").append(b"a")
    sites.source.create("stopped")
    await sites.run(1)
    sites.source.create("stopped")
    async with sites.running():
        await asyncio.sleep(6)
        await sites.fail_over()
        await asyncio.sleep(6)
        sites.lines.clear()
        # The warnings are printed again after ten minutes.
        await asyncio.sleep(600)
    await sites.run()
    assert sites.count("after a failover, stop this command") == 4
    assert not sites.count("delete")
