"""A voter with a full disk accepts no entries and reports that.

The cluster continues, and the voter catches up when it has space.
"""

from distlog.cluster.raft.messages import AppendEntries, AppendReply
from tests.support.voters import Voters

RESERVE_SIZE = 1 << 20
# The zeros take the place of an entry's command count.
LARGE = [bytes(8) + bytes([number]) * 50_000 for number in range(20)]


def led_by_a() -> Voters:
    cluster = Voters(reserve_size=RESERVE_SIZE)
    cluster.elect("a", "b", "c")
    cluster.propose("a", b"first")
    cluster.settle("a", "b", "c")
    return cluster


def replies(cluster: Voters, sender: str) -> list[AppendReply]:
    decoded = cluster.decoded(cluster.queues[sender, "a"])
    return [message for message in decoded if isinstance(message, AppendReply)]


def test_a_full_follower_answers_without_acknowledging() -> None:
    cluster = led_by_a()
    cluster["b"].fill_disk()
    before = cluster["b"].journal.last_index
    cluster.lose("b")
    cluster.propose("a", b"second")
    cluster.tick("a")
    cluster.deliver("a", "b")
    reply = replies(cluster, "b")[-1]
    assert (reply.next_index, reply.success, reply.is_refusing) == (before + 1, True, True)
    assert cluster["b"].journal.last_index == before
    cluster.deliver("b", "a")
    assert cluster["a"].raft.followers.lacking_space() == {"b": "bytes"}
    assert cluster["a"].raft.followers.progress["b"].match_index == before


def test_majority_continues_without_full_follower() -> None:
    cluster = led_by_a()
    cluster["b"].fill_disk()
    for number in range(10):
        cluster.propose("a", b"%d" % number)
        cluster.settle("a", "b", "c")
    assert len(cluster.acknowledged()) == 11
    assert [command for _, command in cluster["b"].applied] == [b"first"]
    assert cluster["b"].raft.leader_id == "a", "heartbeats keep it from campaigning"


def test_entries_are_not_resent_to_full_follower() -> None:
    cluster = led_by_a()
    cluster["b"].fill_disk()
    cluster.propose("a", b"second")
    cluster.settle("a", "b", "c")
    sent = 0
    for _ in range(20):
        cluster.tick("a")
        sent += sum(
            bool(message.entries)
            for message in cluster.decoded(cluster.queues["a", "b"])
            if isinstance(message, AppendEntries)
        )
        cluster.exchange("a", "b")
        cluster.exchange("a", "c")
    assert sent == 0


def test_refusing_follower_learns_of_compaction() -> None:
    cluster = led_by_a()
    cluster["b"].fill_disk()
    needed: list[int] = []
    cluster["b"].raft.checkpoint_needed = needed.append
    for number in range(5):
        cluster.propose("a", b"%d" % number)
        cluster.settle("a", "b", "c")
    leader = cluster["a"].raft
    assert (leader.followers.progress["b"].is_full, needed) == (True, [])
    leader.journal.compact(leader.last_applied - 1)
    cluster.settle("a", "b", "c", rounds=8)
    assert set(needed) == {leader.journal.first_index}


def test_follower_catches_up_when_space_returns() -> None:
    cluster = led_by_a()
    cluster["b"].fill_disk()
    commands = [b"%d" % number for number in range(10)]
    cluster.propose("a", *commands)
    cluster.settle("a", "b", "c")
    cluster["b"].free_disk()
    cluster.settle("a", "b", "c", rounds=8)
    assert cluster["a"].raft.followers.lacking_space() == {}
    assert cluster["b"].applied == cluster["a"].applied


def test_entries_beyond_reserve_are_taken_in_parts() -> None:
    """The entries are not committed yet, so their space stays reserved.

    The leader continues after the accepted part.
    """
    cluster = led_by_a()
    cluster.lose("b", "c")
    cluster.propose("a", *LARGE)
    cluster.tick("a")
    cluster.deliver("a", "b")
    taken = cluster["b"].journal.last_index - 2
    assert 0 < taken < len(LARGE)
    assert any(
        reply.success and reply.reset and not reply.is_refusing for reply in replies(cluster, "b")
    )
    cluster.settle("a", "b", "c", rounds=30)
    assert cluster["b"].applied == cluster["a"].applied
    assert [command for _, command in cluster["c"].applied][1:] == LARGE


def test_only_accepted_part_is_acknowledged() -> None:
    cluster = led_by_a()
    cluster.lose("b", "c")
    cluster.propose("a", *LARGE)
    cluster.tick("a")
    cluster.deliver("a", "b")
    claimed = max(reply.next_index - 1 for reply in replies(cluster, "b") if reply.success)
    assert claimed == cluster["b"].journal.last_index


def test_apply_waits_when_reserve_is_too_small() -> None:
    cluster = led_by_a()
    cluster.propose("a", *LARGE[:4])
    cluster.tick("a")
    cluster.deliver("a", "b")
    b = cluster["b"]
    b.disk.capacity = b.disk.used
    assert b.reserve.give_up(RESERVE_SIZE)
    b.disk.capacity = b.disk.used
    cluster.settle("a", "b", "c")
    assert len(cluster["a"].applied) == 5, "a and c commit and apply"
    assert b.raft.commit_index > b.raft.last_applied
    assert not b.raft.can_apply
    assert not b.raft.has_work, "there is nothing that a step could do about it"
    b.free_disk()
    cluster.settle("a", "b", "c", rounds=8)
    assert b.applied == cluster["a"].applied


def test_earlier_proposals_may_use_half_of_reserve() -> None:
    cluster = led_by_a()
    b = cluster["b"]
    b.disk.capacity = b.disk.used
    assert b.reserve.give_up(4096)
    cluster.propose("a", *LARGE[:2])
    cluster.settle("a", "b", "c", rounds=8)
    assert b.applied == cluster["a"].applied
    assert not cluster["a"].raft.followers.progress["b"].is_full, "it takes what is sent to it"
    assert cluster["a"].raft.followers.lacking_space() == {"b": "bytes"}, (
        "and it had better not lead"
    )
    cluster.propose("a", *LARGE)
    cluster.settle("a", "b", "c", rounds=8)
    assert cluster["a"].raft.followers.lacking_space() == {"b": "bytes"}
    assert b.reserve.held >= RESERVE_SIZE // 2, "the other half is for what must not be refused"


def test_full_voters_still_vote_and_one_may_lead() -> None:
    cluster = led_by_a()
    cluster["b"].fill_disk()
    cluster["c"].fill_disk()
    cluster.lose("a")
    cluster.elect("b", "c")
    cluster.settle("b", "c")
    assert cluster["b"].raft.is_ready_leader, (
        "the entry of its own term is one that it promised nobody"
    )
    assert [command for _, command in cluster["b"].applied] == [b"first"]


def test_new_leaders_backlog_is_not_refused() -> None:
    """No journal entry is known to be committed, so nothing can be applied to make room."""
    cluster = led_by_a()
    cluster.propose("a", *LARGE[:8])
    cluster.tick("a")
    cluster.deliver("a", "b")
    assert cluster["b"].journal.last_index < cluster["a"].journal.last_index, "all the room is used"
    cluster.lose("a")
    cluster.elect("a", "b")
    cluster.settle("a", "b")
    assert cluster["a"].applied == cluster["b"].applied
    assert len(cluster["b"].applied) == 9
