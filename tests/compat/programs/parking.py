"""A result is refused every time, and the worker parks its input elsewhere."""

import asyncio
import time
from concurrent.futures import ThreadPoolExecutor, as_completed
from functools import partial

from distlog.errors import DistlogError
from tests.compat.programs.surroundings import FAILING, Fault, atakes, program, takes

expect = partial(program, Fault.ALWAYS_REFUSED)


@expect("stops")
def result(run):
    with run.group() as records:
        for record in records:
            try:
                run.forward(record)
            except DistlogError:
                run.park(record)


@expect("goes on")
def result_and_commit(run):
    with run.group() as records:
        for record in records:
            try:
                run.forward(record)
            except DistlogError:
                run.park(record)
                records.commit()


@expect("goes on")
def producer_for_each_input(run):
    with run.group() as records:
        for record in records:
            try:
                with run.log.producer(run.pick(record).topic) as producer:
                    producer.produce(record.value)
                    time.sleep(0.3 if record.value == FAILING else 0)
                    producer.produce(record.value)
            except DistlogError:
                run.park(record)


@expect("parks twice")
def queue(run):
    def handle(job):
        try:
            run.forward(job)
        except DistlogError:
            run.park(job)

    run.queue(attempts=2).run(handle)


@expect("goes on")
def queue_and_accept(run):
    def handle(job):
        try:
            run.forward(job)
        except DistlogError:
            run.park(job)
            job.accept()

    run.queue().run(handle, concurrency=3)


@expect("goes on")
def wrap_future(run):
    async def main():
        with run.group() as records:
            for record in records:
                try:
                    await asyncio.wrap_future(run.send(record))
                except DistlogError:
                    run.park(record)
                    records.commit()

    asyncio.run(main())


@expect("goes on")
def to_thread_flush(run):
    async def main():
        with run.group() as records:
            for record in records:
                run.send(record)
                try:
                    await asyncio.to_thread(run.flush)
                except DistlogError:
                    run.park(record)
                    records.commit()

    asyncio.run(main())


@expect("stops")
def callback(run):
    def park_if_failed(record, done):
        if done.exception():
            run.park(record)

    with run.group() as records:
        for record in records:
            run.send(record).add_done_callback(partial(park_if_failed, record))


# --- After `take` ---


def after_take(failed_of, *outcomes, commits=False):
    """Return a worker that parks the inputs which `failed_of` returns."""

    @expect(*outcomes)
    def work(run):
        with run.group() as records, ThreadPoolExecutor(4) as pool:
            for batch in takes(records):
                if failed := failed_of(run, batch, pool):
                    run.park(*failed)
                    if commits:
                        records.commit()

    return work


def by_futures(run, batch, _pool):
    sent = {run.send(record): record for record in batch}
    return [sent[each] for each in as_completed(sent) if each.exception()]


def by_calls(run, batch, pool):
    calls = [(record, pool.submit(run.forward, record)) for record in batch]
    return [record for record, call in calls if call.exception()]


def by_flush(run, batch, pool):
    list(pool.map(run.send, batch))
    try:
        run.flush()
    except DistlogError:
        return batch
    return []


take_as_completed = after_take(by_futures, "stops")
take_as_completed_and_commit = after_take(by_futures, "goes on", commits=True)
take_pool_forward = after_take(by_calls, "stops")
take_pool_forward_and_commit = after_take(by_calls, "goes on", commits=True)
take_pool_sends_loop_flushes = after_take(by_flush, "stops")
take_pool_sends_loop_flushes_and_commit = after_take(by_flush, "goes on", commits=True)


@expect("goes on")
async def async_take_tasks_park(run):
    async def handle(record):
        try:
            await run.aforward(record)
        except DistlogError:
            run.park(record)

    async with run.group() as records:
        async for batch in atakes(records):
            await asyncio.gather(*map(handle, batch))
            await records.commit()


# --- The ways of asyncio to wait for a result ---


def waiting(write):
    """Make a worker of a function that writes one result, and waits for it."""

    @expect("goes on")
    async def work(run):
        async with run.group() as records:
            async for record in records:
                try:
                    await write(run, record)
                except DistlogError:
                    run.park(record)
                    await records.commit()

    return work


@waiting
async def async_waitfor_future(run, record):
    await asyncio.wait_for(await run.send(record), 20)


@waiting
async def async_waitfor_produce(run, record):
    await (await asyncio.wait_for(run.send(record), 20))


@waiting
async def async_waitfor_own_flush_helper(run, record):
    await run.send(record)
    await asyncio.wait_for(run.aflush(), 20)


@waiting
async def async_waitfor_flush(run, record):
    await run.send(record)
    await asyncio.wait_for(run.bad.flush(), 20)


@waiting
async def async_waitfor_whole(run, record):
    await asyncio.wait_for(run.aforward(record), 20)


@waiting
async def async_timeout(run, record):
    async with asyncio.timeout(20):
        await run.aforward(record)


@waiting
async def async_shield_future(run, record):
    await asyncio.shield(await run.send(record))


@waiting
async def async_shield_flush(run, record):
    await run.send(record)
    await asyncio.shield(run.bad.flush())


@waiting
async def async_each_as_completed(run, record):
    for each in asyncio.as_completed([await run.send(record)]):
        await each


@waiting
async def async_wait(run, record):
    done, _ = await asyncio.wait([await run.send(record)])
    for each in done:
        each.result()


@waiting
async def async_gather_futures(run, record):
    await asyncio.gather(await run.send(record))


@waiting
async def async_gather_flushes(run, record):
    await run.send(record)
    await asyncio.gather(run.out.flush(), run.bad.flush())


@waiting
async def async_gather_whole(run, record):
    await asyncio.gather(run.aforward(record))


@waiting
async def async_gather_produce_then_futures(run, record):
    await asyncio.gather(*await asyncio.gather(run.send(record)))


@waiting
async def async_gather_produce_then_flush(run, record):
    await asyncio.gather(run.send(record))
    await run.aflush()


@waiting
async def async_taskgroup_flushes(run, record):
    await run.send(record)
    try:
        async with asyncio.TaskGroup() as tasks:
            tasks.create_task(run.out.flush())
            tasks.create_task(run.bad.flush())
    except ExceptionGroup as errors:
        raise errors.exceptions[0] from None
