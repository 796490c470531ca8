"""Well-formed messages from an accepted but hostile peer have bounded effects.

The node reports such messages.

docs/decisions/raft.md lists what only a leader can do, and what stops
a node on purpose.
"""

import asyncio
import logging
from collections.abc import Callable
from random import Random
from typing import Any

import msgspec
import pytest

from distlog.cluster.raft import read_index as reads
from distlog.cluster.raft.messages import (
    TERM_JUMP_MAX,
    AppendEntries,
    AppendReply,
    LeadershipQuery,
    Message,
    PreVoteRequest,
    ReadIndexReply,
    ReadIndexRequest,
    TermNotice,
    VoteReply,
    VoteRequest,
)
from distlog.cluster.raft.rules import ConsensusViolated
from distlog.cluster.raft.voter import HELD_MAX
from distlog.cluster.replica import replica as inbox
from distlog.cluster.transport.connection import FrameDecoder, encode_frame, encode_message
from distlog.cluster.transport.handshake import Accepted, Refused, decode_message
from distlog.cluster.transport.limits import CONTROL, Channel, PeerLimits
from tests.fuzz.mutations import encoded
from tests.fuzz.recording import newer_greeting, recorded
from tests.fuzz.victim import HOSTILE, State, Victim, Wire
from tests.support.running import run_by
from tests.support.virtual_loop import VirtualLoop

pytestmark = pytest.mark.usefixtures("no_internal_error")

LARGEST = (1 << 63) - 1


def besieged(main: Callable[[Victim], Any], *, leads: bool = False) -> None:
    """Run `main` on a victim.  An exception in any callback fails the test."""
    recording = recorded()
    raised = list[Any]()

    async def run() -> None:
        loop = asyncio.get_running_loop()
        assert isinstance(loop, VirtualLoop)
        loop.set_exception_handler(lambda _, context: raised.append(context))
        victim = Victim(loop, recording, 1)
        await victim.start(leads=leads)
        await main(victim)
        victim.abandon()

    with asyncio.Runner(loop_factory=VirtualLoop) as runner:
        runner.run(run())
    assert not raised, raised


def append(victim: Victim, **changes: Any) -> AppendEntries:
    """Return a heartbeat that fits the victim's log, with changes."""
    last = victim.last_index
    message = AppendEntries(
        sender_term=victim.term,
        number=1,
        commit_index=last,
        previous_index=last,
        previous_term=victim.term_at(last) or 0,
        retain_from=1,
    )
    return msgspec.structs.replace(message, **changes)


# --- Unaccepted peers -----------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("changes", "words"),
    [
        ({"cluster_id": "another"}, "n2 belongs to cluster another"),
        ({"directory_id": "stolen"}, "not the one that the cluster knows"),
        ({"node_id": "n1"}, "two nodes call themselves n1"),
        ({"node_id": "n9"}, "not one of the nodes listed in --peers"),
        ({"protocol_version": 9}, "run the same version of distlog on both"),
    ],
    ids=[
        "another cluster",
        "stolen node id",
        "own node id",
        "unknown node",
        "another version",
    ],
)
def test_non_peer_is_refused_counted_and_logged(
    changes: dict[str, Any], words: str, caplog: pytest.LogCaptureFixture
) -> None:
    async def main(victim: Victim) -> None:
        before = victim.state()
        for count in range(1, 4):
            wire = victim.wire()
            forged = victim.greeting(HOSTILE, **changes) + encode_message(Accepted())
            wire.feed(forged + encoded(VoteRequest(99, LARGEST, 99)))
            await victim.settle()
            assert wire.is_closed
            assert victim.counters["peers_refused"] == count
            assert words in refusal(wire)
        assert victim.state() == before

    besieged(main)
    told = [each.getMessage() for each in caplog.records if "peer refused" in each.getMessage()]
    # An unknown node may become known a moment later, so it is logged only if it stays unknown.
    assert len(told) == ("node_id" not in changes or changes["node_id"] == "n1")
    assert all(words in line for line in told)


def refusal(wire: Wire) -> str:
    """Return the reason that the victim gave for disconnecting."""
    decoder = FrameDecoder(PeerLimits().payload_size_max())
    decoder.receive_data(bytes(wire.written))
    said = []
    while (frame := decoder.next_frame()) is not None:
        if frame.channel == CONTROL:
            said.append(decode_message(frame.payload))
    assert isinstance(said[-1], Refused)
    return said[-1].problem


@run_by(besieged)
async def test_later_version_is_refused_with_reason(victim: Victim) -> None:
    wire = victim.wire()
    wire.feed(newer_greeting(victim.recording.hellos[HOSTILE]))
    await victim.settle()
    assert "run the same version of distlog on both" in refusal(wire)
    assert victim.counters["peers_refused"] == 1


# --- Invalid messages from an accepted peer -------------------------------------------------------


def too_far(term: int) -> list[Message]:
    return [
        VoteRequest(term, LARGEST, term),
        TermNotice(term),
        AppendEntries(term, 1, 1, 1, 0, 1),
        PreVoteRequest(term, 1, LARGEST, term),
        VoteReply(term),
        LeadershipQuery(term, 1),
    ]


@pytest.mark.parametrize("kind", range(6))
@pytest.mark.parametrize("jump", [TERM_JUMP_MAX + 1, LARGEST])
@run_by(besieged)
async def test_terms_cannot_be_exhausted(victim: Victim, *, kind: int, jump: int) -> None:
    before = victim.state()
    wire = victim.connected(HOSTILE)
    message = too_far(min(LARGEST, victim.term + jump))[kind]
    wire.feed(encoded(message))
    await victim.settle()
    assert wire.is_closed
    assert victim.counters["peers_refused"] == 1
    assert "is too far beyond this node's" in refusal(wire)
    assert victim.state() == before


@run_by(besieged, leads=True)
async def test_plausible_term_is_adopted_harmlessly(victim: Victim) -> None:
    wire = victim.connected(HOSTILE)
    term = victim.term + 1000
    wire.feed(encoded(TermNotice(term)))
    await victim.settle()
    assert (victim.term, victim.node.replicated_log.is_leader) == (term, False)
    for _ in range(500):
        await victim.loop.pass_time(0.01)
        victim.answer()
    assert victim.node.replicated_log.is_leader, "with the votes of the others"
    assert victim.term == term + 1


@run_by(besieged, leads=True)
async def test_unsolicited_vote_is_ignored(victim: Victim) -> None:
    wire = victim.connected(HOSTILE)
    wire.feed(encoded(VoteReply(victim.term + 1000)))
    wire.feed(encoded(TermNotice(victim.term + 10)))
    await victim.settle()
    for _ in range(500):
        await victim.loop.pass_time(0.01)
        victim.answer()
    assert victim.node.replicated_log.is_leader


@run_by(besieged)
async def test_indexes_beyond_journal_change_nothing(victim: Victim) -> None:
    wire = victim.connected(HOSTILE)
    wire.feed(encoded(append(victim)))
    await victim.settle()
    before = victim.state()
    beyond: list[dict[str, Any]] = [
        {"previous_index": LARGEST, "previous_term": victim.term},
        {"previous_index": victim.last_index + 1},
        {"commit_index": LARGEST},
        {"number": LARGEST},
        {"retain_from": LARGEST},
    ]
    for changes in beyond:
        wire.feed(encoded(append(victim, **changes)))
        await victim.settle()
    assert not wire.is_closed
    assert victim.state() == before
    assert victim.replica.raft.retain_from <= victim.replica.raft.commit_index


@run_by(besieged, leads=True)
async def test_replies_for_missing_entries_change_nothing(victim: Victim) -> None:
    wire = victim.connected(HOSTILE)
    term = victim.term
    await victim.settle()
    before = victim.state()
    matched = victim.replica.raft.followers.get(HOSTILE).match_index
    for next_index in (0, victim.last_index + 2, LARGEST):
        for success, reset in ((True, False), (False, True), (True, True)):
            reply = AppendReply(term, LARGEST, next_index, success, reset, is_refusing=True)
            wire.feed(encoded(reply))
    await victim.settle()
    assert victim.state() == before
    assert victim.replica.raft.followers.get(HOSTILE).match_index in (None, matched)


@run_by(besieged, leads=True)
async def test_request_for_compacted_affects_only_sender(victim: Victim) -> None:
    # This short recording has a complete journal.  Make it start late, like a compacted one.
    victim.replica.journal.first_index = victim.last_index - 3
    wire = victim.connected(HOSTILE)
    term = victim.term
    for number in range(5):
        sent = victim.replica.raft.sent_count + number
        wire.feed(encoded(AppendReply(term, sent + 100, 1, success=False, reset=True)))
        await victim.settle()
        await victim.loop.pass_time(0.06)
    assert victim.node.replicated_log.is_leader
    assert victim.replica.raft.followers.needing_snapshot() == {HOSTILE}
    wire.lose()
    await victim.settle()
    assert victim.replica.raft.followers.needing_snapshot() == set()


# --- Floods
# ------------------------------------------------------------------------------------------


def test_inbox_overflow_disconnects_sender(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(inbox, "COUNT_MAX", 1000)

    async def main(victim: Victim) -> None:
        wire = victim.connected(HOSTILE)
        wire.feed(encoded(LeadershipQuery(1, 1)) * 1001)
        assert len(victim.replica.inbox) == 1000
        await victim.settle()
        assert wire.is_closed
        assert "it floods this node" in refusal(wire)
        assert len(victim.replica.inbox) == 0

    besieged(main)


def test_read_index_requests_do_not_pile_up(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(reads, "WAITING_MAX", 100)

    async def main(victim: Victim) -> None:
        victim._honest = None  # No majority answers any more.
        wire = victim.connected(HOSTILE)
        wire.written.clear()
        for number in range(500):
            wire.feed(encoded(ReadIndexRequest(victim.term, number)))
        await victim.loop.pass_time(0.2)
        assert len(victim.replica.reads._next_reads) == 100
        refused = encoded(ReadIndexReply(victim.term, 499, None))
        assert bytes(wire.written).count(refused[-8:]) >= 1

    besieged(main, leads=True)


@run_by(besieged)
async def test_replies_waiting_for_disk_are_limited(victim: Victim) -> None:
    held: list[Callable[[], None]] = []

    class SlowWorker:
        def submit(self, function: Callable[..., Any], *args: Any) -> asyncio.Future[Any]:
            future = asyncio.get_running_loop().create_future()

            def finish() -> None:
                future.set_result(function(*args))

            held.append(finish)
            return future

        def sync(self, file: Any) -> asyncio.Future[Any]:
            return self.submit(file.sync)

    replica = victim.replica
    give_worker(replica, SlowWorker())
    wire = victim.connected(HOSTILE)
    # The node persists a new term before it replies, and the disk is slow.
    wire.feed(encoded(append(victim, sender_term=victim.term + 1)))
    await victim.settle()
    # Acknowledgements would replace each other, so these are rejected.
    heartbeat = encoded(append(victim, sender_term=victim.term, previous_index=1 << 40))
    for _ in range(250):
        wire.feed(heartbeat * 64)
        await victim.settle()
    gate = replica.raft._rules.persistence_gate
    assert HELD_MAX <= len(gate.held) < HELD_MAX + 64
    assert len(replica.inbox) > 0
    wire.written.clear()
    while held or len(replica.inbox):
        for finish in held:
            finish()
        held.clear()
        await victim.loop.pass_time(0.001)
    assert len(gate.held) == 0, "and then everything is answered"
    assert not wire.is_closed


def give_worker(replica: Any, worker: Any) -> None:
    """Replace a replica's journal worker."""
    replica.journal_sync._worker = worker


# --- Deliberate stops -----------------------------------------------------------------------------


@run_by(besieged)
async def test_conflict_with_applied_stops_node_safely(victim: Victim) -> None:
    before: State = victim.state()
    wire = victim.connected(HOSTILE)
    wire.feed(encoded(append(victim, previous_term=before.term + 1, sender_term=before.term + 1)))
    await victim.settle()
    error = victim.node.failed.exception()
    assert isinstance(error, ConsensusViolated)
    assert "disagrees about applied entry" in str(error)
    assert victim.state().high_watermarks == before.high_watermarks


@run_by(besieged, leads=True)
async def test_two_leaders_in_one_term_stop_node(victim: Victim) -> None:
    wire = victim.connected(HOSTILE)
    wire.feed(encoded(append(victim)))
    await victim.settle()
    error = victim.node.failed.exception()
    assert isinstance(error, ConsensusViolated)
    assert f"n2 leads term {victim.term}, and so does this node" in str(error)


# --- A peer that breaks the protocol again and again
# -------------------------------------------------


def test_reconnecting_peer_cannot_flood_log(caplog: pytest.LogCaptureFixture) -> None:
    caplog.set_level(logging.WARNING)

    async def main(victim: Victim) -> None:
        source = Random(1)
        for _ in range(1000):
            wire = victim.connected(HOSTILE)
            wire.feed(encode_frame(Channel.RAFT, 0, source.randbytes(20)))
            await victim.settle()
            assert wire.is_closed
            await victim.loop.pass_time(0.005)
        assert victim.counters["peers_refused"] == 1000

    besieged(main)
    told = [each for each in caplog.records if "peer refused" in each.getMessage()]
    assert 5 <= len(told) <= 7, "five seconds, one line a second"
