"""One node and the commands use a store in every way.  CI runs this for each provider."""

import json
from random import Random

import pyarrow as pa
import pyarrow.parquet as pq

from distlog.base.object_store.bucket import PART_SIZE
from distlog.client import Client
from tests.support.stores import new_store_url, store_at
from tests.system.commands import run
from tests.system.stores.stories import TIERED, one_node, read, until_dropped, until_swept, write


async def command(*arguments):
    done = await run(*arguments, "--json")
    assert done.status == 0, done
    return json.loads(done.output)


async def test_tier_export_back_up_prune_and_restore(make_cluster, store_url, tmp_path):
    backups, lake, new_history = (new_store_url(tmp_path / each) for each in ("b", "l", "h"))
    values = [Random(number).randbytes(1_000_000) for number in range(12)]
    old = one_node(make_cluster, store_url)
    old.start()
    await write(old, values=values, configs=TIERED | {"segment.bytes": 10 << 20})
    await until_dropped(old)
    assert max(size for _, size in store_at(store_url).list("")) > PART_SIZE

    await command("export", "events", lake, "--format", "raw", "--server", old.address)
    files = store_at(lake)
    ((key, size),) = (each for each in files.list("") if each.key.endswith(".parquet"))
    assert pq.read_table(pa.BufferReader(files.get(key, 0, size)))["_value"].to_pylist() == values

    first = await command("backup", backups, "--server", old.address)
    await write(old, "later", [b"later"])
    await command("backup", backups, "--server", old.address)
    assert (await command("backup", "prune", backups, "--keep", "1"))["removed"] == [first["name"]]
    await command("backup", "verify", backups)
    async with Client(old.address) as client:
        await client.delete_topic("events")
    await until_swept(store_url)
    old.kill()

    new = one_node(make_cluster, new_history)
    flags = ("--node-id=n1", f"--data-dir={new.data_dir}", f"--object-store={new_history}")
    assert (await command("restore", backups, *flags))["archived_size"] > PART_SIZE
    new.start()
    assert await read(new) == values
    assert await read(new, "later") == [b"later"]
