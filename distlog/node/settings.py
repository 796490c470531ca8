"""The settings and the interfaces of a node."""

from collections.abc import Awaitable, Callable, Mapping, Sequence
from dataclasses import dataclass, field
from random import Random
from typing import NamedTuple

from distlog.base.disk import Disk
from distlog.base.object_store.interface import ObjectStore
from distlog.base.programs import Programs
from distlog.base.runtime import Clock, Network, Worker
from distlog.base.shard_roles import CONTROLLER
from distlog.base.tracing.spans import NO_TRACER, Tracer
from distlog.cluster.compaction.compaction import Cleaner
from distlog.cluster.discovery.backend import Backend
from distlog.cluster.discovery.dns import AskNode, Resolve
from distlog.cluster.discovery.serf.agent import SerfOptions
from distlog.cluster.discovery.view import NodeDescription
from distlog.cluster.reads.read_replicas import NO_OFFER, ReadOffer
from distlog.cluster.replica.log_settings import ReplicatedLogSettings
from distlog.cluster.replica.replica import ReplicaSettings
from distlog.cluster.schemas.job_queue import Runner
from distlog.cluster.schemas.jobs import LocalRunner
from distlog.cluster.snapshot.scrub import ScrubSettings
from distlog.cluster.transport.limits import PeerLimits
from distlog.errors import ConfigurationInvalid
from distlog.state.configuration import Configuration
from distlog.storage.data_directory import DataDirectory
from distlog.storage.journal.durability import Durability


class MemberIdentity(NamedTuple):
    """Identifies one member of one cluster, even if other nodes have had the same id."""

    cluster_id: str
    node_id: str
    directory_id: str


# Asks the node at a client address for the members that it knows: HOST:PORT by node id.
AskMembers = Callable[[tuple[str, int]], Awaitable[Mapping[str, str]]]
# Returns when the member has been removed.  Raises the refusal of the leader.
RemoveMember = Callable[[tuple[str, int], MemberIdentity], Awaitable[None]]
RESERVE_SIZE = 64 << 20
# How many bytes per second other nodes may copy.
COPY_RATE_MAX = 64 << 20
DEAD_AFTER_S = 600.0


@dataclass(frozen=True, slots=True)
class DiscoverySettings:
    """The discovery backend.

    host, port: for dns, the name and the client port; for serf, the external agent; otherwise ""
        and 0.
    """

    backend: Backend = Backend.STATIC
    host: str = ""
    port: int = 0
    serf: SerfOptions = field(default_factory=SerfOptions)


@dataclass(frozen=True, slots=True)
class NodeSettings:
    """The settings that an operator chooses."""

    node_id: str
    data_dir: str
    peer_listen: tuple[str, int]
    # The peer addresses of a fixed set of voters, including this node.  If this node is the only
    # one, it is a cluster of one, unless `bootstrap`, `join` or `discovery` say otherwise.
    peers: Mapping[str, tuple[str, int]]
    # A directory for the journal, on another disk; None: the journal is in the data directory.
    journal_dir: str | None = None
    # Start a cluster of one that others can join.  No effect once the node belongs to a cluster.
    bootstrap: bool = False
    # Whether an empty node listens for the members of another cluster before it forms one alone.
    listens_first: bool = False
    # Client addresses of members to join.
    # A member uses them only to find the others again after they have moved.
    join: tuple[tuple[str, int], ...] = ()
    # The number of nodes that form a new cluster if there is none to join; 0: form none.
    expect: int = 0
    # On a data shard: peer addresses of nodes of shard 0.
    first_shard: tuple[tuple[str, int], ...] = ()
    # How long a voter must have failed before a learner replaces it.
    dead_after_s: float = DEAD_AFTER_S
    discovery: DiscoverySettings = field(default_factory=DiscoverySettings)
    # The address of this node for other nodes; None: the address on which it listens.
    peer_advertise: tuple[str, int] | None = None
    # Disk space in reserve to complete accepted writes: more than the largest entry needs
    # (cluster/raft/space.py).
    reserve_size: int = RESERVE_SIZE
    # How safely this node must have stored an entry before it acknowledges it.
    durability: Durability = Durability.FSYNC
    # How many bytes per second other nodes may copy from this one; 0: no limit.
    copy_rate_max: int = COPY_RATE_MAX
    # The Kafka consumers that this node serves as a follower.
    read_offer: ReadOffer = NO_OFFER
    scrub: ScrubSettings = field(default_factory=ScrubSettings)
    replica: ReplicaSettings = field(default_factory=ReplicaSettings)
    replicated_log: ReplicatedLogSettings = field(default_factory=ReplicatedLogSettings)
    peer_limits: PeerLimits = field(default_factory=PeerLimits)

    @property
    def shard(self) -> int:
        return self.replicated_log.shard

    @property
    def allowance_size(self) -> int:
        """Disk space beside the reserve, for commits and other changes while the disk is full."""
        return self.reserve_size // 4

    @property
    def joins(self) -> bool:
        """Tell whether an empty node joins a cluster, instead of forming one from its settings."""
        is_found = (
            self.discovery.backend.works_before_joining
            and not self.bootstrap
            and len(self.peers) == 1
        )
        return bool(self.join) or is_found


async def _nobody_answers(_address: tuple[str, int]) -> Mapping[str, str]:
    raise OSError("this node has no port to ask others")


async def _nobody_removes(_address: tuple[str, int], _member: MemberIdentity) -> None:
    raise OSError("this node has no port to ask others")


async def _nobody_is_there(
    address: tuple[str, int], known_as: str = ""
) -> tuple[NodeDescription, int]:
    raise OSError("this node has no port to ask others")


async def _nothing_is_known(_name: str) -> Sequence[str]:
    raise OSError("this node has no port to resolve names")


@dataclass(frozen=True, slots=True)
class NodeInterfaces:
    """The interfaces through which a node reaches the outside."""

    disk: Disk
    clock: Clock
    random: Random
    network: Network
    make_worker: Callable[[str], Worker]
    # Asks the node at a client address for the members and their peer addresses.  Used to join.
    ask_members: AskMembers = _nobody_answers
    # Asks the leader at a client address to remove a member.  Used to leave.
    remove_member: RemoveMember = _nobody_removes
    # Asks the node at a client address who it is.  Used to find nodes, also by dns discovery.
    ask_node: AskNode = _nobody_is_there
    # Resolves a name.  Used by dns discovery.
    resolve: Resolve = _nothing_is_known
    # Runs other programs.  Used by serf discovery.
    programs: Programs | None = None
    # Returns random bytes for keys.  Used by serf discovery.
    random_bytes: Callable[[int], bytes] = bytes
    # Runs compaction passes; None: in a worker.
    cleaner: Cleaner | None = None
    # Returns the runner for the jobs of the schema libraries.
    make_schema_runner: Callable[[], Runner] = LocalRunner
    # Holds the archived segments of tiered topics.
    object_store: ObjectStore | None = None
    # Records traces of requests.
    tracer: Tracer = NO_TRACER


def stored_configuration(settings: NodeSettings, directory: DataDirectory) -> Configuration | None:
    """Return the cluster that a data directory belongs to; None if there is none.

    Raises ConfigurationInvalid if the settings contradict the data directory.
    """
    voters = directory.voters
    cluster_id = directory.cluster_id
    has_shard = cluster_id is not None or directory.shard != CONTROLLER
    if has_shard and directory.shard != settings.shard:
        flags = (
            f"with --shard {directory.shard}"
            if directory.shard != CONTROLLER
            else "without --shard"
        )
        raise ConfigurationInvalid(
            key="--shard",
            problem=(
                f"is {settings.shard}, but {settings.data_dir} belongs to shard {directory.shard}: "
                f"start the node {flags}, or with an empty --data-dir"
            ),
        )
    if voters is None or cluster_id is None:
        agreed_on, is_agreed = directory.proposal
        if is_agreed and not settings.joins:
            # The others may have formed that cluster with this node, so it must not form another
            # one.
            names = ", ".join(sorted(agreed_on))
            raise ConfigurationInvalid(
                key="join",
                problem=(
                    f"is missing, but {settings.data_dir} has agreed to form a cluster with "
                    f"{names}: start it with the same --join and --expect as before, or with an "
                    "empty --data-dir"
                ),
            )
        return None
    if settings.bootstrap or settings.joins:
        # --bootstrap and --join have no effect on a node that belongs to a cluster.
        return Configuration(cluster_id, voters)
    is_fixed = len(settings.peers) > 1
    # A cluster of one may have grown, and a node that joined later is not among the first voters.
    is_known = voters.keys() != {settings.node_id} and settings.node_id in voters
    if is_known and not is_fixed:
        raise ConfigurationInvalid(
            key="--data-dir",
            problem=(
                f"{settings.data_dir} belongs to the cluster of {', '.join(sorted(voters))}, but "
                "this node was started alone: for a single node, pass an empty directory as "
                "--data-dir; to run that member, pass the flags that it had before"
            ),
        )
    if is_fixed and voters.keys() != settings.peers.keys():
        raise ConfigurationInvalid(
            key="peers",
            problem=(
                f"lists {', '.join(sorted(settings.peers))}, but {settings.data_dir} belongs to "
                f"the cluster of {', '.join(sorted(voters))}: list these, or use another "
                "--data-dir"
            ),
        )
    return Configuration(cluster_id, voters)
