"""A web request of the same client fails while a consumer, which writes nothing, has input 5."""

import asyncio
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from functools import partial

from distlog import SyncClient
from distlog.errors import DistlogError
from tests.compat.programs.surroundings import FAILING, Fault, program
from tests.support.doomed_producers import doomed_sync_producer

after_refusal = partial(program, Fault.REFUSED_ONCE)
after_outage = partial(program, Fault.OUTAGE)


async def in_task(run, *, is_queue=False, waits=True):
    asked = asyncio.Queue()
    answered = asyncio.Queue()
    if not waits:
        run.out = await run.producer(stop_on_failure=False)

    async def serve():
        producer = await asked.get()
        with suppress(DistlogError):
            offset = await producer.produce(b"request")
            if waits:
                await offset
        answered.put_nowait(None)

    async def handle(record):
        is_first = not run.has_met_fault
        producer = run.pick(record)
        if is_first and run.has_met_fault:
            asked.put_nowait(producer)
            await answered.get()

    serving = asyncio.create_task(serve())
    if is_queue:
        await run.queue().run(handle)
    else:
        async with run.group() as records:
            async for record in records:
                await handle(record)
    serving.cancel()


def in_thread(run):
    def serve(producer):
        with suppress(DistlogError):
            producer.produce(b"request").result()

    def consume():
        with run.group() as records:
            for record in records:
                is_first = not run.has_met_fault
                producer = run.pick(record)
                if is_first and run.has_met_fault:
                    server.submit(serve, producer).result()

    with ThreadPoolExecutor(1) as server, ThreadPoolExecutor(1) as background:
        background.submit(consume).result()


async def in_task_group(*coroutines):
    async with asyncio.TaskGroup() as tasks:
        for each in coroutines:
            tasks.create_task(each)


async def beside_consumer_task(run, together=asyncio.gather):
    """The main task opens the producer, and then waits for a consumer and a server."""
    asked = asyncio.Queue()

    async def serve():
        producer = await asked.get()
        with suppress(DistlogError):
            await (await producer.produce(b"request"))
        asked.task_done()

    async def consume():
        async with run.group() as records:
            async for record in records:
                producer = run.pick(record)
                if record.value == FAILING:
                    asked.put_nowait(producer)
                    await asked.join()

    await together(consume(), serve())


refused_task = after_refusal("repeats")(in_task)
refused_task_queue = after_refusal("repeats")(partial(in_task, is_queue=True))
refused_thread = after_refusal("repeats")(in_thread)
outage_thread = after_outage("ends")(in_thread)
outage_beside_consumer_task = after_outage("ends")(beside_consumer_task)
outage_in_task_group = after_outage("ends")(partial(beside_consumer_task, together=in_task_group))
outage_task = after_outage("ends")(in_task)
outage_task_queue = after_outage("ends")(partial(in_task, is_queue=True))
outage_nobody_waits = after_outage("repeats")(partial(in_task, waits=False))


# This request fails at each delivery of the input.
@after_refusal("ends")
def request_shares_the_loops_producer(run):
    def serve():
        with suppress(DistlogError):
            run.bad.produce(b"request").result()

    with run.group() as records, ThreadPoolExecutor(1) as server:
        for record in records:
            run.pick(record)
            if record.value == FAILING:
                server.submit(serve).result()


@after_refusal("ends")
async def requests_call_a_stopped_producer(run):
    async def serve():
        while True:
            await asyncio.sleep(0.01)
            if run.has_met_fault:
                with suppress(DistlogError):
                    await (await stopping.produce(b"request"))

    stopping = await run.doomed()
    serving = asyncio.create_task(serve())
    async with run.group() as records:
        async for record in records:
            run.pick(record)
            await asyncio.sleep(0.2)
            if run.seen[record.value] == 3:
                break
    serving.cancel()


@after_refusal("untouched")
def requests_have_their_own_client(run):
    with SyncClient(run.address) as other, run.group() as records:
        producer = doomed_sync_producer(other, f"{run.name}.missing")
        for record in records:
            if run.pick(record) is run.bad:
                producer.produce(b"request").exception()
        producer.abort()
