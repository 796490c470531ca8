"""The node is away for longer than `delivery_timeout_s`."""

import asyncio
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from functools import partial

from distlog import SyncClient
from distlog.errors import DistlogError
from tests.compat.programs.refusals import with_writer
from tests.compat.programs.surroundings import DELIVERY_TIMEOUT_S, Fault, program

expect = partial(program, Fault.OUTAGE)

# --- The worker catches everything, and goes on ---


def try_to_forward(run, record):
    with suppress(Exception):
        run.forward(record)


@expect("kept")
def catch_all(run):
    with run.group() as records:
        for record in records:
            try_to_forward(run, record)


@expect("kept")
def catch_all_queue(run):
    run.queue().run(partial(try_to_forward, run))


@expect("kept")
def catch_all_in_producers_block(run):
    with run.producer() as run.out, run.group() as records:
        for record in records:
            try_to_forward(run, record)


@expect("kept")
def catch_all_in_pool(run):
    with run.group() as records, ThreadPoolExecutor(2) as pool:
        for record in records:
            pool.submit(try_to_forward, run, record).result()


@expect("kept")
def catch_all_queue_in_pool(run):
    with ThreadPoolExecutor(2) as pool:
        run.queue().run(lambda job: pool.submit(try_to_forward, run, job).result(), concurrency=3)


@expect("kept")
async def catch_all_lasting_producer(run):
    run.out = await run.producer(stop_on_failure=False)
    async with run.group() as records:
        async for record in records:
            with suppress(Exception):
                await run.aforward(record)


@expect("kept")
def catch_all_in_batches(run):
    with run.group() as records:
        for batch in records.batches():
            for record in batch.records():
                try:
                    run.forward(record)
                except DistlogError:
                    run.wait_for_node()
                    run.out = run.producer()


@expect("kept")
def never_waits(run):
    with run.group() as records:
        for record in records:
            run.send(record)


@expect("kept")
async def writer_task(run):
    run.out = await run.producer(stop_on_failure=False)
    await with_writer(run, run.pick)


@expect("LOST")
def caught_from_client_produce(run):
    with (
        SyncClient(run.address, timeout_s=DELIVERY_TIMEOUT_S) as log,
        log.consume(run.source, group=run.name, end="latest", outage_timeout_s=90) as records,
    ):
        for record in records:
            run.pick(record)
            try:
                log.produce(run.target, record.value)
            except DistlogError:
                run.wait_for_node()


# --- A `try` around the request and the work ---


@expect("kept in one start")
def take_retry(run):
    with run.group() as records:
        while not records.has_ended:
            try:
                for record in records.take(4, timeout_s=0.5):
                    run.send(record)
                run.out.flush()
            except DistlogError:
                run.wait_for_node()
                run.out = run.producer()


@expect("kept in one start")
def take_retry_that_opens_its_producer(run):
    run.out = None
    with run.group() as records:
        while not records.has_ended:
            try:
                run.out = run.out or run.producer()
                for record in records.take(10, timeout_s=1):
                    run.send(record)
                run.out.flush()
            except DistlogError:
                run.wait_for_node()
                run.out = None


# --- The worker writes the result again, or parks the input ---


def forward_or_retry(run, record):
    try:
        run.forward(record)
    except DistlogError:
        run.wait_for_node()
        run.out = run.producer()
        run.forward(record)


@expect("kept")
def retries_with_new_producer(run):
    with run.group() as records:
        for record in records:
            forward_or_retry(run, record)


@expect("kept in one start")
def retries_and_commits(run):
    with run.group() as records:
        for record in records:
            forward_or_retry(run, record)
            records.commit()


@expect("kept in one start")
def handler_retries_and_accepts(run):
    def handle(job):
        forward_or_retry(run, job)
        job.accept()

    run.queue().run(handle)


@expect("kept")
def handler_retries_with_new_producer(run):
    run.queue().run(partial(forward_or_retry, run), concurrency=3)


@expect("kept")
def helper_retries_with_new_producer(run):
    with run.group() as records, ThreadPoolExecutor(2) as pool:
        for record in records:
            pool.submit(forward_or_retry, run, record).result()


@expect("kept")
async def retries_in_another_task(run):
    async with run.group() as records:
        async for record in records:
            try:
                await asyncio.wait_for(run.aforward(record), 60)
            except DistlogError:
                await asyncio.to_thread(run.wait_for_node)
                run.out = await run.producer()
                await asyncio.wait_for(run.aforward(record), 60)


@expect("kept")
async def retries_in_another_task_group(run):
    async def forward(record):
        async with asyncio.TaskGroup() as tasks:
            tasks.create_task(run.aforward(record))

    async with run.group() as records:
        async for record in records:
            try:
                await forward(record)
            except ExceptionGroup:
                await asyncio.to_thread(run.wait_for_node)
                run.out = await run.producer()
                await forward(record)


@expect("kept")
async def handlers_task_group_retries(run):
    async def forward(job):
        try:
            await run.aforward(job)
        except DistlogError:
            await asyncio.to_thread(run.wait_for_node)
            run.out = await run.producer()
            await run.aforward(job)

    async def handle(job):
        async with asyncio.TaskGroup() as tasks:
            tasks.create_task(forward(job))

    await run.queue().run(handle, concurrency=3)


@expect("kept")
def retries_whole_batch(run):
    def forward(batch):
        for record in batch.records():
            run.send(record)
        run.out.flush()

    with run.group() as records:
        for batch in records.batches(4):
            try:
                forward(batch)
            except DistlogError:
                run.wait_for_node()
                run.out = run.producer()
                forward(batch)


@expect("kept in one start")
def retries_with_lasting_producer(run):
    run.out = run.producer(stop_on_failure=False)
    with run.group() as records:
        for record in records:
            while run.send(record).exception():
                run.wait_for_node()


@expect("kept")
def retries_after_next_of_an_iterator(run):
    with run.group() as records:
        inputs = iter(records)
        while record := next(inputs, None):
            forward_or_retry(run, record)


def retrying_by(write):
    @expect("kept")
    def work(run):
        with run.group() as records:
            for record in records:
                try:
                    run.forward(record)
                except DistlogError:
                    run.wait_for_node()
                    write(run, record)

    return work


@retrying_by
def retries_with_client_produce(run, record):
    run.log.produce(run.target, record.value)


@retrying_by
def retries_with_transaction(run, record):
    with run.log.transaction() as transaction:
        transaction.produce(run.target, record.value)


@expect("goes on")
def park_and_commit(run):
    with run.group() as records:
        for record in records:
            try:
                run.forward(record)
            except DistlogError:
                run.wait_for_node()
                run.out = run.producer()
                run.park(record)
                records.commit()


@expect("goes on")
def park_and_accept(run):
    def handle(job):
        try:
            run.forward(job)
        except DistlogError:
            run.wait_for_node()
            run.out = run.producer()
            run.park(job)
            job.accept()

    run.queue().run(handle)
