"""The HTTP API reads and writes by key, on every shard."""

import asyncio

from distlog.security.policy import Permission
from tests.simulation.consoles import basic
from tests.simulation.keys.keyed import INDEXED, key_in, restart_without_index
from tests.simulation.shards.http_site import on_site, values
from tests.support.running import run_by
from tests.support.stories import wait_for_leader
from tests.support.users import user_with

SETTINGS = {"configs": INDEXED}


def batch(key, if_offset, *texts):
    records = [{"key": {"text": key}, "value": {"text": each}} for each in texts]
    records[0]["if_offset"] = if_offset
    return {"records": records}


@run_by(on_site, 2, 3)
async def test_history_and_conditions(site):
    async def refusal(method, path, body=None):
        status, error = await site.call(method, f"topics/t/{path}", body)
        return status, error["reason"]

    topic = {"name": "t", "partition_count": 2, "shards": "all", "settings": SETTINGS}
    await site.ok("POST", "topics", topic)
    for partition in 0, 1:
        key = key_in(partition, 2).decode()
        once = {"idempotency-key": key}
        for is_retry in False, True:
            answer = await site.ok("POST", "topics/t/batches", batch(key, "-1", "a", "b"), once)
            assert (answer["offset"], answer["duplicate"]) == ("0", is_retry)
        conflict = 409, "KEY_CHANGED"
        assert await refusal("POST", "batches", batch(key, "0", "wrong")) == conflict
        assert await refusal("POST", f"records?key={key}&if_offset=-1") == conflict
        assert (await site.ok("POST", f"topics/t/records?key={key}&if_offset=1", 3))[
            "offset"
        ] == "2"
        history = f"topics/t/history?key={key}"
        assert values((await site.get(history))["records"]) == ["a", "b", "3"]
        assert values((await site.get(f"{history}&offset=1"))["records"]) == ["b", "3"]
        (last,) = (await site.get(f"{history}&last=true"))["records"]
        assert (last["partition"], last["offset"]) == (partition, "2")
        for path in "records?if_offset=-1", f"records?key={key}&partition={1 - partition}":
            assert await refusal("POST", path) == (400, "INVALID_REQUEST")
    await site.ok("DELETE", "topics/t/records")
    assert (await refusal("GET", f"history?key={key}"))[1] == "OFFSET_OUT_OF_RANGE"
    assert await site.get(f"{history}&offset=earliest") == {"records": [], "next_offset": None}


@run_by(on_site)
async def test_condition_needs_the_right_to_read(site):
    for name, shard in ("near", "0"), ("far", "1"):
        await site.ok("POST", "topics", {"name": name, "shards": shard, "settings": SETTINGS})
    log = await wait_for_leader(site.shards[0])
    rights = [Permission("alice", "*", "produce"), Permission("alice", "near", "consume")]
    await log.policy.change([Permission("bob", "*", "*"), *rights], ())
    await log.users.set(user_with("alice", "a password"))
    await asyncio.sleep(1)
    site.login = basic("alice")
    await site.ok("POST", "topics/near/records?key=k&if_offset=-1", 1)
    await site.ok("POST", "topics/far/records?key=k", 1)
    status, error = await site.call("POST", "topics/far/records?key=k&if_offset=7", 1)
    assert (status, error["metadata"]["action"]) == (403, "consume")


@run_by(on_site, 2, 3)
async def test_follower_without_its_index_asks_the_leader(site, *, monkeypatch):
    await site.ok("POST", "topics", {"name": "t", "shards": "0", "settings": SETTINGS})
    await site.ok("POST", "topics/t/batches", batch("k", "-1", "a"))
    controller = site.shards[0]
    await restart_without_index(controller, controller.machines[site.name], monkeypatch)
    assert values((await site.get("topics/t/history?key=k"))["records"]) == ["a"]
