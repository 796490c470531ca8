"""Share groups of Java, its tools and franz-go, while the leader dies.

`make test-with PROGRAM=clients` runs this.

work     in the group that has the topic's name, reject the job `bad`, renew `slow` for 5 s, and
         accept all other jobs.  Print `got JOB DELIVERY_COUNT` for each job, and `done JOB` after
         the confirmation
"""

import asyncio

import pytest

from distlog.client import Client
from tests.clients.installing import INSTALLERS, java_worker
from tests.support.kafka_clients import confluent_read, confluent_write
from tests.support.process_cluster import ProcessCluster
from tests.system.kafka_tools import in_cluster, needs_java, tool
from tests.system.queues.share_groups import JOBS, prepare

PROGRAMS = {"java-4": java_worker, "franz-go": INSTALLERS["franz-go"]}
LINE_TIMEOUT_S = 60
LOCK = {"share.record.lock.duration.ms": "3000"}


@pytest.mark.parametrize("name", PROGRAMS)
def test_worker_outlives_the_leader(make_cluster, name):
    program = PROGRAMS[name]()
    got = {}
    done = set()

    async def story(cluster: ProcessCluster, address: str) -> None:
        async def read_until(is_over) -> None:
            while not is_over():
                line = await asyncio.wait_for(process.stdout.readline(), LINE_TIMEOUT_S)
                assert line, "the worker has stopped"
                event, job, *count = line.split()
                assert job not in done, f"{job} came after its confirmation"
                if event == b"got":
                    got[job] = int(count[0])
                else:
                    done.add(job)

        prepare(address, "jobs", LOCK)
        confluent_write(address, "jobs", [b"slow"], "none")
        async with Client(cluster.addresses) as client:
            await client.set_user("alice", "secret")
        arguments = cluster["n1"].kafka_address, "secret", "jobs", "work"
        process = await asyncio.create_subprocess_exec(
            *program, *arguments, stdout=asyncio.subprocess.PIPE
        )
        try:
            await read_until(lambda: len(done) == len(JOBS) + 2)
            assert got[b"slow"] == 1
            more = [b"more-%d" % each for each in range(3000)]
            confluent_write(address, "jobs", more, "zstd")
            await read_until(lambda: len(done) > 200)
            cluster.kill(await cluster.leader())
            await read_until(lambda: got.keys() >= set(more))
        finally:
            if process.returncode is None:
                process.kill()
            await process.wait()
        assert confluent_read(address, "dead", 1) == [b"bad"]

    in_cluster(make_cluster, story)


@needs_java
def test_console_tools_work(make_cluster):
    async def story(cluster: ProcessCluster, address: str) -> None:
        def groups(*arguments: str) -> list[list[str]]:
            printed = tool("consumer.group.ShareGroupCommand", *server, *arguments)
            return [line.split() for line in printed.decode().splitlines() if line.strip()]

        server = ("--bootstrap-server", address)
        group = ("--group", "workers")
        prepare(address)
        reading = "--topic", "jobs", "--max-messages", str(len(JOBS) + 1)
        printed = tool("consumer.ConsoleShareConsumer", *server, *group, *reading)
        assert sorted(printed.split()) == sorted([b"bad", *JOBS])
        cluster.kill(await cluster.leader())
        await cluster.leader_of_any()
        assert groups("--list", "--state")[1:] == [["workers", "Empty"]]
        assert [row[-1] for row in groups("--describe", *group)[-2:]] == ["0", "0"]
        groups("--reset-offsets", *group, "--topic", "jobs", "--to-earliest", "--execute")
        assert sum(int(row[-1]) for row in groups("--describe", *group)[-2:]) == len(JOBS) + 1
        assert "Successful" in groups("--delete-offsets", *group, "--topic", "jobs")[-1]
        assert "successful." in groups("--delete", *group)[-1]

    in_cluster(make_cluster, story)
