"""A running node that gets a mutated frame closes the connection, and changes nothing else.

The node gives a reason, and counts the event.

A seed gives 500 frames, half of them with repaired size and checksum; `make fuzz` runs 200 seeds.
The test's own decoder instances decide whether a frame is a legal message.
`check_change` defines what a legal message may change.
"""

import asyncio
import gc
import logging
import tracemalloc
from collections import Counter
from random import Random
from typing import Any

import pytest

from distlog.cluster import forwarding
from distlog.cluster.discovery.gossip_table import MalformedGossip, decode_rows
from distlog.cluster.raft import messages
from distlog.cluster.raft.messages import (
    AppendEntries,
    AppendReply,
    Delegate,
    Message,
    PreVoteReply,
    TermNotice,
    TimeoutNow,
    VoteReply,
    VoteRequest,
)
from distlog.cluster.raft.rules import ConsensusViolated
from distlog.cluster.snapshot.messages import decode as decode_file
from distlog.cluster.transport.connection import (
    Frame,
    FrameDecoder,
    PeerConnection,
    VersionDiffers,
    Violated,
    encode_message,
)
from distlog.cluster.transport.handshake import (
    Accepted,
    Greeting,
    Refused,
    decode_message,
    printable,
)
from distlog.cluster.transport.limits import Channel, PeerLimits
from distlog.errors import EntryCorrupt, EntryUnknown, PeerRefused
from tests.fuzz.line_coverage import LineCoverage
from tests.fuzz.mutations import encoded, hostile, raw, reframed
from tests.fuzz.recording import Recording, recorded
from tests.fuzz.victim import HOSTILE, VICTIM, State, Victim, Wire
from tests.support.virtual_loop import VirtualLoop

pytestmark = pytest.mark.usefixtures("no_internal_error")

FRAMES_PER_SEED = 500
# A victim is replaced after this many frames, or once few recorded frames match its term.
FRAMES_PER_VICTIM = 125
TERMS_MAX = 8
# Errors that stop a node on purpose.  Only AppendEntries can cause them (docs/decisions/raft.md).
BY_DESIGN = (ConsensusViolated, EntryCorrupt, EntryUnknown)
RAISES_TERM = (AppendEntries, VoteRequest, TermNotice)
CAMPAIGNS = (PreVoteReply, TimeoutNow, VoteReply)


class Judge:
    """Decides which messages of a stream the node must accept, and whether it must disconnect."""

    def __init__(self, recording: Recording) -> None:
        self._own = recording.hellos[VICTIM]
        self._peer = recording.hellos[HOSTILE]
        self._connection = PeerConnection(PeerLimits())

    def open(self) -> None:
        """Assume that the handshake is done."""
        greeting = encode_message(Greeting(1, 1, self._peer))
        self.judge(greeting + encode_message(Accepted()), own_term=0)

    @property
    def waits_for_more(self) -> bool:
        """Tell whether a frame is incomplete, so that the next bytes would continue it."""
        return self._connection.buffered_size > 0

    def judge(self, data: bytes, own_term: int) -> tuple[list[Message], bool]:
        """Return a stream's legal messages before its first violation, and whether it has one."""
        connection = self._connection
        legal = []
        connection.receive_data(data)
        while (event := connection.next_event()) is not None:
            if isinstance(event, Greeting):
                if event.hello != self._peer:
                    # The node decides which other peers to accept, so the test only observes such a
                    # stream.
                    connection.close()
                    return legal, False
                connection.greet(Greeting(1, 1, self._own))
                connection.accept()
            elif isinstance(event, Frame):
                if event.group:
                    return legal, True
                try:
                    if event.channel == Channel.GOSSIP:
                        # Gossip changes nothing in a `State`.
                        decode_rows(event.payload)
                        continue
                    if event.channel == Channel.FILES:
                        # File messages change nothing in a `State`.
                        decode_file(event.payload, HOSTILE)
                        continue
                    if event.channel == Channel.CALLS:
                        # A simulated node serves no relayed calls.
                        forwarding.decode(event.payload, HOSTILE)
                        continue
                    message = messages.decode(event.payload, HOSTILE)
                    messages.check_term(message, own_term, HOSTILE)
                except PeerRefused, MalformedGossip:
                    return legal, True
                legal.append(message)
            elif isinstance(event, VersionDiffers):
                connection.close()
                return legal, True
            elif isinstance(event, Refused):
                # The sender disconnects, which is not a violation.
                return legal, False
            elif isinstance(event, Violated):
                return legal, True
        return legal, False


def check_change(before: State, after: State, legal: list[Message], leads: bool) -> None:
    """Check that only what the legal messages may change has changed."""
    kinds = tuple({type(message) for message in legal})
    # With an AppendReply the leader commits, and with a Delegate it proposes.
    moves = (*RAISES_TERM, *CAMPAIGNS, AppendReply, Delegate)
    if not any(issubclass(kind, moves) for kind in kinds):
        assert after == before, f"{kinds} must not change anything"
        return
    highest = max((m.sender_term for m in legal if isinstance(m, RAISES_TERM)), default=0)
    campaigns = any(issubclass(kind, CAMPAIGNS) for kind in kinds)
    assert before.term <= after.term <= max(before.term, highest) + campaigns
    assert after.sequence >= before.sequence
    if after.term == before.term:
        assert before.vote is None or after.vote == before.vote, "one vote in a term"
    assert after.last_applied >= before.last_applied
    if AppendEntries not in kinds:
        assert after.last_index >= before.last_index
        assert leads or campaigns or after.last_applied == before.last_applied
    for old, new in zip(before.high_watermarks, after.high_watermarks, strict=False):
        assert old[0] != new[0] or old[2] <= new[2], "logs only grow"


class Attack:
    """Sends frames to one victim until it must be replaced."""

    def __init__(self, recording: Recording, source: Random, *, leads: bool) -> None:
        self.recording = recording
        self.source = source
        self.leads = leads
        self.outcomes: Counter[str] = Counter()
        self._messages = recording.messages()

    async def run(self, loop: VirtualLoop, count: int) -> int:
        """Send up to `count` frames to a new victim; return how many it took."""
        victim = Victim(loop, self.recording, self.source.getrandbits(32))
        # Whether this victim was sent a legal AppendEntries.
        self._appends = False
        await victim.start(leads=self.leads)
        wire, judge = self._greeted(victim)
        try:
            for number in range(count):
                is_framed = self.source.random() < 0.5
                if not is_framed and self.source.random() < 0.1:
                    # A peer that has not identified itself.
                    stream = raw(self.recording.control, self.source)
                    stranger = victim.wire()
                    await self._strike(victim, stranger, Judge(self.recording), stream)
                    stranger.lose()
                else:
                    if wire.is_closed:
                        wire, judge = self._greeted(victim)
                    await self._strike(victim, wire, judge, self._stream(victim, is_framed))
                if victim.node.failed.done():
                    error = victim.node.failed.exception()
                    assert isinstance(error, BY_DESIGN), repr(error)
                    self.outcomes[type(error).__name__] += 1
                    return number + 1
                if not victim.takes(HOSTILE):
                    # The leader removed itself.
                    self.outcomes["put itself out"] += 1
                    return number + 1
                if victim.state().term > self.recording.term + TERMS_MAX:
                    return number + 1
            return count
        finally:
            victim.abandon()

    def _greeted(self, victim: Victim) -> tuple[Wire, Judge]:
        judge = Judge(self.recording)
        judge.open()
        return victim.connected(HOSTILE), judge

    def _stream(self, victim: Victim, is_framed: bool) -> bytes:
        source = self.source
        recording = self.recording
        share = source.random()
        frames = recording.consensus if share < 0.75 else recording.control
        frames = recording.files if share < 0.1 else frames
        if not is_framed:
            return raw(frames, source)
        if source.random() < 0.5:
            return reframed(frames, source)
        return encoded(hostile(self._messages, source, victim))

    async def _strike(self, victim: Victim, wire: Wire, judge: Judge, stream: bytes) -> None:
        before = victim.state()
        closures = victim.closures
        legal, offends = judge.judge(stream, before.term)
        place = self.source.randrange(len(stream) + 1)
        self._appends = self._appends or any(isinstance(m, AppendEntries) for m in legal)
        wire.feed(stream[:place])
        wire.feed(stream[place:])
        await victim.settle()
        self.outcomes["frames"] += 1
        if not victim.node.failed.done():
            after = victim.state()
            check_change(before, after, legal, self.leads)
            if after.last_index > before.last_index:
                self.outcomes["appended"] += 1
            if after.last_index < before.last_index:
                self.outcomes["deleted"] += 1
            if after.last_applied > before.last_applied:
                self.outcomes["applied"] += 1
            if after.term > before.term:
                self.outcomes["new term"] += 1
        else:
            # Entries that were appended earlier may commit only now.
            assert self._appends
        if offends:
            self.outcomes["closed"] += 1
            assert wire.is_closed or victim.node.failed.done()
            assert victim.closures == closures + 1 or victim.node.failed.done()
        for message in legal:
            self.outcomes[type(message).__name__] += 1
        if judge.waits_for_more and not offends:
            self.outcomes["incomplete"] += 1
            wire.lose()


def attack(seed: int, count: int, *, leads: bool) -> Counter[str]:
    """Send `count` frames to leading or following victims; return the outcomes."""
    recording = recorded()
    source = Random(seed)
    raised: list[Any] = []

    async def main() -> Counter[str]:
        loop = asyncio.get_running_loop()
        assert isinstance(loop, VirtualLoop)
        loop.set_exception_handler(lambda _, context: raised.append(context))
        waves = Attack(recording, source, leads=leads)
        sent = 0
        while sent < count:
            sent += await waves.run(loop, min(FRAMES_PER_VICTIM, count - sent))
        return waves.outcomes

    with asyncio.Runner(loop_factory=VirtualLoop) as runner:
        outcomes = runner.run(main())
    assert not raised, raised
    return outcomes


@pytest.mark.sampled
@pytest.mark.seeds(20, sample=2)
@pytest.mark.parametrize("leads", [False, True], ids=["follower", "leader"])
def test_mutated_frames_only_close_connection(
    seed: int, leads: bool, caplog: pytest.LogCaptureFixture
) -> None:
    caplog.set_level(logging.WARNING)
    outcomes = attack(seed, FRAMES_PER_SEED // 2, leads=leads)
    print(dict(outcomes))
    assert outcomes["closed"] > FRAMES_PER_SEED // 10
    reasons = [record.getMessage() for record in caplog.records]
    assert any(
        reason.startswith("peer broke the protocol: ") and "peer=n2 problem=" in reason
        for reason in reasons
    )
    assert any("peer refused peer=n2 problem=" in reason for reason in reasons)


# --- Coverage and leaks ---------------------------------------------------------------------------

DECODERS = (
    FrameDecoder,
    PeerConnection,
    decode_message,
    printable,
    messages.decode,
    messages.check_term,
    messages._check_entries,
    messages._check_configuration,
    decode_rows,
)


@pytest.mark.full
def test_mutations_cover_decoders_and_handlers() -> None:
    recorded()
    coverage = LineCoverage(DECODERS)
    outcomes: Counter[str] = Counter()
    for seed in range(8):
        outcomes += coverage.during(lambda seed=seed: attack(seed, 400, leads=bool(seed % 2)))
    print(f"{coverage.ratio:.1%} of {len(coverage.lines)} lines of the decoders; not run:")
    print(*coverage.missing(), sep="\n")
    assert coverage.ratio >= 0.95
    reached = ("closed", "appended", "applied", "new term", "ConsensusViolated", "EntryCorrupt")
    assert [name for name in reached if not outcomes[name]] == []
    kinds = {kind.__name__ for kind in messages.Message.__args__}
    assert kinds - outcomes.keys() <= {"PreVoteReply", "TimeoutNow"}, (
        "most kinds arrive unharmed too"
    )


def test_refused_frames_leak_no_memory() -> None:
    recording = recorded()
    source = Random(1)

    async def main() -> tuple[int, int]:
        loop = asyncio.get_running_loop()
        assert isinstance(loop, VirtualLoop)
        victim = Victim(loop, recording, 1)
        await victim.start(leads=False)
        sizes = []
        refused = 0
        for _ in range(6):
            refused += await refuse_many(victim, recording, source, 400)
            # The loop may keep the cancelled timer of each handshake until it is due.
            await loop.pass_time(PeerLimits().handshake_deadline_s)
            gc.collect()
            sizes.append(tracemalloc.get_traced_memory()[0])
        victim.abandon()
        # Memory use fluctuates with the most recent frames.
        return refused, min(sizes[3:]) - min(sizes[:3])

    # pytest keeps every log line in memory, which a node does not.
    logging.disable()
    tracemalloc.start()
    try:
        with asyncio.Runner(loop_factory=VirtualLoop) as runner:
            refused, growth = runner.run(main())
    finally:
        tracemalloc.stop()
        logging.disable(logging.NOTSET)
    print(f"{refused} connections closed, {growth} bytes more in use after the last 1,200 frames")
    assert refused > 1000
    assert growth < 16 << 10


async def refuse_many(victim: Victim, recording: Recording, source: Random, count: int) -> int:
    """Send only illegal frames; return how many connections were closed for them."""
    before = victim.state()
    closures = victim.closures
    wire = victim.connected(HOSTILE)
    for _ in range(count):
        judge = Judge(recording)
        judge.open()
        make = raw if source.random() < 0.5 else reframed
        stream = make(recording.consensus, source)
        legal, _ = judge.judge(stream, before.term)
        if legal:
            continue
        if wire.is_closed:
            wire = victim.connected(HOSTILE)
        wire.feed(stream)
        await victim.settle()
        if judge.waits_for_more:
            wire.lose()
            await victim.settle()
        await victim.loop.pass_time(0.01)
    wire.lose()
    assert victim.state() == before
    return victim.closures - closures
