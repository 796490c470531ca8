"""The drill of `make test-with PROGRAM=s3`, with default settings.

It writes 2 GiB to a tiered topic, takes a backup that lasts over a minute, prunes, and restores
from S3 to S3.

The drill needs 15 GiB of disk.  This file's name keeps it out of CI.
"""

import asyncio
import contextlib
import json
import shutil
import time
from random import Random

import pytest

from distlog.client import Client
from tests.support.process_cluster import NODE_IDS, until
from tests.support.stores import S3_PORT, new_store_url, store_at
from tests.system.commands import run_in_new_interpreter

RECORD_SIZE = 512 << 10
RECORD_COUNT = 4096
PARTITION_COUNT = 2
TIERED = {"remote.storage.enable": "true", "local.retention.bytes": 1}
# The line to the backups: at this rate, the upload alone takes over a minute.
BYTES_PER_S = 32 << 20
TIMEOUT_S = 900


def value_of(number):
    return Random(number).randbytes(RECORD_SIZE)


@contextlib.asynccontextmanager
async def slow_line(port):
    """Yield a port that leads to the server, and limits what is sent to it."""
    line = asyncio.Lock()

    async def pump(reader, writer, is_limited):
        with contextlib.suppress(ConnectionError), contextlib.closing(writer):
            while data := await reader.read(1 << 20):
                if is_limited:
                    async with line:
                        await asyncio.sleep(len(data) / BYTES_PER_S)
                writer.write(data)
                await writer.drain()

    async def connect(reader, writer):
        from_server, to_server = await asyncio.open_connection("127.0.0.1", port)
        await asyncio.gather(pump(reader, to_server, True), pump(from_server, writer, False))

    async with await asyncio.start_server(connect, "127.0.0.1", 0, limit=1 << 20) as server:
        yield server.sockets[0].getsockname()[1]


async def command(*arguments):
    done = await run_in_new_interpreter(*arguments, "--json", timeout_s=TIMEOUT_S)
    assert (done.status, done.errors) == (0, ""), done
    return json.loads(done.output)


async def write(client, numbers):
    for number in numbers:
        await client.produce(value_of(number), topic="events", partition=number % PARTITION_COUNT)


@pytest.mark.timeout(3 * TIMEOUT_S)
def test_drill_with_default_settings(make_cluster, store_url, tmp_path, figure):
    history_url, new_history_url = (new_store_url(tmp_path / each) for each in ("old", "new"))
    old = make_cluster(NODE_IDS, "--object-store", history_url)
    new = make_cluster(["n1"], "--object-store", new_history_url)

    async def is_moved():
        return all(
            len(list(each.data_dir.rglob("0*.log"))) <= 2 * PARTITION_COUNT + 1 for each in old
        )

    async def story():
        old.start()
        async with Client(old.addresses, timeout_s=60) as client:
            await client.create_topic("events", configs=TIERED, partition_count=PARTITION_COUNT)
            await write(client, range(20))
            first = await command("backup", store_url, "--server", old.addresses)
            await write(client, range(20, RECORD_COUNT))
        await until(is_moved, "the nodes archive", timeout_s=TIMEOUT_S)
        async with slow_line(S3_PORT) as slow_port:
            began = time.monotonic()
            slow_url = store_url.replace(f":{S3_PORT}", f":{slow_port}")
            second = await command("backup", slow_url, "--server", old.addresses)
        backup_s = time.monotonic() - began
        assert backup_s > 60
        pruned = await command("backup", "prune", store_url, "--keep", "1")
        assert (pruned["removed"], pruned["kept"]) == ([first["name"]], [second["name"]])
        assert pruned["freed_size"] > 20 * RECORD_SIZE
        old.kill()
        for node in old:
            shutil.rmtree(node.data_dir)
        for key, _ in (history := store_at(history_url)).list(""):
            history.delete(key)

        began = time.monotonic()
        node = new["n1"]
        flags = (
            "--node-id",
            "n1",
            "--data-dir",
            str(node.data_dir),
            "--object-store",
            new_history_url,
        )
        restored = await command("restore", store_url, *flags)
        figure(f"drill: backup {backup_s:.0f} s, restore {time.monotonic() - began:.0f} s")
        assert restored["archived_size"] > 0.9 * RECORD_SIZE * RECORD_COUNT
        new.start()
        numbers = []
        async with (
            Client(node.address, timeout_s=60) as client,
            client.consume("events", end="latest") as records,
        ):
            async for record in records:
                numbers.append(record.offset * PARTITION_COUNT + record.partition)
                assert record.value == value_of(numbers[-1])
        assert sorted(numbers) == list(range(RECORD_COUNT))

    asyncio.run(story())
