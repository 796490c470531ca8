"""Begins a new cluster's history from an old cluster's state, for restore and recovery.

The old cluster may have gone on after that state.  Its later entries are the *lost history*.
Running clients may still hold ids and epochs from those entries, which must all be invalid here:

    terms, schema ids             the term jumps, and the schema registry skips ids when it does
    leader epochs of new topics   the cluster's highest epoch jumps, too
    ids of producers and topics   they are raft indexes, which jump
    transactions                  open transactions are aborted
    epochs of producers           all are fenced: even an idle producer may have begun to write
    members of groups             all must join again, and then begin at the committed offsets

Each table does its part in `Section.on_new_history` (state/tables.py).

A data shard ends no transaction, because shard 0 may have committed it.  `distlog shard
replace` does the rest for shards (cluster/shards/recovery.py).

These changes are in no entry, but in the first checkpoint.
Every later member copies that checkpoint, so the changes need no cluster level.
docs/operate/lost-history.md says what each client sees.
"""

from collections.abc import Sequence

from distlog.base.disk import Disk
from distlog.cluster.replica.checkpoints import recover
from distlog.records.block import crc32c
from distlog.state.checkpoint import write_checkpoint
from distlog.state.commands import NO_OP, Command, Entry
from distlog.state.configuration import Configuration
from distlog.state.machine import StateMachine
from distlog.state.tables import SECTIONS, TERM_JUMP
from distlog.state.transaction_commands import EndTransaction
from distlog.storage.data_directory import DataDirectory
from distlog.storage.journal.journal import JournalEntry

# The raft index rises by this much, plus a random part of up to as much.
# The ids of logs need indexes below 2^43, which leaves room for 1,000 jumps.
INDEX_JUMP = 1 << 32


def begin_history(
    machine: StateMachine,
    disk: Disk,
    directory: DataDirectory,
    configuration: Configuration,
    commands: Sequence[Command] = (),
) -> None:
    """Make the state of `machine` the first checkpoint of a new cluster, and close the machine.

    The directory's journal must be closed; all its entries are dropped.  Blocks.

    Args:
        configuration: The new cluster.
        commands: Further changes to apply.
    """
    # The cluster id is random, so two restores of one backup get different indexes.
    salt = crc32c(configuration.cluster_id.encode())
    machine.last_applied_index += INDEX_JUMP + salt
    raft_index = machine.last_applied_index
    term = machine.last_applied_term + TERM_JUMP
    aborts = []
    if machine.shards.is_controller:
        aborts = [
            EndTransaction(row.producer, is_commit=False, forced_number=row.number)
            for row in machine.transactions.open_rows()
        ]
    machine.apply(raft_index + 1, term, Entry(machine.now_ms, (*aborts, *commands)))
    # A client or another shard may know an epoch from an earlier jump from the same state.  If this
    # group gave out that epoch again, new blocks would be acknowledged as repeats, and not written.
    machine.producers.fence_all(salt)
    for section in SECTIONS:
        section.on_new_history(machine, salt)
    # The journal begins with two no-ops, because the old cluster's last entries might name its
    # members.
    previous = JournalEntry(NO_OP, raft_index + 2, term)
    last = JournalEntry(NO_OP, raft_index + 3, term)
    for entry in (previous, last):
        machine.apply_nothing(entry.raft_index, term)
    image = machine.capture(
        previous=previous, last=last, configuration=configuration, durable_sequence=0
    )
    image.sync_logs()
    write_checkpoint(disk, directory.checkpoint_path, image)
    machine.close()
    # Opening the directory writes the journal, and proves that a node can start.
    recovered = recover(
        disk,
        journal_path=directory.journal_path,
        checkpoint_path=directory.checkpoint_path,
        topics_path=directory.topics_path,
        is_checkpoint_transferred=True,
    )
    recovered.state_machine.close()
    recovered.journal.close()
