"""The Raft state machine, which applies committed entries to the tables of the replicated state.

`apply` is the only writer of the logs.  It uses no clock, no randomness and no local setting, so
nodes that applied the same entries have the same bytes, on disk and in their checkpoints.  `check`
validates commands.  The leader calls it before it proposes, and `apply` calls it again, because
only then are all earlier commands applied.  A refusal is returned as an ordinary result.
An exception from this module means that the node must stop.

    apply        entry -> decode_entry -> the check and the effect of each command (commands.py)
                 -> tables (tables.py) -> results
    checkpoint   capture -> CheckpointImage -> (worker: syncs, write_checkpoint) -> checkpointed
                 -> obsolete files are removed
    start        read_checkpoint -> open: logs are cut back to their marks
                 -> apply the journal's later entries
"""

import struct
from collections.abc import Callable

from distlog.base.disk import Disk
from distlog.errors import CorruptCheckpoint, EntryUnknown
from distlog.state.commands import Append, Atomic, decode_entry, kind_of
from distlog.state.configuration import (
    CONFIGURATION_START,
    Configuration,
    decode_configuration_entry,
)
from distlog.state.entry import NO_OP, Command, Entry
from distlog.state.image import CheckpointImage
from distlog.state.kafka_producers import KafkaProducerTable, is_kafka_row
from distlog.state.kinds.appends import apply_append, check_append, write_runs
from distlog.state.kinds.kind import Verdict
from distlog.state.kinds.topics import DEFAULT_TOPIC
from distlog.state.producers import ProducerTable
from distlog.state.results import Result
from distlog.state.tables import FIRST_INDEX, SECTIONS, State
from distlog.state.topics import Topics, synced_log
from distlog.storage.journal.journal import JournalEntry
from distlog.storage.segment_files import SegmentLimits

__all__ = ["DEFAULT_LIMITS", "DEFAULT_TOPIC", "FIRST_INDEX", "StateMachine"]

# The limits of the default topic are part of the replicated format.
DEFAULT_LIMITS = SegmentLimits(store_size_max=64 << 20, row_count_max=1 << 20)


class StateMachine(State):
    """The state of one Raft group on one node.

    Call its methods on the event loop, unless they say otherwise.
    """

    _is_closed = False

    # --- Open and close --------------------------------------------------------------------------

    @classmethod
    def open(
        cls,
        disk: Disk,
        topics_path: str,
        image: CheckpointImage | None,
        *,
        journal_first_index: int,
        report_progress: Callable[[str], None] = lambda _message: None,
    ) -> StateMachine:
        """Restore the state from a checkpoint, or return the initial state if `image` is None.

        Log data newer than the checkpoint is removed, to be applied again from the journal.
        The journal begins at `journal_first_index`, which is 0 if the journal is empty.

        Raises:
            CorruptCheckpoint: A section is malformed.  Or there is no checkpoint, and the journal
                cannot restore the data; in that case nothing has been removed.
            CorruptBatch: A log's last segment does not match the checkpoint.
        """
        disk.make_directory(topics_path)
        topics = Topics(disk, topics_path)
        if image is None:
            _require_all_entries(disk, topics_path, journal_first_index)
            topics.restore(None)
            topics.create(FIRST_INDEX, DEFAULT_TOPIC, DEFAULT_LIMITS, FIRST_INDEX)
            return cls(topics, ProducerTable(topics.partitions), KafkaProducerTable())
        topics.restore(image, report_progress)
        native_rows = [row for row in image.producer_rows if not is_kafka_row(row)]
        producers = ProducerTable.restore(topics.partitions, native_rows, image.now_ms)
        # `capture` puts the Kafka rows last.
        kafka_producers = KafkaProducerTable.restore(image.producer_rows[len(native_rows) :])
        machine = cls(topics, producers, kafka_producers)
        for section in SECTIONS:
            restore = section.restorer(machine)
            rows_by_kind = [image.sections.get(kind, ()) for kind in section.kinds]
            try:
                restore(*rows_by_kind)
            except (struct.error, ValueError, EntryUnknown) as error:
                raise CorruptCheckpoint(topics_path, f"{section.name}: {error}") from error
        machine.last_applied_index = image.raft_index
        machine.last_applied_term = image.term
        machine.policy = image.policy
        machine.set_level(image.level)
        return machine

    def close(self) -> None:
        """Close every log, once.

        Entries after the last checkpoint are applied again at the next start.
        """
        if not self._is_closed:
            # By the time of a second call, the files may belong to another state machine.
            self._is_closed = True
            self.topic_table.close()

    # --- Check and apply -------------------------------------------------------------------------

    def check(self, command: Command, expected: int | None = None) -> Verdict:
        """Check `command` against the current state.

        Returns None if the command is accepted, the original result for a duplicate, or an error.

        `expected` applies only to appends.  It is the producer's next sequence after the appends in
        flight (see `Admission` in distlog/cluster/replica/proposals.py).
        """
        if isinstance(command, Append):
            return check_append(self, command, expected)
        return kind_of(command).check(self, command)

    def apply_payload(self, raft_index: int, term: int, payload: bytes) -> list[Result]:
        """Decode and apply a committed journal entry.

        No-op and configuration entries have no results.

        Raises EntryUnknown or EntryCorrupt before applying anything.  The node must then stop.
        """
        if payload == NO_OP:
            self.apply_nothing(raft_index, term)
            return []
        if payload.startswith(CONFIGURATION_START):
            # A configuration takes effect when it is appended.
            # Applying it only advances replicated time, as other entries do.
            _, timestamp_ms = decode_configuration_entry(payload, raft_index)
            self.apply_nothing(raft_index, term)
            self.producers.advance(timestamp_ms)
            return []
        return self.apply(raft_index, term, decode_entry(payload))

    def apply_nothing(self, raft_index: int, term: int) -> None:
        """Advance the applied index and term.

        An entry that concerns only Raft needs nothing more.
        """
        assert raft_index == self.last_applied_index + 1, "entries are applied in order, once"
        self.last_applied_index = raft_index
        self.last_applied_term = term

    def apply(self, raft_index: int, term: int, entry: Entry) -> list[Result]:
        """Apply the next committed entry and return one result for each command, in order.

        Invalid commands never raise.  Disk errors propagate, and the node must then stop.
        """
        self.apply_nothing(raft_index, term)
        self.producers.advance(entry.timestamp_ms)
        self.entry_ms = entry.timestamp_ms
        self._id_count = 0
        self.command_count += len(entry.commands)
        results: list[Result] = []
        for number, command in enumerate(entry.commands):
            if isinstance(command, Append):
                # The check returns a refusal, or the first result of a duplicate.
                checked = check_append(self, command)
                results.append(checked or apply_append(self, command))
                continue
            if not isinstance(command, Atomic):
                # Other commands read the logs, which must have the earlier appends.
                write_runs(self)
            kind = kind_of(command)
            self.command_number = number
            refused = kind.check(self, command)
            results.append(kind.apply(self, command) if refused is None else refused)
        write_runs(self)
        return results

    def take_changed(self) -> set[int]:
        """Return the ids of the partitions that have changed since the last call.

        A partition changes when it grows, is trimmed or deleted, or gets a new stable offset.
        """
        return self.topic_table.take_changed() | self.transactions.partitions.take_changed()

    # --- Files -----------------------------------------------------------------------------------

    def close_idle_files(self) -> None:
        """Close idle files when the process runs out of descriptors.  Any thread may call this."""
        self.topic_table.close_idle_files()

    def drop_idle_files(self, path: str) -> None:
        """Close the idle files of a segment that was replaced on disk.

        `path` is the segment's store file.  Any thread may call this.
        """
        self.topic_table.drop_idle_files(path)

    def note_damaged(self, path: str) -> None:
        """Record that another process has found damage in a store, for `take_damaged`."""
        self.topic_table.note_damaged(path)

    def take_damaged(self) -> set[str]:
        """Return the paths of the stores in which a read found damage since the last call."""
        return self.topic_table.take_damaged()

    @property
    def is_short_of_files(self) -> bool:
        """Tell whether a checkpoint is due because too many unsynced logs need open files."""
        return self.topic_table.is_short_of_files

    # --- Checkpoint ------------------------------------------------------------------------------

    def capture(
        self,
        *,
        previous: JournalEntry,
        last: JournalEntry,
        configuration: Configuration,
        durable_sequence: int,
    ) -> CheckpointImage:
        """Return a snapshot of the current state.

        `last` is the last applied entry, and `previous` is the one before it.

        The caller must write or abandon the image before the next capture.
        """
        assert last.raft_index == self.last_applied_index == previous.raft_index + 1
        assert last.term == self.last_applied_term
        partitions, syncs = self.topic_table.capture()
        sections = {
            kind: rows
            for section in SECTIONS
            for kind, rows in zip(section.kinds, section.capture(self), strict=True)
            if rows
        }
        return CheckpointImage(
            previous=previous,
            last=last,
            configuration=configuration,
            durable_sequence=durable_sequence,
            now_ms=self.producers.now_ms,
            partitions=partitions,
            producer_rows=self.producers.capture() + self.kafka_producers.capture(),
            policy=self.policy,
            level=self.level,
            sections=sections,
            hidden_logs=self.topic_table.hidden_images(),
            syncs=syncs,
        )

    def checkpointed(self, image: CheckpointImage) -> Callable[..., None]:
        """Release the files that only older checkpoints needed, now that `image` is durable.

        Returns a function that unlinks the files: run it once, in a worker.
        Files that a reader holds stay, and `are_files_held` becomes true.
        A later call, which may pass the same image, releases those files.
        """
        return self.topic_table.checkpointed(image)

    @property
    def are_files_held(self) -> bool:
        """Tell whether the last `checkpointed` kept obsolete files because a reader held them."""
        return self.topic_table.are_files_held


def _require_all_entries(disk: Disk, path: str, journal_first_index: int) -> None:
    """Raise CorruptCheckpoint if the journal alone cannot rebuild the logs."""
    if journal_first_index > FIRST_INDEX:
        problem = f"there is no checkpoint, and the journal begins at entry {journal_first_index}"
        raise CorruptCheckpoint(path, problem)
    synced = synced_log(disk, path) if journal_first_index == 0 else None
    if synced is not None:
        raise CorruptCheckpoint(
            synced, "it holds records, and there is no checkpoint and no journal"
        )
