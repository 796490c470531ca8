"""Records tracing spans for entries as they pass through this node.

Entries store no trace data, and Raft does not depend on it.

    leader     proposed -> numbered (append spans) -> sending (replicate spans)
                        -> synced | acknowledged -> applying (apply spans)
    follower   received (append spans) -> replied -> applying (apply spans)

An entry holds proposals from many traces.  The first `PER_ENTRY_MAX` proposals get child spans.
The others link to the first proposal's span, which shows the shared work.  This bounds the spans
of an entry, however many proposals it has.
"""

from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass, field

from distlog.base.tracing.spans import NO_TRACER, Attributes, Span, SpanKind, Tracer
from distlog.cluster.raft.messages import (
    TRACE_COUNT_MAX,
    AppendEntries,
    AppendReply,
    EntryTrace,
    EntryTuple,
)

# The number of traces per entry that get child spans.
PER_ENTRY_MAX = 4
# Limits on traced entries and on unanswered messages.
# Beyond a limit, the spans of the oldest entry or message end early.
ENTRY_COUNT_MAX = 256
MESSAGE_COUNT_MAX = 256
# Why a span ended early.
LET_GO = "LET_GO"
NOT_TAKEN = "NOT_TAKEN"
DISCONNECTED = "DISCONNECTED"
ROLE_CHANGED = "ROLE_CHANGED"


@dataclass(slots=True)
class _Entry:
    """The spans of one traced entry."""

    term: int
    # Parents of the apply spans: the proposal spans on the leader, the append spans on a follower.
    parents: Sequence[Span]
    # Leader only.  Append spans end when the entry is acknowledgeable here; a follower's replicate
    # spans end when it acknowledges.
    appending: list[Span] = field(default_factory=list)
    replicating: dict[str, list[Span]] = field(default_factory=dict)
    # The followers in `replicating`, and the followers that have already acknowledged.
    sent_to: set[str] = field(default_factory=set)
    is_applied: bool = False

    @property
    def is_over(self) -> bool:
        return self.is_applied and not self.appending and not self.replicating

    def let_go(self, problem: str) -> None:
        """End the entry's open spans with `problem`."""
        for spans in (self.appending, *self.replicating.values()):
            _end(spans, problem)
        self.appending = []
        self.replicating.clear()


class EntryTraces:
    """The traces of one node's entries.

    Call `proposed` and `received` only while `is_on`, and the other methods only while
    `is_following`.
    """

    def __init__(self, tracer: Tracer = NO_TRACER) -> None:
        self._tracer = tracer
        self.is_on = tracer.is_on
        # Whether any entry or reply is being traced.
        # Callers check this first, so that untraced work stays cheap.
        self.is_following = False
        # Entries that were packed in this step and have no raft index yet.
        self._proposed: list[tuple[bytes, Sequence[Span]]] = []
        # The traced entries, by raft index.
        self._entries: dict[int, _Entry] = {}
        # The append spans of each unanswered AppendEntries, by leader and message number.
        self._unanswered: dict[tuple[str, int], list[Span]] = {}

    # --- The leader -----------------------------------------------------------------------------

    def proposed(self, payload: bytes, spans: Sequence[Span]) -> None:
        """Begin to trace a packed entry.

        `spans` are the spans of its proposals, and must not be empty.
        """
        for span in spans[PER_ENTRY_MAX:]:
            span.link(spans[0])
        self._proposed.append((payload, spans[:PER_ENTRY_MAX]))
        self.is_following = True

    def numbered(
        self, entries: Sequence[tuple[bytes, object]], first_index: int, term: int
    ) -> None:
        """Start the append spans of the entries that this leader appends from `first_index` on."""
        proposed = self._proposed
        self._proposed = []
        for position, (payload, _) in enumerate(entries):
            for known, spans in proposed:
                if known is payload:
                    entry = _Entry(term, spans)
                    attributes = {"distlog.raft.index": first_index + position}
                    entry.appending = [
                        span.child("append", attributes=attributes) for span in spans
                    ]
                    self._follow(first_index + position, entry)
        self._refresh()

    def sending(self, follower: str, entries: Sequence[EntryTuple]) -> list[EntryTrace]:
        """Start the replicate spans of `entries`, and return the contexts to send to `follower`."""
        contexts: list[EntryTrace] = []
        for _, raft_index, term in entries:
            entry = self._entries.get(raft_index)
            if entry is None or entry.term != term:
                continue
            if (
                follower not in entry.sent_to
                and len(contexts) + len(entry.parents) <= TRACE_COUNT_MAX
            ):
                entry.sent_to.add(follower)
                attributes: Attributes = {
                    "distlog.raft.index": raft_index,
                    "distlog.peer.id": follower,
                }
                entry.replicating[follower] = [
                    span.child("replicate", SpanKind.CLIENT, attributes) for span in entry.parents
                ]
            # A retransmission reuses the spans of the first attempt.
            contexts += [(raft_index, span.context) for span in entry.replicating.get(follower, ())]
        return contexts[:TRACE_COUNT_MAX]

    def acknowledged(self, follower: str, next_index: int) -> None:
        """End the replicate spans of `follower` for all entries below `next_index`."""
        for raft_index, entry in list(self._entries.items()):
            if raft_index < next_index and follower in entry.replicating:
                _end(entry.replicating.pop(follower))
                self._forget_if_over(raft_index, entry)
        self._refresh()

    # --- A follower -----------------------------------------------------------------------------

    def received(self, leader: str, message: AppendEntries) -> None:
        """Start the append spans for the traces in a leader's message."""
        terms = {raft_index: term for _, raft_index, term in message.entries}
        spans: dict[int, list[Span]] = {}
        for raft_index, context in message.traces:
            attributes: Attributes = {"distlog.raft.index": raft_index, "distlog.peer.id": leader}
            span = self._tracer.go_on(context, "append", SpanKind.SERVER, attributes)
            if span is not None:
                spans.setdefault(raft_index, []).append(span)
        for raft_index, entry_spans in spans.items():
            known = self._entries.get(raft_index)
            if known is None or known.term != terms[raft_index]:
                self._follow(raft_index, _Entry(terms[raft_index], entry_spans))
        if spans:
            self._await_reply(
                leader,
                message.number,
                [each for entry_spans in spans.values() for each in entry_spans],
            )

    def replied(self, leader: str, reply: AppendReply) -> None:
        """End the append spans of an AppendEntries when its reply leaves the node."""
        spans = self._unanswered.pop((leader, reply.number), None)
        if spans is not None:
            _end(spans, "" if reply.success else NOT_TAKEN)
            self._refresh()

    def _await_reply(self, leader: str, number: int, spans: list[Span]) -> None:
        # A leader numbers its messages, so a number should not repeat.
        _end(self._unanswered.pop((leader, number), ()), LET_GO)
        while len(self._unanswered) >= MESSAGE_COUNT_MAX:
            _end(self._unanswered.pop(next(iter(self._unanswered))), LET_GO)
        self._unanswered[leader, number] = spans
        self.is_following = True

    # --- Every node -----------------------------------------------------------------------------

    def synced(self, acknowledgeable_index: int) -> None:
        """End the leader's append spans for all entries up to `acknowledgeable_index`."""
        for raft_index, entry in list(self._entries.items()):
            if entry.appending and raft_index <= acknowledgeable_index:
                _end(entry.appending)
                entry.appending = []
                self._forget_if_over(raft_index, entry)
        self._refresh()

    @contextmanager
    def applying(self, raft_index: int, term: int) -> Iterator[None]:
        """Record apply spans around the `with` body, which applies the entry."""
        entry = self._entries.get(raft_index)
        if entry is None or entry.term != term:
            yield
            return
        attributes = {"distlog.raft.index": raft_index}
        spans = [span.child("apply", attributes=attributes) for span in entry.parents]
        yield
        _end(spans)
        entry.is_applied = True
        self._forget_if_over(raft_index, entry)
        self._refresh()

    def disconnected(self, peer: str) -> None:
        """End the spans that wait for a peer whose connection is lost."""
        for raft_index, entry in list(self._entries.items()):
            entry.sent_to.discard(peer)
            _end(entry.replicating.pop(peer, ()), DISCONNECTED)
            self._forget_if_over(raft_index, entry)
        for leader, number in list(self._unanswered):
            if leader == peer:
                _end(self._unanswered.pop((leader, number)), DISCONNECTED)
        self._refresh()

    def role_changed(self) -> None:
        """End all open spans: they belong to this node's previous role."""
        for entry in self._entries.values():
            entry.let_go(ROLE_CHANGED)
        self._entries.clear()
        self._proposed.clear()
        for spans in self._unanswered.values():
            _end(spans, ROLE_CHANGED)
        self._unanswered.clear()
        self._refresh()

    def _follow(self, raft_index: int, entry: _Entry) -> None:
        while len(self._entries) >= ENTRY_COUNT_MAX:
            self._entries.pop(next(iter(self._entries))).let_go(LET_GO)
        self._entries[raft_index] = entry
        self.is_following = True

    def _forget_if_over(self, raft_index: int, entry: _Entry) -> None:
        if entry.is_over and self._entries.get(raft_index) is entry:
            del self._entries[raft_index]

    def _refresh(self) -> None:
        self.is_following = bool(self._entries or self._unanswered or self._proposed)


def _end(spans: Sequence[Span], problem: str = "") -> None:
    for span in spans:
        span.end(problem)
