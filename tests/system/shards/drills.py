"""The runbooks for shards, typed as written while clients run.  Only `make torture` runs them."""

import asyncio

import pytest

from distlog import Client
from distlog.state.shards.table import PENDING_COUNT_MAX
from tests.support.process_cluster import NODE_IDS, until
from tests.system.commands import run
from tests.system.manual.runbooks import books, filled, run_at_terminal
from tests.system.member_changes import all_vote
from tests.system.shards.drill_clients import running_clients

CONFIGS = {"remote.storage.enable": "true", "local.retention.bytes": 0, "segment.bytes": 65536}
VALUES = [b"%d " % number + bytes(20_000) for number in range(30)]
QUICK = (
    *("--retention-interval-s", "0.1"),
    *("--object-store-sweep-interval-s", "0.2"),
    *("--checkpoint-interval-s", "1"),
)


class Runbook:
    """The commands of one block, for one shard."""

    def __init__(self, cluster, shard, section, block=0):
        self._cluster = cluster
        self.left = list(books()[section, block])
        peers = ",".join(node.peer_address for node in cluster.shards[0])
        self._places = {"N": str(shard), "HOST:PEERPORT": peers}

    def _filled(self, command, node, address, rest=()):
        places = self._places | {"HOST:PORT": address}
        if node:
            places |= {"NODE_ID": node.node_id, "DATA_DIR": str(node.data_dir)}
        return filled(command, places, rest)

    def serve(self, *nodes, address=""):
        command = self.left.pop(0)
        for node in nodes:
            ports = ["--listen", node.address, "--peer-listen", node.peer_address]
            ports += ["--kafka-listen", node.kafka_address]
            node.arguments = self._filled(command, node, address, ports)[1:]
            node.start()

    async def run(self, node=None, *, typed=None, status=0):
        arguments = self._filled(self.left.pop(0), node, node.address if node else "")
        if not {"--server", "--data-dir"} & set(arguments):
            arguments += ["--server", self._cluster.addresses]
        done = await (run_at_terminal(arguments, typed) if typed else run(*arguments))
        print("$ distlog", *arguments, "\n" + done.output.decode())
        assert done.status == status, done
        return done.output.decode()


async def started(make_cluster, *settings):
    cluster = make_cluster(NODE_IDS, *settings, shards=2)
    cluster.serve_kafka()
    cluster.start()
    await cluster.all_ready()
    return cluster


def lose(*nodes):
    for node in nodes:
        node.kill()
    for node in nodes:
        node.wipe()


async def values_of(cluster, topic):
    async with Client(cluster.addresses) as client, client.consume(topic, end="latest") as records:
        return [each.value async for each in records]


async def create_late_topic(cluster):
    async with Client(cluster.addresses) as client:
        await client.create_topic("late", shards=1)
        await client.produce("late", b"a")


@pytest.mark.parametrize(
    ("number", "section"),
    [(0, "Shard 0 is lost"), (1, "A shard is lost")],
    ids=["first", "further"],
)
async def test_recover(make_cluster, figure, number, section):
    cluster = await started(make_cluster)
    shard = cluster.shards[number]
    survivor = shard[await shard.leader()]
    others = [node for node in shard if node is not survivor]
    book = Runbook(cluster, number, section)
    async with running_clients(cluster) as clients:
        kept = clients.values(number)
        survivor.kill()
        await create_late_topic(cluster)
        await clients.go_on()
        lose(*others)
        await clients.write_to(1 - number)
        at_risk = clients.values(number) - kept
        assert f"shard replace {number}" in await book.run(survivor, typed=survivor.node_id)
        book.serve(survivor)
        await shard.all_answer()
        effects = await book.run(survivor, typed=str(number))
        assert ("Lowers the offsets" if number else "Adds the topics: late.") in effects
        book.serve(*others, address=survivor.address)
        await all_vote(shard, *shard.nodes)
        if number == 0:
            assert (await book.run()).count(" ok ") == 2
        assert not book.left
        lost_count = await clients.check(at_risk)
    assert lost_count > 0
    assert await values_of(cluster, "late") == ([] if number else [b"a"])
    figure(f"{len(clients.values(0, 1))} records, {lost_count} in the lost history, none skipped")


async def test_replace_lost_shard(make_cluster, figure):
    cluster = await started(make_cluster)
    shard = cluster.shards[1]
    book = Runbook(cluster, 1, "A shard is lost", 1)
    async with running_clients(cluster) as clients:
        lose(*shard)
        await clients.write_to(0)
        lost = clients.values(1)
        book.serve(*shard, address=shard.addresses)
        assert "records in 0 of its" in await book.run(typed="1")
        assert "s1n3" in await book.run()
        assert not book.left
        assert await clients.check(lost) == len(lost)
    figure(f"{len(clients.values(0, 1))} records, {len(lost)} on the lost shard, none skipped")


async def test_restore_each_shard_alone(make_cluster, tmp_path):
    cluster = make_cluster(("n1",), shards=2)
    cluster.serve_kafka()
    cluster.start()
    await cluster.all_ready()
    (tmp_path / "backups").mkdir()
    url = (tmp_path / "backups").as_uri()
    async with running_clients(cluster) as clients:
        kept = clients.values(0, 1)
        saved = await run("backup", url, "--server", cluster.addresses)
        assert saved.status == 0, saved
        at_risk = set()
        for number, section in enumerate(("Shard 0 is lost", "A shard is lost")):
            await clients.go_on()
            (node,) = cluster.shards[number]
            lose(node)
            book = Runbook(cluster, number, section)
            book.left[0] = f"distlog restore {url} --shard N --data-dir DATA_DIR --node-id NODE_ID"
            await book.run(node)
            at_risk |= clients.values(number) - kept
            book.serve(node)
            await cluster.shards[number].all_answer()
            await book.run(node, typed=str(number))
        assert await clients.check(at_risk) > 0


async def test_shard_stays_down_until_its_list_is_full(make_cluster):
    cluster = await started(make_cluster)
    await create_late_topic(cluster)
    book = Runbook(cluster, 1, "A shard is down")
    async with running_clients(cluster) as clients, Client(cluster.addresses) as client:
        cluster.shards[1].kill()

        async def change_quota(name):
            # gRPC accepts the calls of one connection in turn, so on a busy node many would expire.
            async with Client(cluster.addresses) as own:
                for rate in range(PENDING_COUNT_MAX // 10 + 1):
                    await own.set_quota(client_id=name, producer_byte_rate=1_000_000 + rate)

        await asyncio.gather(*(change_quota(f"idle-{each}") for each in range(10)))
        await client.create_topic("meanwhile")
        deleted = await run(
            "topic", "delete", "late", "--yes", "--timeout", "8", "--server", cluster.addresses
        )
        assert "shard 1" in deleted.errors
        await clients.write_to(0)
        assert "metadata log is full" in await book.run()
        assert "Shard 1 is silent" in await book.run(status=4)
        cluster.start_missing()
        await book.run()
        assert not book.left

        async def has_caught_up():
            shards = await client.list_shards()
            return all((each.state, each.orders_behind) == ("ok", 0) for each in shards)

        await until(has_caught_up, "the list is empty")
        await create_late_topic(cluster)
        assert await values_of(cluster, "late") == [b"a"]
        assert await clients.check() == 0


async def test_tiering_sweeps_on_a_busy_shard(make_cluster, tmp_path):
    store = tmp_path / "store"
    store.mkdir()
    cluster = await started(make_cluster, "--object-store", store.as_uri(), *QUICK)

    async def index_of(shard):
        return (await shard.status(await shard.leader())).applied_index

    async def archived(client, name):
        """Fill a new topic, and return its objects once they are the only copy."""
        before = set(store.rglob("*"))
        await client.create_topic(name, shards=1, configs=CONFIGS)
        topic_id = (await client.describe_topic(name)).topic_id
        for value in VALUES:
            await client.produce(name, value)

        async def is_moved():
            pattern = f"groups/0/topics/{topic_id:020d}/*.log"
            return all(len(list(node.data_dir.glob(pattern))) == 1 for node in cluster.shards[1])

        await until(is_moved, "only the last segment is local")
        return [each for each in set(store.rglob("*")) - before if each.stat().st_size > 20_000]

    async with Client(cluster.addresses) as client:
        await client.create_topic("busy", shards=1)
        for _ in range(2000):
            await client.produce("busy", b"x")
        async with running_clients(cluster) as clients:
            assert await index_of(cluster.shards[1]) > await index_of(cluster.shards[0]) + 1000
            kept = await archived(client, "kept")
            doomed = await archived(client, "doomed")
            assert len(kept) == len(doomed) > 0
            await client.delete_topic("doomed")

            async def is_swept():
                return not any(each.exists() for each in doomed)

            await until(is_swept, "the sweep deletes the objects of the deleted topic")
            assert all(each.exists() for each in kept)
            assert await values_of(cluster, "kept") == VALUES
            assert await clients.check() == 0
