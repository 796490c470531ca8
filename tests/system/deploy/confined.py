"""Run commands as a container runtime would, as far as possible without one.

A command gets its own mounts: an /etc/hosts with the other containers' names, the data at the
image's path, and everything else read-only.  It has no capabilities and cannot gain any.  It gets
the variables of the image and of the service.

This needs root.  It does not imitate the image's user and files, a memory limit, or a network
namespace: 0.0.0.0 becomes an address in 127.0.0.0/8.
"""

import asyncio
import tempfile
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from pathlib import Path

from tests.support.process_cluster import DISTLOG, TIMEOUT_S, environment, random_host
from tests.system.deploy.containers import Run

# The mount on /var/lib ends with the command, so a node cannot write to the machine's own
# directories.
CONFINE = """
set -e
mount --bind "$1" /etc/hosts
mount -t tmpfs none /var/lib
mkdir /var/lib/distlog
mount --bind "$2" /var/lib/distlog
mount -o remount,bind,ro /var/lib
mount -o remount,bind,ro /
held=$(findmnt --noheadings --output TARGET --target "$3")
if [ "$held" != / ]; then mount -o remount,bind,ro "$held"; fi
for place in /etc "$3" /var/lib; do
    if touch "$place/unconfined" 2>&-; then echo "$place can be written" >&2; exit 9; fi
done
shift 3
exec setpriv --no-new-privs --inh-caps=-all --bounding-set=-all "$@"
"""
EVERYWHERE = "0.0.0.0"


@dataclass(slots=True)
class Network:
    """Maps names to loopback addresses.  Only the commands run here see the names."""

    directory: Path
    addresses: dict[str, list[str]] = field(default_factory=dict)
    prefix: str = field(default_factory=lambda: random_host().rpartition(".")[0])
    count: int = 0

    def add(self, *names: str) -> str:
        """Allocate a new address for these names."""
        self.count += 1
        address = f"{self.prefix}.{self.count}"
        for name in names:
            self.addresses.setdefault(name, []).append(address)
        return address

    def remove(self, address: str) -> None:
        """Remove an address from all names."""
        for found in self.addresses.values():
            if address in found:
                found.remove(address)
        self.hosts_file()

    def hosts_file(self) -> Path:
        """Write the hosts file.  Running commands see it at once."""
        path = self.directory / "hosts"
        lines = [f"{each} {name}" for name, found in self.addresses.items() for each in found]
        path.write_text("\n".join(["127.0.0.1 localhost", *lines, ""]), "utf-8")
        return path


def confined(network: Network, data: Path, variables: Mapping[str, str]) -> tuple[str, ...]:
    """Return the prefix that confines a command.  Call it once all names are known."""
    data.mkdir(exist_ok=True)
    given = [f"{name}={value}" for name, value in variables.items() if name != "PATH"]
    # gRPC's other resolver confuses the names in a hosts file that share an address.
    given.append("GRPC_DNS_RESOLVER=native")
    return (
        *("unshare", "--mount", "sh", "-c", CONFINE, "confine"),
        *(str(network.hosts_file()), str(data), tempfile.gettempdir()),
        *("env", *given),
    )


def at(run: Run, address: str) -> Run:
    """Return the command with the container's wildcard address replaced by its loopback address."""
    return Run(
        run.name,
        tuple(each.replace(EVERYWHERE, address) for each in run.command),
        {name: each.replace(EVERYWHERE, address) for name, each in run.variables.items()},
    )


async def command(
    network: Network,
    data: Path,
    variables: Mapping[str, str],
    arguments: Sequence[str],
    given: bytes = b"",
    program: Sequence[str] = DISTLOG,
) -> tuple[int, bytes, str]:
    """Run `distlog ARGUMENTS`, or another program; return its exit status, stdout and stderr."""
    process = await asyncio.create_subprocess_exec(
        *confined(network, data, variables),
        *program,
        *arguments,
        stdin=asyncio.subprocess.PIPE,
        stdout=asyncio.subprocess.PIPE,
        stderr=asyncio.subprocess.PIPE,
        env=environment(),
    )
    try:
        async with asyncio.timeout(TIMEOUT_S):
            output, errors = await process.communicate(given)
    finally:
        if process.returncode is None:
            process.kill()
            await process.wait()
    assert process.returncode is not None
    return process.returncode, output, errors.decode("utf-8", "replace")
