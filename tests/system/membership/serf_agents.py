"""Configures real nodes to run Serf agents."""

import base64
import secrets
from pathlib import Path

from tests.support.process_cluster import NodeProcess, ProcessCluster
from tests.support.real_serf_agents import free_port
from tests.system.member_changes import come_by


def key_file(directory: Path, text: str = "", mode: int = 0o600) -> Path:
    path = directory / f"key-{secrets.token_hex(4)}"
    path.write_text(text or base64.b64encode(secrets.token_bytes(32)).decode())
    path.chmod(mode)
    return path


def with_agents(cluster: ProcessCluster, key: Path) -> None:
    """Make each node start its own agent.  All but n1 find the cluster only through the agents."""
    ports = {node.node_id: free_port(node.host) for node in cluster}
    seeds = ",".join(f"{cluster[node_id].host}:{port}" for node_id, port in ports.items())
    for node_id, port in ports.items():
        way = ["--bootstrap"] if node_id == "n1" else []
        listen = f"{cluster[node_id].host}:{port}"
        way += ["--discovery", "serf", "--serf-listen", listen, "--serf-join", seeds]
        come_by(cluster, node_id, *way, "--serf-key-file", str(key))


def agent_of(node: NodeProcess) -> int:
    """Return the process id of a node's agent."""
    (pid,) = Path(f"/proc/{node.process_id}/task/{node.process_id}/children").read_text().split()
    return int(pid)
