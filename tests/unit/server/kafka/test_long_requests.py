"""Long requests leave the event loop to others, and their responses name everything once."""

import asyncio
from itertools import pairwise

from distlog.server.kafka.handling.pacing import ELEMENTS_PER_STEP, Turns, paced
from distlog.server.kafka.wire.error_codes import Code
from distlog.state.groups.limits import SESSIONS
from tests.support.kafka_batches import kafka_batch
from tests.support.kafka_protocol import Key, fetch_values, produce_values
from tests.support.kafka_server import Serving, serve
from tests.support.running import run_by
from tests.support.virtual_loop import VirtualLoop


async def test_paced_lets_other_tasks_run() -> None:
    seen: list[int | str] = []
    asyncio.get_running_loop().call_soon(seen.append, "other")
    async for number in paced(range(2 * ELEMENTS_PER_STEP)):
        seen.append(number)
    assert seen.index("other") == ELEMENTS_PER_STEP


def test_turns_leave_half_of_the_time() -> None:
    async def body() -> None:
        loop = runner.get_loop()
        turns = Turns()

        def work() -> float:
            loop.advance(1.0)
            return loop.time()

        ends = await asyncio.gather(*(turns.run(work) for _ in range(4)))
        assert [second - first for first, second in pairwise(ends)] == [2.0] * 3

    with asyncio.Runner(loop_factory=VirtualLoop) as runner:
        runner.run(body())


@run_by(serve)
async def test_long_produce_keeps_its_order(served: Serving) -> None:
    client = await served.connect()
    count = 2 * ELEMENTS_PER_STEP + 1
    values = produce_values({"default": {0: kafka_batch([b"x"]), 7: kafka_batch([b"x"])}})
    values["topic_data"] *= count
    first = client.send(Key.PRODUCE, 9, values)
    behind = client.send(Key.PRODUCE, 9, produce_values({"default": {0: kafka_batch([b"y"])}}))
    topics = (await client.receive(Key.PRODUCE, 9, first)).responses
    written, missing = zip(*(each.partition_responses for each in topics), strict=True)
    assert [each.base_offset for each in written] == list(range(count))
    assert {each.error_code for each in missing} == {Code.UNKNOWN_TOPIC_OR_PARTITION}
    (topic,) = (await client.receive(Key.PRODUCE, 9, behind)).responses
    assert topic.partition_responses[0].base_offset == count


@run_by(serve)
async def test_fetch_answers_the_last_mention_of_a_partition(served: Serving) -> None:
    client = await served.connect()
    await client.produce("default", kafka_batch([b"x"]))
    values = fetch_values({"default": {0: 99}})
    values["topics"] += fetch_values({"default": {0: 0}})["topics"]
    (topic,) = (await client.call(Key.FETCH, 12, values)).responses
    (partition,) = topic.partitions
    assert not partition.error_code
    assert partition.records


@run_by(serve)
async def test_commit_for_too_many_partitions_is_refused(served: Serving) -> None:
    client = await served.connect()
    most = SESSIONS.named_count_max
    offset = {"partition_index": 0, "committed_offset": 0, "committed_metadata": ""}
    for count, code in ((most + 1, Code.INVALID_COMMIT_OFFSET_SIZE), (most, Code.NONE)):
        topics = [{"name": "default", "partitions": [offset] * count}]
        values = {"group_id": "workers", "member_id": "", "topics": topics}
        (topic,) = (await client.call(Key.OFFSET_COMMIT, 8, values)).topics
        assert [each.error_code for each in topic.partitions] == [code] * count
