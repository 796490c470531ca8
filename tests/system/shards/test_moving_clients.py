"""Python programs of this and the last release work while their topic moves between real shards."""

import asyncio
import sys

from tests.support import released
from tests.support.process_cluster import environment
from tests.system.commands import run

# Writes in three ways and reads in two, until its input ends.  It answers each line when all its
# writers have progressed, with the slowest write so far.
PROGRAM = """
import asyncio, sys, time
import distlog

async def main(address, topic):
    counts = {}
    slowest_s = 0.0
    is_over = False

    async def pipelined(value):
        await (await producer.produce(value, key=b"pipelined"))

    async def single(value):
        await client.produce(topic, value, key=b"single")

    async def atomic(value):
        async with client.transaction() as transaction:
            transaction.produce(topic, value, key=b"atomic")

    async def repeat(write):
        nonlocal slowest_s
        key = write.__name__.encode()
        counts[key] = 0
        while not is_over:
            began = time.monotonic()
            await write(b"%d" % counts[key])
            slowest_s = max(slowest_s, time.monotonic() - began)
            counts[key] += 1
            await asyncio.sleep(0.02)

    async def follow(**options):
        seen = {}
        async with client.consume(topic, **options) as records:
            async for record in records:
                if record.key is None:
                    break
                assert int(record.value) == seen.get(record.key, 0), record
                seen[record.key] = int(record.value) + 1
        assert seen == counts

    async with distlog.Client(address) as client, asyncio.TaskGroup() as tasks:
        await client.create_topic(topic, shards=0)
        producer = await client.producer(topic)
        writers = [tasks.create_task(repeat(each)) for each in (pipelined, single, atomic)]
        tasks.create_task(follow())
        tasks.create_task(follow(group=topic))
        while await asyncio.to_thread(sys.stdin.readline):
            before = dict(counts)
            while any(counts[key] < count + 2 for key, count in before.items()):
                await asyncio.sleep(0.02)
            print(slowest_s, flush=True)
        is_over = True
        await asyncio.gather(*writers)
        await client.produce(topic, b"end")

asyncio.run(main(*sys.argv[1:]))
"""


async def slowest_write_s(program):
    program.stdin.write(b"\n")
    async with asyncio.timeout(60):
        return float(await program.stdout.readline())


async def test_programs_follow_their_topics(cluster, figure):
    address = cluster.addresses
    cluster.start()
    cluster.add_shard().start()
    await cluster.all_ready()
    versions = {
        "new": {},
        "old": released.variables(released.RELEASES[released.LAST_RELEASE].source),
    }
    programs = {
        topic: await asyncio.create_subprocess_exec(
            *(sys.executable, "-c", PROGRAM, address, topic),
            stdin=asyncio.subprocess.PIPE,
            stdout=asyncio.subprocess.PIPE,
            env=environment() | variables,
        )
        for topic, variables in versions.items()
    }
    try:
        for target in (1, 0, 1):
            await asyncio.gather(*map(slowest_write_s, programs.values()))
            command = f"topic move new old --to {target} --allow-leaving-first-shard"
            done = await run(*command.split(), "--server", address)
            assert done.status == 0, done.errors
        for topic, program in programs.items():
            figure(f"slowest write of the {topic} client: {await slowest_write_s(program):.3f} s")
            program.stdin.close()
            assert await program.wait() == 0
    finally:
        for program in programs.values():
            if program.returncode is None:
                program.kill()
                await program.wait()
