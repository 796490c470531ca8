"""A move does to each section of the checkpoint what `SECTIONS` declares.

A new section fails these tests until `fill`, or a function in `BLOCKERS`, gives it a row.
"""

import asyncio
from contextlib import suppress

import msgspec
import pytest

from distlog.errors import InvalidRequest
from distlog.state import tables
from distlog.state.commands import CommitOffsets, ConfigureGroup, SetOffsetLifetime, StoreGroup
from distlog.state.fields import FieldReader
from distlog.state.groups.stored import CommittedOffset, StoredGroup
from distlog.state.groups.timing import KEEP, GroupTiming
from distlog.state.moves import handover
from distlog.state.queues.table import POSITION_HEAD
from distlog.state.shards.records import MovePhase
from distlog.state.tables import SECTIONS, OnMove
from distlog.state.transaction_commands import (
    BeginTransaction,
    Participant,
    StageOffsets,
    TransactionalProducer,
)
from distlog.storage.segment_files import SegmentLimits
from tests.simulation.moves import moving
from tests.simulation.object_store import tiered
from tests.simulation.shards.kafka_client import Kafka
from tests.simulation.shards.kafka_producer import Producer
from tests.simulation.shards.queue_jobs import state_of
from tests.simulation.shards.recoveries import write
from tests.support.faulty_store import TIERED, FaultyStore
from tests.support.registry import add_schema
from tests.support.running import run_by
from tests.support.simulated_client import client_of
from tests.support.simulated_shards import sharded
from tests.support.stories import wait_for_leader
from tests.support.users import user_with

DECLARED = {kind: on_move for section in SECTIONS for kind, on_move in section.kinds.items()}
NAMES = {kind: f"section {kind} ({each.name})" for each in SECTIONS for kind in each.kinds}
# The declarations that `holds` can judge.
CHECKED = (OnMove.CARRIED, OnMove.CENTRAL, OnMove.EVERYWHERE)

three_shards = run_by(sharded, 3, node_count=1)


def kinds_with(*declarations):
    return [kind for kind, each in DECLARED.items() if each in declarations]


# --- Rows for every section ----------------------------------------------------------------------


async def fill(shards):
    """Give every section a row, unless that blocks a move.  All topics are on shard 1."""
    producer = await open_transaction(shards)
    assert not await producer.send(0, b"b", shard=1)
    assert not await producer.end(commit=False)
    await fill_groups(shards, producer)
    async with client_of(shards[0]) as client:
        await fill_gaps(shards, client)
        await fill_queues(shards, client)
        await fill_tombstones(shards, client)
        await client.set_quota(client_id="idle", producer_byte_rate=1_000_000)
    controller = await wait_for_leader(shards[0])
    await add_schema(controller, "s", '"string"')
    await controller.users.set(user_with("jane", "a password"))
    await controller.policy.protect()


async def open_transaction(shards):
    await write(shards, "t")
    producer = Producer(Kafka(shards), version=2)
    assert not await producer.open()
    assert not await producer.send(0, b"a", shard=1)
    return producer


async def fill_groups(shards, producer):
    offsets = (CommittedOffset(state_of(shards[0]).topic_by_name("t").topic_id, 0, 1),)
    transactional = TransactionalProducer(*producer.fields.values())
    writes = (await wait_for_leader(shards[0])).writes
    for command in (
        StoreGroup(StoredGroup("g", 1, "consumer")),
        CommitOffsets("g", "", -1, offsets, only_forward=True, is_mirrored=True),
        BeginTransaction(transactional, (Participant("g"),)),
        StageOffsets(transactional, "g", "", -1, offsets),
        ConfigureGroup("g", GroupTiming(60_000, KEEP)),
        SetOffsetLifetime(1 << 40),
    ):
        await writes.propose_as_leader(command)


async def fill_gaps(shards, client):
    """Trim the first of two aborted records."""
    await shards.wait_until(lambda: rows_of(shards[1])[tables.ABORTED_RANGES], "the abort")
    end = state_of(shards[1]).topic_by_name("t").partitions[0].log.next_offset
    await client.trim_topic("t", start_offset=end - 1)


async def fill_queues(shards, client):
    await write(shards, "jobs", b"retried", b"dead")
    async with client.queue("jobs", group="q") as jobs:
        await (await anext(jobs)).retry(600)
        await (await anext(jobs)).reject("no")


async def fill_tombstones(shards, client):
    await write(shards, "keys", configs={"cleanup.policy": "compact", "max.compaction.lag.ms": 1})
    await client.produce("keys", None, key=b"a")
    await shards.wait_until(lambda: rows_of(shards[1])[tables.TOMBSTONES], "a compaction")


async def archive_segments(shards):
    admin = (await wait_for_leader(shards[0])).admin
    await admin.create_topic("events", SegmentLimits(4096, 16), settings=TIERED, shards=(1,))
    await tiered.put(await wait_for_leader(shards[1]), *range(20))
    await asyncio.sleep(3 * tiered.SETTLE_S)


# For each section that blocks a move: a function that gives it a row on shard 1.
BLOCKERS = {tables.OPEN_RANGES: open_transaction, tables.ARCHIVES: archive_segments}


# --- The checks ----------------------------------------------------------------------------------


def rows_of(group):
    """Return a shard's rows by their kind."""
    return {
        kind: [comparable(kind, row) for row in sorted(rows)]
        for section in SECTIONS
        for kind, rows in zip(section.kinds, section.capture(state_of(group)), strict=True)
    }


def comparable(kind, row):
    """Return a row without its raft indexes, which each shard counts for itself."""
    if kind == tables.QUEUE_POSITIONS:
        fields = FieldReader(row)
        queue = fields.text()
        partition_id, _version, *progress = fields.unpack(POSITION_HEAD)
        return queue, partition_id, progress, fields.rest()
    if kind == tables.QUEUE_TOPICS:
        queue, _started_index, starts = msgspec.msgpack.decode(row)
        return queue, starts
    return row


async def rows_by_shard(shards):
    """Return for each kind a list with the rows of each shard."""
    await asyncio.sleep(1)
    found = [rows_of(each) for each in shards]
    return {kind: [each[kind] for each in found] for kind in DECLARED}


async def move_all(shards, target):
    names = [each.name for each in state_of(shards[0]).topics() if each.name != "default"]
    await moving.start(shards, *names, to=target)


def holds(on_move, before, after, target):
    """Tell whether a declaration fits a section's rows around a move from shard 1 to `target`."""
    of_controller, of_owner, of_other = before
    if on_move is OnMove.CARRIED:
        expected = [of_owner if shard == target else of_other for shard in range(3)]
        return of_owner != of_other and after == expected
    if on_move is OnMove.CENTRAL:
        return before == after == [of_controller, [], []]
    return before == after == [of_controller] * 3


@three_shards
async def test_rows_move_as_declared(shards):
    await fill(shards)
    before = await rows_by_shard(shards)
    for kind in kinds_with(*CHECKED):
        assert any(before[kind]), f"give {NAMES[kind]} a row in `fill`"
    for target in 2, 0, 1:
        await move_all(shards, target)
        await moving.finish(shards)
        after = await rows_by_shard(shards)
        for kind in kinds_with(*CHECKED):
            fitting = [each for each in CHECKED if holds(each, before[kind], after[kind], target)]
            assert fitting == [DECLARED[kind]], (
                f"{NAMES[kind]} is not {DECLARED[kind].name}: shards 0 to 2 had {before[kind]}, "
                f"and have {after[kind]} after a move to shard {target}"
            )


@three_shards
async def test_failed_cutover_keeps_all_rows(shards):
    await fill(shards)
    before = await rows_by_shard(shards)
    with moving.held(MovePhase.SEALED):
        await move_all(shards, 2)
        await moving.reach(shards, MovePhase.SEALED)
        await asyncio.sleep(1)
        await moving.cancel(shards)
    after = await rows_by_shard(shards)
    for kind in kinds_with(*CHECKED):
        assert after[kind] == before[kind], NAMES[kind]


@three_shards
async def test_forgotten_rows_fit_no_declaration(shards, *, monkeypatch):
    monkeypatch.setattr(handover, "_put_queues", lambda *_: None)
    await fill(shards)
    before = await rows_by_shard(shards)
    await move_all(shards, 2)
    await moving.finish(shards)
    after = await rows_by_shard(shards)
    for kind in tables.QUEUES, tables.QUEUE_POSITIONS:
        assert not any(holds(each, before[kind], after[kind], 2) for each in CHECKED)


@pytest.mark.parametrize("kind", kinds_with(OnMove.BLOCKS))
def test_row_blocks_the_move(kind):
    async def story(shards):
        await BLOCKERS[kind](shards)
        assert rows_of(shards[1])[kind]
        with suppress(InvalidRequest):
            await move_all(shards, 0)
        await asyncio.sleep(5)
        move = moving.last_move(shards[0])
        assert move is None or move.ownership is None, f"{NAMES[kind]} has not blocked the move"

    assert kind in BLOCKERS, f"give {NAMES[kind]} a function in `BLOCKERS`"
    store = FaultyStore()
    stores = {"n1": store, "s1n1": store}
    sharded(story, node_count=1, replicated_log=tiered.SETTINGS, stores=stores)


@three_shards
async def test_local_rows_stay(shards):
    assert kinds_with(OnMove.LOCAL) == [tables.CLOCK_STEPS]
    await write(shards, "t")
    shards[1].leader().clock.wall_start_ms += 7_200_000
    before = (await rows_by_shard(shards))[tables.CLOCK_STEPS]
    assert list(map(len, before)) == [0, 1, 0]
    await move_all(shards, 2)
    await moving.finish(shards)
    assert (await rows_by_shard(shards))[tables.CLOCK_STEPS] == before


def test_only_the_bookkeeping_of_moves_is_unchecked():
    assert kinds_with(OnMove.BOOKKEEPING) == [
        tables.SHARD_TABLE,
        tables.METADATA_LOGS,
        tables.OWNERSHIP,
        tables.PARKED,
        tables.MOVE_TABLE,
    ]
