"""The story of docs/operate/moves.md on real nodes.  `pytest -s` prints the guide's output."""

from contextlib import suppress

import pytest

from distlog import Client
from distlog.errors import StorageFull
from tests.support.process_cluster import until
from tests.system.commands import run, running

DISK_SIZE = 128 << 20
RECORD_SIZE = 200_000
# A reserve and a journal that leave most of the small disk to the records.
SETTINGS = (
    *("--disk-reserve-size", "40MiB"),
    *("--checkpoint-journal-size", "1MiB", "--journal-size-max", "16MiB"),
)
MOVE = "topic move orders --to 1"
CONSENT = "--allow-leaving-first-shard"


def value_at(offset):
    return (b"%d" % offset).ljust(RECORD_SIZE)


async def fill(client):
    """Write until the disk is full, and return the number of records."""
    await client.create_topic("orders")
    count = 0
    with suppress(StorageFull):
        while True:
            await client.produce("orders", value_at(count))
            count += 1
    return count


@pytest.mark.full
async def test_full_cluster_moves_a_topic_and_retires_a_shard(disks, make_cluster):
    cluster = make_cluster(["n1"], *SETTINGS)
    first = cluster["n1"]
    disk = disks.tmpfs(DISK_SIZE)
    first.place(disk.place / "data")
    second = cluster.add_shard()

    async def typed(command, status=0):
        done = await run(*command.split(), "--server", first.address)
        text = done.output.decode() + done.errors
        print(f"$ distlog {command}\n{text}", end="")
        assert done.status == status
        return text

    async def has_space():
        return not (await client.list_shards())[0].is_full and disk.free_size > DISK_SIZE // 3

    async def is_copying():
        status = await client.describe_move()
        return status is not None and status.remaining_size < status.size

    first.start()
    await cluster.shards[0].all_ready()
    async with Client(first.address, timeout_s=3) as client:
        count = await fill(client)
    disk.fill()
    second.start()
    await cluster.all_ready()
    async with Client(first.address) as client:
        assert " full " in await typed("shard list")
        assert CONSENT in await typed(f"{MOVE} --dry-run")
        slow = f"{MOVE} {CONSENT} --rate 1MiB --server {first.address}"
        async with running(*slow.split()) as command:
            await until(is_copying, "the copy begins")
            command.interrupt()
            interrupted = await command.finish()
        assert interrupted.status == 130
        assert "the move continues" in interrupted.errors
        assert "copying" in await typed("shard moves")
        assert "The move" not in await typed("doctor", status=4)
        assert "distlog backup" in await typed(f"{MOVE} {CONSENT} --rate 0")
        await until(has_space, "the source frees the space")
        await typed("shard list")
        assert await client.produce("orders", value_at(count)) == count

        cluster.add_shard().start()
        await cluster.all_ready()
        assert "distlog shard drain 1" in await typed("shard remove 1", status=1)
        assert "shard 1 is empty" in await typed("shard drain 1 --to 2")
        assert "producer ids" in await typed("shard remove 1")
        async with client.consume("orders", end="latest") as records:
            offsets = [each.offset async for each in records if each.value == value_at(each.offset)]
        assert offsets == list(range(count + 1))
