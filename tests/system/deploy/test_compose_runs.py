"""Run the compose file's commands: three nodes form a cluster and keep records over a restart."""

import asyncio
from collections.abc import Sequence
from pathlib import Path

import pytest

from tests.support.process_cluster import ProcessCluster, until
from tests.system.conftest import MakeCluster
from tests.system.deploy.confined import Network, at, command, confined
from tests.system.deploy.containers import (
    compose_commands,
    compose_services,
    read_compose,
    read_image,
)
from tests.system.file_systems import require_root

IMAGE = read_image()


@pytest.fixture
def network(tmp_path: Path) -> Network:
    require_root()
    return Network(tmp_path)


def place(cluster: ProcessCluster, network: Network) -> None:
    """Configure each node of the cluster as its service in the file."""
    runs = compose_services(IMAGE)
    hosts = {node.node_id: network.add(node.node_id) for node in cluster}
    for node in cluster:
        node.host = hosts[node.node_id]
        node.client_port = 8400
        node.peer_port = 8401
        run = at(runs[node.node_id], node.host)
        node.prefix = confined(network, node.data_dir, run.variables)
        assert run.arguments[0] == "serve"
        node.arguments = list(run.arguments[1:])


@pytest.mark.full
async def test_cluster_is_healthy_and_survives_restart(
    make_cluster: MakeCluster, network: Network, tmp_path: Path
) -> None:
    cluster = make_cluster(tuple(name for name in compose_services(IMAGE) if name != "client"))
    place(cluster, network)
    cluster.start("n1")
    await cluster.all_answer("n1")
    status, said = await health(cluster, network, "n1")
    assert status == 1
    assert said.startswith("not ready: forming: ")

    cluster.start("n2", "n3")
    await cluster.leader()

    async def healthy() -> bool:
        found = [await health(cluster, network, name) for name in cluster.nodes]
        return all(status == 0 and said.startswith("ready: ") for status, said in found)

    await until(healthy, "all are healthy", describe=cluster.describe)

    client = compose_services(IMAGE)["client"]
    given = [each[each.index("client") + 1 :] for each in compose_commands() if "client" in each]
    lines = b"".join(b"%d\n" % number for number in range(1, 1001))

    async def run(arguments: Sequence[str]) -> bytes:
        data = tmp_path / "client"
        status, output, errors = await command(network, data, client.variables, arguments, lines)
        assert status == 0, errors
        return output

    await run(given[0])
    consumed, listed = await asyncio.gather(run(given[1]), run(client.arguments))
    assert consumed == b"1\n2\n3\n"
    assert all(f"{name}:8400".encode() in listed for name in cluster.nodes)

    formed = await cluster_ids(cluster)
    await cluster.terminate()
    cluster.start()
    await cluster.leader()
    await cluster.reach(1000)
    assert await cluster_ids(cluster) == formed
    assert len(formed) == 1
    # The node wrote only to its volume: everything else was read-only.
    for node in cluster:
        assert (node.data_dir / "node.json").is_file()


async def health(cluster: ProcessCluster, network: Network, name: str) -> tuple[int, str]:
    """Run the image's health check for a node; return its exit status and output."""
    node = cluster[name]
    # The node's container has its own address, and listens on all interfaces.
    variables = at(compose_services(IMAGE)[name], node.host).variables
    status, said, errors = await command(
        network, node.data_dir, variables, (), program=IMAGE.health()
    )
    assert errors == ""
    return status, said.decode()


async def cluster_ids(cluster: ProcessCluster) -> set[str]:
    found = [await cluster.status(name) for name in cluster.nodes]
    assert all(found)
    return {each.cluster_id for each in found if each is not None}


def test_every_service_but_the_client_is_a_node() -> None:
    nodes = [name for name, run in compose_services(IMAGE).items() if run.arguments[0] == "serve"]
    assert [*nodes, "client"] == list(read_compose()["services"])
