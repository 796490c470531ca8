"""A node's data directory, written entry by entry by the node's components, without a cluster."""

from collections.abc import Sequence
from random import Random

from distlog.base.disk import Disk
from distlog.errors import DistlogError
from distlog.state.checkpoint import CheckpointImage, write_checkpoint
from distlog.state.commands import NO_OP, Command, encode_entry
from distlog.state.configuration import Configuration
from distlog.state.machine import StateMachine
from distlog.state.results import Result
from distlog.storage.data_directory import DataDirectory
from distlog.storage.journal.journal import Journal

NODE_ID = "n1"


class NodeFiles:
    """A single leader that commits every proposal, unless the test truncates the proposal."""

    def __init__(
        self, disk: Disk, path: str, *, random: Random, file_size_max: int = 64 << 20
    ) -> None:
        """Make the directory of a formed cluster of one, whose leader has term 1."""
        self.disk = disk
        self.directory = DataDirectory.open(disk, path, NODE_ID, random)
        self.configuration = Configuration.form({NODE_ID: self.directory.directory_id})
        self.directory.form(self.configuration.cluster_id, self.configuration.voters)
        self.journal = Journal.open(disk, self.directory.journal_path, file_size_max=file_size_max)
        self.machine = StateMachine.open(
            disk, self.directory.topics_path, None, journal_first_index=0
        )
        self.term = 1
        self.journal.set_term_vote(1, NODE_ID)
        self.journal.append(NO_OP, 1, 0)

    def elect(self, term: int) -> None:
        """Begin a term, with the entry that a new leader writes."""
        self.term = term
        self.journal.set_term_vote(term, NODE_ID)
        self.journal.append(NO_OP, self.journal.last_index + 1, term)
        self._apply()

    def commit(self, *commands: Command, timestamp_ms: int) -> list[Result]:
        """Write an entry and apply it.  None of its commands may be refused."""
        self.propose(*commands, timestamp_ms=timestamp_ms)
        results = self._apply()
        assert not any(isinstance(result, DistlogError) for result in results), results
        return results

    def propose(self, *commands: Command, timestamp_ms: int) -> None:
        """Write an entry without applying it."""
        payload = encode_entry(commands, timestamp_ms)
        self.journal.append(payload, self.journal.last_index + 1, self.term)

    def take_back(self) -> None:
        """Truncate the uncommitted entries."""
        self.journal.truncate_from(self.machine.last_applied_index + 1)

    def sync(self) -> None:
        ticket = self.journal.begin_sync()
        if ticket is not None:
            ticket.run()
            self.journal.finish_sync(ticket)

    def checkpoint(self) -> CheckpointImage:
        """Write a checkpoint, and compact the journal before it."""
        self.sync()
        last = self.machine.last_applied_index
        image = self.machine.capture(
            previous=self.journal.entry(last - 1),
            last=self.journal.entry(last),
            configuration=self.configuration,
            durable_sequence=self.journal.durable_sequence,
        )
        image.sync_logs()
        write_checkpoint(self.disk, self.directory.checkpoint_path, image)
        self.machine.checkpointed(image)()
        return image

    def close(self) -> None:
        self.sync()
        self.machine.close()
        self.journal.close()
        self.directory.close()

    def _apply(self) -> Sequence[Result]:
        entry = self.journal.entry(self.machine.last_applied_index + 1)
        return self.machine.apply_payload(entry.raft_index, entry.term, entry.payload)
