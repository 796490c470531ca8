"""Keeps an empty node from forming a second cluster in the place of a member whose disk is gone.

Members dial a missing member until it is removed, so the empty node only has to listen.  It learns
nothing if the other members are down, or cannot reach it.  Nobody dials a removed member, but its
directory shows that `distlog cluster rejoin` has prepared it.

A node with data never listens in this way, because old nodes also dial a restored one.
"""

import asyncio
import logging

from distlog.base.disk import Disk
from distlog.cluster.snapshot.offline import has_former_identity
from distlog.cluster.transport.handshake import Hello
from distlog.cluster.transport.network import PeerEvents, PeerNetwork
from distlog.errors import AddressUnavailable, ConfigurationInvalid, PeerRefused
from distlog.node.membership.formation import NO_MEMBER
from distlog.node.settings import NodeInterfaces, NodeSettings
from distlog.storage.data_directory import DataDirectory

logger = logging.getLogger("distlog.membership.first_start")

# The wait, as a multiple of `redial_delay_max_s`.  The longest delay between dials is 1.25 times.
WAIT_FACTOR = 1.5


def require_no_rejoin(disk: Disk, directory: DataDirectory) -> None:
    """Raise ConfigurationInvalid if a directory without a cluster was prepared to join its own."""
    path = directory.path
    # The runbook for a full disk deletes the backup, but `incoming` stays.
    if has_former_identity(disk, path) or disk.exists(directory.incoming_path):
        problem = (
            f"`distlog cluster rejoin` has prepared {path} for a new member, so this node would "
            "form a second cluster: start it with --join HOST:PORT, without --bootstrap. To begin "
            "anew, use an empty directory"
        )
        raise ConfigurationInvalid("--data-dir", problem)


async def require_unclaimed(
    settings: NodeSettings, interfaces: NodeInterfaces, own: Hello, events: PeerEvents
) -> None:
    """Listen at the peer port for a moment, refuse all peers, and close the port.

    Raises ConfigurationInvalid if a peer's cluster has a member with this node's id.
    """
    claim: asyncio.Future[Hello] = asyncio.get_running_loop().create_future()

    def refuse(hello: Hello) -> PeerRefused:
        if settings.node_id in hello.members and not claim.done():
            claim.set_result(hello)
        return PeerRefused(peer=hello.node_id, problem=NO_MEMBER)

    host, port = settings.peer_listen
    network = PeerNetwork(
        network=interfaces.network,
        clock=interfaces.clock,
        random=interfaces.random,
        identity=lambda: own,
        listen_host=host,
        listen_port=port,
        peers={},
        events=events,
        is_expected=refuse,
        limits=settings.peer_limits,
        transient_refusals=(NO_MEMBER,),
    )
    network.accept_link = _drop_link
    try:
        await network.start()
    except AddressUnavailable:
        # A single node needs no peer port.  Any other node fails when it opens the port to serve.
        return
    wait_s = WAIT_FACTOR * settings.peer_limits.redial_delay_max_s
    logger.info("listening for an existing cluster before forming one wait_s=%g", wait_s)
    try:
        await asyncio.wait([claim], timeout=wait_s)
    finally:
        await network.stop()
    if claim.done():
        raise ConfigurationInvalid("--data-dir", _problem(settings, claim.result()))


def _drop_link(transport: asyncio.Transport) -> None:
    """Hang up on another shard, which dials again.  A refusal would speak of another version."""
    # The network has given the transport away, and must not hear of its end.
    transport.set_protocol(asyncio.Protocol())
    transport.abort()


def _problem(settings: NodeSettings, hello: Hello) -> str:
    node_id = settings.node_id
    return (
        f"{settings.data_dir} is empty, but {hello.node_id} knows {node_id} as a member of cluster "
        f"{hello.cluster_id}, so this node would form a second cluster. Mount its disk. If that is "
        f"lost, run `distlog cluster remove {node_id}`, and start the node with --join "
        f"{hello.client_address}, without --bootstrap. To begin anew, stop the old nodes first"
    )
