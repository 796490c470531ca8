"""A result is refused once, and nobody parks its input."""

import asyncio
import threading
import time
from concurrent.futures import ThreadPoolExecutor, wait
from contextlib import suppress
from functools import partial

from distlog.errors import DistlogError
from tests.compat.programs.surroundings import FAILING, Fault, atakes, program, takes

expect = partial(program, Fault.REFUSED_ONCE)

# --- A `try` around the request and the work ---


@expect("kept")
def take_retry(run):
    with run.group() as records:
        while not records.has_ended:
            with suppress(DistlogError):
                for record in records.take(4, timeout_s=0.5):
                    run.send(record)
                run.flush()


@expect("kept")
def next_retry(run):
    with run.group() as records, suppress(StopIteration):
        while True:
            with suppress(DistlogError):
                run.forward(next(records))


@expect("kept")
def for_retry(run):
    with run.group() as records:
        while not records.has_ended:
            with suppress(DistlogError):
                for record in records:
                    run.forward(record)


@expect("kept")
def batches_retry(run):
    with run.group() as records:
        while not records.has_ended:
            with suppress(DistlogError):
                for batch in records.batches(4):
                    for record in batch.records():
                        run.send(record)
                    run.flush()


@expect("kept")
def generator_retry(run):
    with run.group() as records:
        while not records.has_ended:
            with suppress(DistlogError):
                for record in (each for each in records):
                    run.forward(record)


@expect("kept")
async def async_take_retry(run):
    async with run.group() as records:
        while not records.has_ended:
            with suppress(DistlogError):
                for record in await records.take(4, timeout_s=0.5):
                    await run.send(record)
                await run.aflush()


@expect("kept")
async def async_take_and_gather_retry(run):
    async with run.group() as records:
        while not records.has_ended:
            with suppress(DistlogError):
                await asyncio.gather(*map(run.aforward, await records.take(4, timeout_s=0.5)))


@expect("kept")
async def async_waitfor_anext_retry(run):
    async with run.group() as records:
        with suppress(StopAsyncIteration):
            while True:
                with suppress(DistlogError):
                    await run.aforward(await asyncio.wait_for(anext(records), 20))


# --- Other threads and tasks write the results ---


@expect("kept")
def pool_map_unread(run):
    with run.group() as records:
        for batch in takes(records):
            with ThreadPoolExecutor(4) as pool:
                pool.map(run.forward, batch)


@expect("kept")
def pool_wait(run):
    with run.group() as records, ThreadPoolExecutor(4) as pool:
        for batch in takes(records):
            wait([pool.submit(run.forward, record) for record in batch])


@expect("kept")
def for_pool_wait(run):
    with run.group() as records, ThreadPoolExecutor(4) as pool:
        for record in records:
            wait([pool.submit(run.forward, record)])


@expect("kept")
def queue_pool_wait(run):
    def handle(job):
        wait([pool.submit(run.forward, job)])

    with ThreadPoolExecutor(4) as pool:
        run.queue().run(handle)


@expect("kept")
def unseen_thread_with_its_own_producer(run):
    def forward(record):
        with run.doomed() if run.pick(record) is run.bad else run.producer() as producer:
            producer.produce(record.value)

    with run.group() as records, ThreadPoolExecutor(2) as pool:
        for record in records:
            wait([pool.submit(forward, record)])


@expect("LOST")
def unread_error_of_an_opening(run):
    def forward(record):
        with run.log.producer(run.pick(record).topic) as producer:
            producer.produce(record.value)

    with run.group() as records, ThreadPoolExecutor(2) as pool:
        for record in records:
            wait([pool.submit(forward, record)])


@expect("kept")
def commit_without_flush(run):
    with run.group() as records:
        for batch in takes(records):
            for record in batch:
                run.send(record)
            records.commit()


@expect("kept")
def accept_without_flush(run):
    with run.queue() as jobs:
        for job in jobs:
            run.send(job)
            job.accept()


@expect("kept")
def pool_wait_with_a_stopped_producer(run):
    def forward(record):
        is_stopped = run.pick(record) is run.bad
        (stopped if is_stopped else run.out).produce(record.value).result()

    stopped = run.doomed()
    with suppress(DistlogError):
        stopped.produce(b"earlier").result()
    with run.group() as records, ThreadPoolExecutor(4) as pool:
        for record in records:
            wait([pool.submit(forward, record)])


@expect("kept")
def pool_map_read(run):
    with run.group() as records, ThreadPoolExecutor(4) as pool:
        for batch in takes(records):
            list(pool.map(run.forward, batch))


@expect("kept")
def threads_join(run):
    with run.group() as records:
        for batch in takes(records):
            threads = [threading.Thread(target=run.forward, args=(each,)) for each in batch]
            for thread in threads:
                thread.start()
            for thread in threads:
                thread.join()


@expect("kept")
async def async_wait_tasks(run):
    async with run.group() as records:
        async for batch in atakes(records):
            await asyncio.wait([asyncio.create_task(run.aforward(each)) for each in batch])


@expect("kept")
async def async_for_wait_task(run):
    async with run.group() as records:
        async for record in records:
            await asyncio.wait([asyncio.create_task(run.aforward(record))])


@expect("kept")
async def async_taskgroup(run):
    async with run.group() as records:
        async for batch in atakes(records):
            async with asyncio.TaskGroup() as tasks:
                for record in batch:
                    tasks.create_task(run.aforward(record))


@expect("kept")
async def async_queue_wait(run):
    async def handle(job):
        await asyncio.wait([asyncio.create_task(run.aforward(job))], timeout=30)

    await run.queue().run(handle, concurrency=3)


async def with_writer(run, producer_of):
    """Let a task from before the loop write the results, and wait for none."""
    waiting = asyncio.Queue()

    async def write():
        while record := await waiting.get():
            await producer_of(record).produce(record.value)

    writing = asyncio.create_task(write())
    async with run.group() as records:
        async for record in records:
            waiting.put_nowait(record)
            await asyncio.sleep(1 if record.value == FAILING else 0.05)
    writing.cancel()


@expect("kept")
async def async_writer_task(run):
    await with_writer(run, run.pick)


@expect("kept")
async def async_writer_task_that_would_die(run):
    def producer_of(record):
        run.pick(record)
        return stopping if run.has_met_fault and run.start_count == 1 else run.out

    stopping = await run.doomed()
    await with_writer(run, producer_of)


# --- The failure is seen late, or by somebody else ---


@expect("kept")
def flush_after_the_loop(run):
    with run.group() as records:
        for record in records:
            run.send(record)
        with suppress(DistlogError):
            run.flush()


@expect("kept")
def flush_each_three(run):
    with run.group() as records:
        for number, record in enumerate(records):
            run.send(record)
            if number % 3 == 0:
                with suppress(DistlogError):
                    run.flush()


@expect("kept")
def previous_future(run):
    last = None
    with run.group() as records:
        for record in records:
            new = run.send(record)
            if last is not None:
                with suppress(DistlogError):
                    last.result()
            last = new


@expect("kept")
async def async_background_flusher(run):
    async def flush():
        while True:
            await asyncio.sleep(0.01)
            with suppress(DistlogError):
                await run.aflush()

    flushing = asyncio.create_task(flush())
    async with run.group() as records:
        async for record in records:
            await run.send(record)
            await asyncio.sleep(0.05)
    flushing.cancel()


@expect("kept")
def callback_only_looks(run):
    with run.group() as records:
        for record in records:
            run.send(record).add_done_callback(lambda done: done.exception())
            time.sleep(0.5 if record.value == FAILING else 0)


@expect("kept")
async def async_callback_only_looks(run):
    async with run.group() as records:
        async for record in records:
            (await run.send(record)).add_done_callback(lambda done: done.exception())
            await asyncio.sleep(0.5 if record.value == FAILING else 0)
