"""The state with which a new history begins.  test_lost_history.py has real clients."""

from contextlib import closing
from random import Random

from distlog.cluster.replica.checkpoints import recover
from distlog.cluster.snapshot.offline import force_new_cluster
from distlog.errors import GroupMemberUnknown, ProducerFenced
from distlog.records.block import Block
from distlog.state.commands import (
    Append,
    CommitOffsets,
    Entry,
    OpenProducer,
    ProducerStamp,
    RaiseLevel,
    StoreGroup,
)
from distlog.state.groups.stored import CommittedOffset, StoredGroup, StoredMember
from distlog.state.machine import FIRST_INDEX
from distlog.state.tables import TERM_JUMP
from distlog.state.transaction_commands import (
    BeginTransaction,
    EndTransaction,
    OpenTransactionalProducer,
    TransactionalProducer,
)
from distlog.storage.data_directory import DataDirectory
from tests.support.node_files import NodeFiles
from tests.support.simulated_disk import SimulatedDisk

NOW_MS = 1_700_000_000_000


def node_with(*commands):
    node = NodeFiles(SimulatedDisk(), "data", random=Random(1))
    node.elect(1)
    results = node.commit(RaiseLevel(5), *commands, timestamp_ms=NOW_MS)
    node.close()
    return node.disk, results[1:]


def recovered(disk, seed=2):
    force_new_cluster(disk, "data", random=Random(seed), now=str(seed))
    with closing(DataDirectory.open_offline(disk, "data")) as directory:
        opened = recover(
            disk,
            journal_path=directory.journal_path,
            checkpoint_path=directory.checkpoint_path,
            topics_path=directory.topics_path,
        )
    opened.journal.close()
    return opened.state_machine


def applied(machine, command):
    entry = Entry(NOW_MS, (command,))
    return machine.apply(machine.last_applied_index + 1, machine.last_applied_term, entry)[0]


def test_transactional_producers_are_fenced_in_every_epoch():
    idle = TransactionalProducer("idle", 1, 0)
    busy = TransactionalProducer("busy", 2, 0)
    openings = [
        OpenTransactionalProducer(TransactionalProducer(name), 60_000, producer_id)
        for name, producer_id, _ in (idle, busy)
    ]
    machine = recovered(node_with(*openings, BeginTransaction(busy))[0])
    assert machine.transactions.open_count == 0
    for producer in (idle, busy):
        # With transaction.version=2, each lost transaction has raised the epoch.
        for epoch in (0, 1, 2, 32766):
            old = producer._replace(epoch=epoch)
            stamp = ProducerStamp(old.producer_id, epoch, 0, is_kafka=True, is_transactional=True)
            for command in (
                BeginTransaction(old),
                Append(FIRST_INDEX, Block.from_records([b"credit"]), stamp),
                EndTransaction(old, True),
                EndTransaction(old, True, new_producer_id=9),
                OpenTransactionalProducer(old, 60_000, 9),
            ):
                assert isinstance(applied(machine, command), ProducerFenced), command
    opened = applied(machine, OpenTransactionalProducer(TransactionalProducer("idle"), 60_000, 9))
    assert (opened.producer_id, opened.epoch) == (9, 0)


def test_own_producers_are_fenced_and_keep_their_ids():
    disk, (old,) = node_with(OpenProducer(0))
    machine = recovered(disk)
    for epoch in (0, 1, 1000):
        stamp = ProducerStamp(old.producer_id, epoch, 0)
        append = Append(FIRST_INDEX, Block.from_records([b"late"]), stamp)
        assert isinstance(applied(machine, append), ProducerFenced)
    assert applied(machine, OpenProducer(old.producer_id)).epoch > 1000


def test_two_histories_from_one_state_share_no_ids():
    disk, _ = node_with()
    machines = [recovered(disk.kill(), seed) for seed in (2, 3)]
    assert [each.last_applied_term for each in machines] == [1 + TERM_JUMP] * 2
    low, high = sorted(each.last_applied_index for each in machines)
    assert low > 1 << 32
    assert high - low > 1_000_000


def test_members_are_removed_and_old_offsets_do_not_expire():
    member = StoredMember("worker", "static", "client", "host", 45_000, 300_000, b"asks", b"gets")
    offsets = (CommittedOffset(FIRST_INDEX, 0, 0),)
    commit = CommitOffsets("billing", "worker", 3, offsets)
    group = StoredGroup("billing", 3, "consumer", "range", "worker", (member,))
    machine = recovered(node_with(StoreGroup(group), commit)[0])
    assert isinstance(applied(machine, commit), GroupMemberUnknown)
    assert tuple(machine.groups.offsets_of("billing")) == offsets
    assert not list(machine.groups.expired(2 * NOW_MS))
