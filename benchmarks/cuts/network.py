"""Nodes in network namespaces, and the links between them.

The drill's own namespace has a bridge, and the clients.  Each node has a namespace with one port of
that bridge.  A cut drops packets without a word, as a broken switch or a firewall does.
"""

import os
import subprocess
import sys
from collections.abc import Iterable, Sequence
from dataclasses import dataclass, field
from pathlib import Path

from benchmarks.harness.cluster import DISTLOG, spawn

BRIDGE = "bridge0"
SUBNET = "10.0.0"
NODES_PER_SHARD = 3
# Set in the drill's own namespaces.
ENTERED = "DISTLOG_CUTS_ENTERED"


def is_in_own_network() -> bool:
    return ENTERED in os.environ


def enter_own_network() -> None:
    """Run this program again in new namespaces, unless it is there already.

    Nothing in them reaches the machine's network, and they end with the drill's processes.
    """
    if not is_in_own_network():
        as_root = ["--map-root-user"] if os.geteuid() else []
        command = ["unshare", "--net", "--mount", *as_root, sys.executable, *sys.orig_argv[1:]]
        os.execvpe(command[0], command, {**os.environ, ENTERED: "1"})
    # `ip netns` keeps its names there.
    run("mount -t tmpfs tmpfs /run")
    run("ip link set lo up")
    run(f"ip link add name {BRIDGE} up type bridge")
    run(f"ip address add {SUBNET}.254/24 dev {BRIDGE}")


def run(command: str, script: str = "") -> None:
    subprocess.run(command.split(), input=script, text=True, check=True)


@dataclass(eq=False)
class Node:
    """One node, with the default ports."""

    shard: int
    number: int
    _process: subprocess.Popen[bytes] | None = field(default=None, init=False)

    @property
    def name(self) -> str:
        return f"s{self.shard}n{self.number}"

    @property
    def host(self) -> str:
        return f"{SUBNET}.{10 * self.shard + self.number}"

    @property
    def address(self) -> str:
        return f"{self.host}:8400"

    @property
    def peer_address(self) -> str:
        return f"{self.host}:8401"

    @property
    def kafka_address(self) -> str:
        return f"{self.host}:9092"

    def plug_in(self) -> None:
        """Create the node's namespace, and connect it to the bridge."""
        name = self.name
        run(f"ip netns add {name}")
        run(f"ip link add name {name} type veth peer name eth0 netns {name}")
        run(f"ip link set dev {name} master {BRIDGE} up")
        run(f"ip -n {name} address add {self.host}/24 dev eth0")
        run(f"ip -n {name} link set eth0 up")
        run(f"ip -n {name} link set lo up")

    def start(self, nodes: Sequence[Node], directory: Path) -> None:
        """Start the node as a member of its shard among `nodes`."""
        members = [each for each in nodes if each.shard == self.shard]
        command = ["ip", "netns", "exec", self.name, sys.executable, *DISTLOG, "serve"]
        command += ["--node-id", self.name, "--data-dir", str(directory / self.name)]
        command += ["--listen", self.address, "--peer-listen", self.peer_address]
        command += ["--kafka-listen", self.kafka_address, "--console-listen", "none"]
        # Only the drill reaches this network.
        command += ["--insecure"]
        command += ["--peers", ",".join(f"{each.name}={each.peer_address}" for each in members)]
        if self.shard:
            first = ",".join(each.peer_address for each in nodes if each.shard == 0)
            command += ["--shard", str(self.shard), "--first-shard", first]
        with (directory / f"{self.name}.out").open("ab") as output:
            self._process = spawn(command, output, dict(os.environ))

    def kill(self) -> None:
        if self._process is not None:
            self._process.kill()
            self._process.wait()
            self._process = None

    def cut_from(self, others: Iterable[Node]) -> None:
        """Drop all packets between this node and the others."""
        hosts = ", ".join(each.host for each in others if each is not self)
        rules = f"""
            table ip cut {{
                chain incoming {{
                    type filter hook input priority 0
                    ip saddr {{ {hosts} }} drop
                }}
                chain outgoing {{
                    type filter hook output priority 0
                    ip daddr {{ {hosts} }} drop
                }}
            }}
        """
        run(f"ip netns exec {self.name} nft -f -", rules)

    def heal(self) -> None:
        run(f"ip netns exec {self.name} nft flush ruleset")
