"""The FILES channel of one node: it serves snapshots to peers, and fetches them for this node."""

import asyncio
from collections.abc import Awaitable, Callable, Sequence
from dataclasses import dataclass

from distlog.base.disk import Disk
from distlog.base.runtime import Clock, Worker
from distlog.base.tasks import Tasks
from distlog.cluster.raft.read_index import no_leader
from distlog.cluster.reads.status import CopyStatus, ScrubStatus
from distlog.cluster.replica.replica import Replica
from distlog.cluster.snapshot import messages
from distlog.cluster.snapshot.catch_up import CatchUp, Leftovers
from distlog.cluster.snapshot.kept_files import KeptFiles
from distlog.cluster.snapshot.messages import REQUESTS, Requests
from distlog.cluster.snapshot.scrub import Scrub, ScrubSettings
from distlog.cluster.snapshot.source import Source
from distlog.cluster.snapshot.transfer import OwnLogs, Staging, TransferredSnapshot
from distlog.errors import DistlogError, PeerRefused
from distlog.state.checkpoint import read_checkpoint
from distlog.state.machine import StateMachine
from distlog.storage.data_directory import DataDirectory
from distlog.storage.incoming import Incoming
from distlog.storage.log import Log
from distlog.storage.log_mark import LogMark


@dataclass(frozen=True, slots=True)
class FileChannelInterfaces:
    """The connections of the channel to the rest of the node."""

    disk: Disk
    clock: Clock
    # The worker of client reads.
    client_read_worker: Worker
    # The workers that read for peers, write received bytes, and check received bytes.
    read_worker: Worker
    write_worker: Worker
    check_worker: Worker
    # Queues a frame for a peer.  Returns False if the frame cannot be sent.
    send: Callable[[str, bytes], bool]
    # Returns the bytes that wait to be sent to a peer.
    waiting_size: Callable[[str], int]
    # Returns the connected peers.
    connected: Callable[[], Sequence[str]]
    # Closes the connection of a peer that has broken the protocol.
    refuse: Callable[[str, PeerRefused], None]
    # Called once if this node cannot continue.
    failed: Callable[[BaseException], None]


class FileChannel:
    """All file transfers of one node, in both directions."""

    def __init__(
        self,
        *,
        directory: DataDirectory,
        replica: Callable[[], Replica | None],
        install: Callable[[TransferredSnapshot], Awaitable[bool]],
        interfaces: FileChannelInterfaces,
        rate_max: int,
        spare_size: int,
        short_size: int,
        scrub: ScrubSettings,
    ) -> None:
        """Assemble the parts of the channel.

        Args:
            replica: Returns the running replica, or None.
            install: Installs a snapshot.  Returns False if that is not possible now.
            rate_max: The bytes per second that peers get; 0 for no limit.
            spare_size: The bytes of the disk that a transfer leaves free.
            short_size: With fewer free bytes, the node keeps no obsolete files for its peers.
        """
        self._replica = replica
        self._interfaces = interfaces
        self._directory = directory
        self._short_size = short_size
        self._tasks = Tasks(interfaces.failed)
        self.incoming = Incoming(
            interfaces.disk, directory.incoming_path, directory.topics_path, spare_size
        )
        self.source = Source(
            disk=interfaces.disk,
            checkpoint_path=directory.checkpoint_path,
            topics_path=directory.topics_path,
            worker=interfaces.read_worker,
            clock=interfaces.clock,
            rate_max=rate_max,
            send=interfaces.send,
            waiting_size=interfaces.waiting_size,
            checkpoint_index=self._checkpoint_index,
            checkpoint_wanted=self._checkpoint_wanted,
            kept_files=KeptFiles(
                pin_all=self._pin_all,
                is_disk_short=self._is_disk_short,
                clock=interfaces.clock,
                tasks=self._tasks,
            ),
            tasks=self._tasks,
        )
        self._requests = Requests(interfaces.send)
        staging = Staging(
            incoming=self.incoming,
            lock=asyncio.Lock(),
            requests=self._requests,
            peers=self._sources,
            write_worker=interfaces.write_worker,
            check_worker=interfaces.check_worker,
        )
        self.scrub = Scrub(
            settings=scrub,
            disk=interfaces.disk,
            directory=directory.group_path,
            state_machine=self._state_machine,
            is_transferring=lambda: self.catch_up.progress is not None,
            staging=staging,
            read_worker=interfaces.client_read_worker,
            clock=interfaces.clock,
        )
        self.catch_up: CatchUp = CatchUp(
            staging=staging,
            applied_index=self._applied_index,
            own=OwnLogs(self._own_log, self._checkpoint_marks, self.scrub.is_suspect),
            install=install,
            clock=interfaces.clock,
            tasks=self._tasks,
        )
        self.leftovers = Leftovers(
            staging=staging,
            is_wanted=lambda: self.catch_up.progress is not None or bool(self.scrub.damaged),
            confirm=self._confirm,
        )

    def start(self) -> None:
        """Start scrubbing and the search for leftovers.  Transfers start when they are needed."""
        self.scrub.start(self._tasks)
        self._tasks.start(self.leftovers.run())

    # --- Events -----------------------------------------------------------------------------------

    def frame_received(self, node_id: str, payload: bytes) -> None:
        """Handle one message from a peer."""
        try:
            message = messages.decode(payload, node_id)
        except PeerRefused as error:
            self._interfaces.refuse(node_id, error)
            return
        if isinstance(message, REQUESTS):
            self.source.receive(node_id, message)
        else:
            self._requests.receive(node_id, message)

    def peer_disconnected(self, node_id: str) -> None:
        self.source.drop(node_id)
        self._requests.drop(node_id)

    def close(self) -> None:
        """Stop serving and copying.  Staged segments stay."""
        self._tasks.cancel()
        self.source.close()
        self.catch_up.close()
        self.scrub.close()

    def status(self) -> dict[str, CopyStatus | ScrubStatus | None]:
        """Return `copy` and `scrub` of this node's status."""
        return {"copy": self._copy_status(), "scrub": self._scrub_status()}

    def stall_of(self, node_id: str) -> str:
        """Return why the transfer to a node makes no progress; "" if no stall is known here."""
        if node_id != self._directory.node_id:
            return self.source.stall_of(node_id)
        progress = self.catch_up.progress
        return "" if progress is None else progress.stall

    def _scrub_status(self) -> ScrubStatus:
        """Return the results of scrubbing so far."""
        counters = self.scrub.counters
        damaged = self.scrub.damaged
        return ScrubStatus(
            pass_count=counters["passes"],
            checked_size=counters["bytes_checked"],
            fault_count=counters["faults_found"],
            repaired_count=counters["segments_repaired"],
            damaged=tuple(sorted(damaged.values())),
        )

    def _copy_status(self) -> CopyStatus | None:
        """Return the progress of the running transfer; None if there is none."""
        progress = self.catch_up.progress
        if progress is None:
            return None
        return CopyStatus(
            source=progress.source,
            raft_index=progress.raft_index,
            size=progress.size,
            done_size=progress.done_size,
            fetched_size=progress.fetched_size,
            problem=progress.problem,
        )

    # --- Callbacks for the parts -----------------------------------------------------------------

    def _sources(self) -> list[str]:
        """Return the peers to copy from.  The leader comes last, since it has the most work."""
        replica = self._replica()
        leader_id = replica.raft.leader_id if replica is not None else None
        return sorted(self._interfaces.connected(), key=lambda node_id: node_id == leader_id)

    def _state_machine(self) -> StateMachine | None:
        replica = self._replica()
        return replica.state_machine if replica is not None else None

    async def _confirm(self) -> None:
        """Return when this node has all records that were acknowledged before the call.

        Raises NoLeader, Overloaded.
        """
        replica = self._replica()
        if replica is None:
            raise no_leader("this node is between two states")
        await replica.reads.wait()

    def _applied_index(self) -> int:
        replica = self._replica()
        return replica.raft.last_applied if replica is not None else 0

    def _own_log(self, log_id: int) -> Log | None:
        machine = self._state_machine()
        return machine.logs().get(log_id) if machine is not None else None

    def _checkpoint_marks(self) -> dict[int, LogMark]:
        try:
            image = read_checkpoint(self._interfaces.disk, self._directory.checkpoint_path)
        except DistlogError:
            # The transfer then checks all records, and replaces the checkpoint.
            return {}
        return {} if image is None else image.marks()

    def _pin_all(self) -> list[Callable[[], None]]:
        machine = self._state_machine()
        return [] if machine is None else machine.topic_table.pin_all()

    def _is_disk_short(self) -> bool:
        replica = self._replica()
        if replica is not None and replica.space.is_full:
            return True
        try:
            return self._interfaces.disk.free_space(self._directory.path) < self._short_size
        except DistlogError:
            return True

    def _checkpoint_index(self) -> int:
        replica = self._replica()
        return replica.checkpoints.index if replica is not None else 0

    def _checkpoint_wanted(self, raft_index: int) -> None:
        replica = self._replica()
        if replica is not None:
            replica.checkpoints.request(raft_index)
            replica.schedule_step()
