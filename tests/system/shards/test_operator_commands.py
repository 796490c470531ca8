"""`distlog shard`, `distlog cluster --shard` and the doctor, with real processes."""

import json

from tests.support.process_cluster import until
from tests.system.commands import run
from tests.system.member_changes import come_by


async def test_commands_reach_every_shard(make_cluster):
    cluster = make_cluster(("n1",), shards=2)
    first = cluster["n1"]
    further = cluster["s1n1"]
    come_by(cluster, "s1n1", "--bootstrap")
    spares = make_cluster(("s1n2",), "--shard", "1", "--first-shard", first.peer_address)
    come_by(spares, "s1n2", "--join", further.address)
    spare = spares["s1n2"]
    cluster.start()
    spares.start()

    async def typed(command, at=first, status=0):
        done = await run(*command.split(), "--server", at.address)
        text = done.output.decode() + done.errors
        print(f"$ distlog {command}\n{text}")
        assert done.status == status
        return text

    assert "s1n1 leads 2 nodes" in await typed("cluster wait --shard 1 --expect 2")
    assert (await typed("cluster wait", further)).startswith("n1 leads 1 node")
    assert "s1n1,s1n2" in await typed("shard list", further)
    for action in ("status", "members"):
        assert "s1n2" in await typed(f"cluster {action} --shard 1")
        assert "s1n2" not in await typed(f"cluster {action}", further)
    assert "there is no shard 2" in await typed("cluster status --shard 2", status=2)
    assert "--shard: is required" in await typed("cluster remove n1", further, 2)
    assert "`distlog serve --shard 1 --join`" in await typed("doctor", further, 3)
    assert "s1n2 leads now" in await typed("cluster transfer-leadership --shard 1")
    await typed("cluster target 3 --shard 1")
    assert "belongs to shard 1" in await typed("cluster leave --shard 0", spare, 2)
    await typed("cluster remove s1n2 --shard 1")
    spare.close()
    assert json.loads(await typed("shard replace 1 --json --dry-run"))["effects"] == []

    first.kill()
    assert "No node of shard 0" in await typed("doctor", further, 4)
    assert "s1n1" in await typed("cluster status --shard 1", further)
    first.start()
    await cluster.all_ready()
    await typed("topic create t --shards 1")
    assert "has partitions of t" in await typed("shard remove 1", status=1)
    await typed("topic delete t --yes")
    assert "shard 1 is removed" in await typed("shard remove 1")

    async def has_retired():
        return "replaced or removed" in further.says()

    await until(has_retired, "the removed shard stops serving")
    assert len(json.loads(await typed("shard list --json"))["shards"]) == 1
