"""The commands and the sync client, with one address of a data shard of real processes."""

import asyncio
import json

import pyarrow as pa
import pyarrow.parquet as pq
import pytest

from distlog import Client, Rule, SyncClient
from distlog.errors import NotAuthenticated, NotAuthorized
from tests.support.commands import distlog
from tests.support.issuer import running_issuer

LINES = [f"{number:02}" for number in range(40)]


async def two_shards(make_cluster, *settings):
    cluster = make_cluster(("n1",), *settings)
    cluster.add_shard()
    cluster.start()
    await cluster.all_ready()
    return cluster


def use_sync_client(address):
    with SyncClient(address) as client:
        client.create_topic("rows", partition_count=2, shards="all")
        schema = {"type": "record", "name": "Row", "fields": [{"name": "id", "type": "string"}]}
        client.register_schema("rows-value", schema)
        client.write_frame("rows", pa.table({"id": LINES}), key="id", format="registry")
        assert sorted(pa.table(client.scan("rows", format="registry"))["id"].to_pylist()) == LINES
        with client.consume("rows", group="sync", end="latest") as records:
            assert sorted(client.decode(each)["id"] for each in records) == LINES
        with client.producer("rows") as producer:
            for line in LINES:
                producer.produce(b"new", key=line.encode())
        with client.table("rows") as table:
            assert dict(table) == {line.encode(): b"new" for line in LINES}


async def test_commands_on_two_shards(make_cluster, tmp_path):
    cluster = await two_shards(make_cluster, "--default-shards", "1")
    address = cluster["s1n1"].address

    async def run(command, stdin="", *, fails=False):
        done = await distlog(*command.split(), "--server", address, stdin=stdin.encode())
        print(command, done.output.decode(), done.error, sep="\n")
        assert bool(done.code) == fails
        return done.error if fails else done.output.decode()

    assert "on shard 1" in await run("topic create t")
    assert "shard 5" in await run("topic create u --shards 5", fails=True)
    split = "topic configure t --partitions 2 --shards all"
    assert "give --allow-split" in await run(split, fails=True)
    assert "on shards 0,1" in await run(f"{split} --allow-split")
    await run("produce --topic t", "\n".join(LINES))
    assert sorted((await run("consume --topic t")).split()) == LINES
    assert sorted((await run("consume --topic t --group g")).split()) == LINES
    assert "SHARD" in await run("topic describe t")
    assert "0,1" in await run("topic list")
    partitions = json.loads(await run("topic describe t --json"))["partitions"]
    assert [each["shard"] for each in partitions] == [1, 0]
    await asyncio.to_thread(use_sync_client, address)
    await run("bench produce --topic rows --count 100 --warm-up 0")

    export = f"export t {tmp_path / 'export'}"
    await run(export)
    assert sum(pq.read_metadata(each).num_rows for each in tmp_path.rglob("*.parquet")) == 40
    (path,) = (tmp_path / "export").rglob("settings.json")
    path.write_text(path.read_text().replace((await cluster.status("s1n1")).cluster_id, "earlier"))
    assert "shard 1 was replaced" in await run(export, fails=True)

    cluster.kill("s1n1")
    address = cluster["n1"].address
    assert len((await run("consume --topic t --partition 1")).split()) == 20
    assert "offset 20" in await run("topic trim t --partition 1 --before end")
    for command in ("topic list", "topic describe t", "consume --topic t", export):
        assert "shard 1 is not available" in await run(f"{command} --timeout 1", fails=True)


async def test_logins_hold_on_every_shard(make_cluster):
    with running_issuer() as issuer:
        flags = (*issuer.flags, "--insecure-passwords", "--acl-administrators", "oidc:root")
        cluster = await two_shards(make_cluster, *flags)

        def client(**login):
            return Client(cluster["s1n1"].address, insecure_passwords=True, **login)

        async with (
            client(token=issuer.token("root")) as root,
            client(user="alice", password="a long password") as alice,
            client(token=lambda: issuer.token("bob")) as bob,
            client() as stranger,
        ):
            await root.create_topic("t", shards=1)
            await root.set_user("alice", "a long password")
            await root.change_policy(
                add=[
                    Rule("oidc:root", "*", "*"),
                    Rule("alice", "t", "produce"),
                    Rule("oidc:bob", "t", "consume"),
                ]
            )
            async with alice.producer("t") as producer:
                await producer.produce(b"x")
            assert (await bob.read("t", 0)).value == b"x"
            for call in (alice.read("t", 0), bob.produce("t", b"")):
                with pytest.raises(NotAuthorized):
                    await call
            await root.remove_user("alice")
            with pytest.raises(NotAuthenticated):
                await alice.produce("t", b"")
            with pytest.raises(NotAuthorized, match="may not produce"):
                await stranger.produce("t", b"")
