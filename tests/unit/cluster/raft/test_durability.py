"""With durability OS, entries are acknowledged once written, but terms and votes once synced."""

import pytest

from distlog.cluster.raft.messages import AppendReply, Message, VoteReply, VoteRequest
from distlog.storage.journal.durability import Durability
from distlog.storage.journal.journal import Journal, read_operations
from tests.support.journal_history import DIRECTORY, flush, sync
from tests.support.power_cuts import after_power_cut, open_journal
from tests.support.simulated_disk import SimulatedDisk
from tests.support.voters import ELECTION_S, Voters

# --- The journal ----------------------------------------------------------------------------------


def after_kill(disk: SimulatedDisk) -> Journal:
    return Journal.open(disk.kill(), DIRECTORY)


def test_entry_is_acknowledgeable_before_durable() -> None:
    disk = SimulatedDisk()
    journal = open_journal(disk)
    journal.append(b"late", 2, 1)
    assert (journal.acknowledgeable_index, journal.durable_index) == (1, 1)
    sync(journal)
    assert (journal.acknowledgeable_index, journal.durable_index) == (2, 1)
    assert journal.acknowledgeable_sequence == journal.sequence == journal.durable_sequence + 1
    assert (after_kill(disk).last_index, after_power_cut(disk).last_index) == (2, 1)
    flush(journal)
    assert (journal.durable_index, journal.durable_sequence) == (2, journal.sequence)
    assert after_power_cut(disk).last_index == 2
    assert journal.begin_flush() is None


def test_vote_waits_for_sync_of_all_before_it() -> None:
    disk = SimulatedDisk()
    journal = open_journal(disk)
    journal.append(b"before", 2, 1)
    sync(journal)
    journal.set_term_vote(2, "n2")
    journal.append(b"behind", 3, 2)
    assert journal.must_sync
    sync(journal)
    assert journal.acknowledgeable_sequence == journal.durable_sequence == journal.sequence
    recovered = after_power_cut(disk)
    assert (recovered.term, recovered.vote, recovered.last_index) == (2, "n2", 3)
    journal.append(b"with no vote", 4, 2)
    assert not journal.must_sync


def test_vote_during_write_waits_for_own_sync() -> None:
    journal = open_journal(SimulatedDisk())
    journal.append(b"entry", 2, 1)
    ticket = journal.begin_sync()
    assert ticket is not None
    journal.set_term_vote(2, "n2")
    ticket.run()
    journal.finish_sync(ticket)
    assert journal.durable_sequence < journal.acknowledgeable_sequence < journal.vote_sequence


def test_file_is_synced_before_next_begins() -> None:
    operations: list[tuple[str, str]] = []
    disk = SimulatedDisk()
    journal = open_journal(disk, file_size_max=200)
    journal.append(bytes(200), 2, 1)
    sync(journal)
    assert journal.durable_index == 1
    disk.hook = lambda operation, path: operations.append((operation, path[-12:]))
    journal.append(b"in the next file", 3, 1)
    sync(journal)
    assert [operation for operation, _ in operations] == [
        "sync", "open", "sync directory", "write", "sync",
    ]  # fmt: skip
    assert operations[0][1] != operations[-1][1]
    assert journal.durable_index == 3


def test_operation_claims_only_synced_sequence() -> None:
    disk = SimulatedDisk()
    journal = open_journal(disk)
    for raft_index in range(2, 6):
        journal.append(b"entry", raft_index, 1)
        sync(journal)
        if raft_index == 3:
            flush(journal)
    said = [operation.durable_sequence for operation in read_operations(disk.kill(), DIRECTORY)]
    assert said == [0, 0, 2, 2, 4, 4]


def test_truncation_limits_flush_in_progress() -> None:
    journal = open_journal(SimulatedDisk())
    for raft_index in (2, 3):
        journal.append(b"old", raft_index, 1)
    sync(journal)
    flushed = journal.begin_flush()
    assert flushed is not None
    journal.truncate_from(2)
    assert journal.acknowledgeable_index == 1
    for raft_index in (2, 3):
        journal.append(b"new", raft_index, 2)
    sync(journal)
    flushed.file.sync()
    journal.finish_flush(flushed)
    assert (journal.durable_index, journal.acknowledgeable_index) == (1, 3)
    flush(journal)
    assert journal.durable_index == 3


def test_syncs_never_overlap() -> None:
    journal = open_journal(SimulatedDisk())
    journal.append(b"entry", 2, 1)
    sync(journal)
    assert journal.begin_flush() is not None
    with pytest.raises(AssertionError):
        journal.begin_flush()
    journal.set_term_vote(2, None)
    with pytest.raises(AssertionError):
        journal.begin_sync()


def test_file_removal_waits_for_durability() -> None:
    journal = open_journal(SimulatedDisk(), file_size_max=1000)
    for raft_index in range(2, 20):
        journal.append(bytes(100), raft_index, 1)
        sync(journal)
    assert 10 < journal.durable_index < 19
    assert journal.compact(19) is None
    flush(journal)
    assert journal.compact(19) is not None


# --- The rules ------------------------------------------------------------------------------------


def elected() -> Voters:
    """Return three voters, led by a, that write and sync only when the test says so."""
    cluster = Voters(durability=Durability.OS)
    cluster.elect("a", "b", "c")
    cluster.settle("a", "b", "c")
    for name in "abc":
        flush(cluster[name].journal)
    cluster.sync_at_once = False
    return cluster


def test_follower_acknowledges_written_entries() -> None:
    cluster = elected()
    cluster.lose("a")
    cluster.propose("a", b"entry")
    cluster.tick("a")
    cluster.deliver("a", "b")
    journal = cluster["b"].journal
    assert claimed(cluster) <= journal.acknowledgeable_index < journal.last_index
    cluster["b"].sync()
    assert claimed(cluster) == journal.last_index > journal.durable_index


def claimed(cluster: Voters) -> int:
    """Return the last index of a's log that b's replies in flight acknowledge."""
    replies = cluster.decoded(cluster.queues["b", "a"])
    return max(
        (reply.next_index - 1 for reply in replies if isinstance(reply, AppendReply)), default=0
    )


def test_leader_counts_own_written_entries() -> None:
    cluster = elected()
    cluster.propose("a", b"entry")
    cluster.tick("a")
    cluster.deliver("a", "b")
    cluster["b"].sync()
    cluster.deliver("b", "a")
    cluster.tick("a")
    assert cluster.acknowledged() == []
    cluster["a"].sync()
    cluster.tick("a")
    assert cluster.acknowledged() == [b"entry"]
    assert cluster["a"].journal.durable_index < cluster["a"].journal.last_index


def test_sole_voter_acknowledges_written_entries() -> None:
    cluster = Voters("a", durability=Durability.OS)
    cluster.elect("a")
    cluster.tick("a", "a")
    flush(cluster["a"].journal)
    cluster.propose("a", b"entry")
    cluster.tick("a", "a")
    assert cluster.acknowledged() == [b"entry"]
    assert cluster["a"].journal.durable_index < cluster["a"].journal.last_index


def test_vote_is_sent_only_when_durable() -> None:
    cluster = elected()
    cluster.propose("a", b"entry")
    cluster.tick("a")
    cluster.deliver("a", "b")
    cluster.deliver("a", "c")
    for name in "abc":
        cluster[name].sync()
    cluster.depose("a")
    cluster.lose("a")
    cluster.clock.now += 3 * ELECTION_S
    # The candidate runs the pre-vote, and then requests the vote.
    cluster["c"].raft.tick()
    cluster.exchange("c", "b")
    cluster["c"].raft.tick()
    for voter, other, kind in (("c", "b", VoteRequest), ("b", "c", VoteReply)):
        journal = cluster[voter].journal
        assert journal.vote == "c"
        assert not sent(cluster, voter, other, kind), "its term and its vote are not synced"
        assert journal.durable_index < journal.acknowledgeable_index, "and entries neither"
        cluster[voter].sync()
        assert sent(cluster, voter, other, kind)
        recovered = Journal.open(cluster[voter].disk.crash_keeping([]), "journal")
        assert (recovered.term, recovered.vote) == (journal.term, "c")
        cluster.deliver(voter, other)
    cluster["c"].raft.tick()
    assert cluster["c"].raft.is_leader


def sent(cluster: Voters, sender: str, receiver: str, kind: type[Message]) -> bool:
    """Tell whether a message of this kind is in flight."""
    return any(isinstance(each, kind) for each in cluster.decoded(cluster.queues[sender, receiver]))
