"""Real nodes with real Serf agents: forming a cluster, kills, and configuration mistakes."""

import json
import os
import signal
from pathlib import Path

from tests.support.process_cluster import NodeProcess, ProcessCluster, until
from tests.support.real_serf_agents import RealAgent, free_port, needs_serf, real_agent
from tests.system.commands import run
from tests.system.member_changes import MakeGrowing, all_vote, come_by, move, same_records
from tests.system.membership.serf_agents import agent_of, key_file, with_agents
from tests.system.refusals import EXIT_FAILED, EXIT_USAGE, complaint, taken_port
from tests.system.writers import Writers

THREE = ("n1", "n2", "n3")


def command_line(pid: int) -> str:
    return Path(f"/proc/{pid}/cmdline").read_text()


def is_there(pid: int) -> bool:
    return Path(f"/proc/{pid}").exists()


@needs_serf
async def test_agents_find_nodes_even_after_all_move(
    make_growing: MakeGrowing, tmp_path: Path
) -> None:
    cluster = make_growing(THREE)
    key = key_file(tmp_path)
    with_agents(cluster, key)
    cluster.start("n2", "n3")
    await until_said(cluster["n2"], "problem=none was found yet")
    cluster.start("n1")
    await all_vote(cluster, *THREE)
    agents = [agent_of(node) for node in cluster]
    secret = key.read_text()
    assert all(secret not in command_line(pid) for pid in agents)
    await cluster.terminate()
    assert not any(is_there(pid) for pid in agents)
    for node_id in THREE:
        move(cluster, node_id)
    cluster.start()
    await all_vote(cluster, *THREE)
    assert all(secret not in node.says() for node in cluster)


@needs_serf
async def test_agent_kill_is_harmless_node_kill_ends_agent(
    make_growing: MakeGrowing, tmp_path: Path
) -> None:
    cluster = make_growing(THREE)
    with_agents(cluster, key_file(tmp_path))
    cluster.start()
    await all_vote(cluster, *THREE)
    term = await term_of(cluster)
    async with Writers(cluster) as writers:
        for node in cluster:
            os.kill(agent_of(node), signal.SIGKILL)
            await until_said(node, "the Serf agent answers again")
        await writers.more(500)
        assert await term_of(cluster) == term
        killed = agent_of(cluster["n3"])
        cluster.kill("n3")

        async def is_gone() -> bool:
            return not is_there(killed)

        await until(is_gone, "the agent of a killed node ends")
        cluster.start("n3")
        await writers.more(200)
    await all_vote(cluster, *THREE)
    await same_records(cluster, writers, *THREE)


async def term_of(cluster: ProcessCluster) -> int:
    status = await cluster.status(await cluster.leader())
    assert status is not None
    return int(status.term)


async def until_said(node: NodeProcess, words: str) -> None:
    async def said() -> bool:
        return words in node.says()

    await until(said, f"{node.node_id} says {words}")


@needs_serf
async def test_external_agents_are_used_and_left_alone(
    make_growing: MakeGrowing, tmp_path: Path
) -> None:
    cluster = make_growing(("n1", "n2"))
    with (
        real_agent(tmp_path, "east") as east,
        real_agent(tmp_path, "west", retry_join=[east.gossip]) as west,
    ):
        for node_id, agent, way in (("n1", east, ["--bootstrap"]), ("n2", west, [])):
            auth = key_file(tmp_path, agent.address.auth_key)
            url = f"serf://{agent.address}"
            flags = ["--discovery", url, "--serf-rpc-auth-file", str(auth)]
            come_by(cluster, node_id, *way, *flags)
        cluster.start()
        await all_vote(cluster, "n1", "n2")
        await cluster.terminate()
        assert await states(west) == {"east": "stopped", "west": "stopped"}


async def states(agent: RealAgent) -> dict[str, str]:
    client = await agent.client()
    members = await client.members()
    client.close()
    return {member.name: member.tags["distlog.state"] for member in members}


SERVE = (
    "--node-id",
    "n1",
    "--listen",
    "127.0.0.1:0",
    "--peer-listen",
    "127.0.0.1:0",
    "--bootstrap",
)


async def serve(data_dir: Path, *flags: str, status: int) -> str:
    return complaint(await run("serve", *SERVE, "--data-dir", str(data_dir), *flags), status)


async def test_configuration_mistake_is_one_line(tmp_path: Path) -> None:
    data = tmp_path / "data"
    serf = ("--discovery", "serf", "--serf-listen", "127.0.0.1:0")
    line = await serve(data, *serf, "--serf-program", "surf", status=EXIT_FAILED)
    assert "cannot run surf (there is no such program): install Serf" in line
    open_file = key_file(tmp_path, mode=0o644)
    line = await serve(data, *serf, "--serf-key-file", str(open_file), status=EXIT_USAGE)
    assert f"--serf-key-file: others may read {open_file}" in line
    short = key_file(tmp_path, "c2VjcmV0")
    line = await serve(data, *serf, "--serf-key-file", str(short), status=EXIT_USAGE)
    assert "must hold 32 bytes in base64" in line
    assert "c2VjcmV0" not in line
    url = ("--discovery", f"serf://127.0.0.1:{free_port()}")
    line = await serve(data, *url, "--serf-rpc-auth-file", "absent", status=EXIT_USAGE)
    assert "--serf-rpc-auth-file: absent cannot be read" in line
    long = ("--advertise", "h" * 200 + ":1", "--peer-advertise", "p" * 200 + ":1")
    line = await serve(data, *serf, *long, status=EXIT_FAILED)
    assert "the limit is 512: shorten --node-id" in line


@needs_serf
async def test_agent_failure_is_one_line(tmp_path: Path) -> None:
    data = tmp_path / "data"
    with taken_port() as taken:
        flags = ("--discovery", "serf", "--serf-listen", taken)
        line = await serve(data, *flags, status=EXIT_FAILED)
    assert "address already in use" in line
    assert f"its output is in {data}/serf/output.log" in line
    with real_agent(tmp_path, "east") as east:
        (await east.client()).close()
        auth = key_file(tmp_path, "wrong")
        url = ("--discovery", f"serf://{east.address}", "--serf-rpc-auth-file", str(auth))
        line = await serve(data, *url, status=EXIT_FAILED)
    assert "refused the key" in line
    configuration = json.loads((data / "serf" / "agent.json").read_text())
    assert configuration["rpc_auth"] not in line
