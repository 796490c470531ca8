"""pysyncobj replicates every append: its code appends, sends and applies each entry."""

import sys

import pysyncobj.syncobj
import pytest

from distlog.cluster.raft.messages import AppendEntries
from distlog.cluster.raft.rules import PersistenceGate
from distlog.state.machine import StateMachine
from distlog.storage.journal.journal import Journal
from tests.simulation.schedule import simulate


def library_functions():
    """Return the names of pysyncobj's own functions on the stack."""
    frame = sys._getframe()
    names = set()
    while frame:
        if frame.f_code.co_filename == pysyncobj.syncobj.__file__:
            names.add(frame.f_code.co_name)
        frame = frame.f_back
    return names


@pytest.mark.parametrize("seed", [1, 5])
def test_library_sends_and_applies_every_entry(seed, monkeypatch):
    """The schedules have crashes, elections, full disks and changes of members."""
    proposed = set()
    sent = set()
    received = set()
    applied = []
    bypassed = []
    send = PersistenceGate.send
    append = Journal.append
    apply = StateMachine.apply_payload

    def watched_send(self, receiver, message, **sequences):
        if isinstance(message, AppendEntries) and message.entries:
            if "__sendAppendEntries" not in library_functions():
                bypassed.append(("sent", message.previous_index + 1))
            sent.update(map(tuple, message.entries))
        send(self, receiver, message, **sequences)

    def watched_append(self, payload, raft_index, term):
        callers = library_functions()
        if callers & {"_checkCommandsToApply", "__onBecomeLeader"}:
            proposed.add((payload, raft_index, term))
        elif "__onMessageReceived" in callers:
            received.add((payload, raft_index, term))
        elif raft_index > 1 and not is_copied_checkpoint():
            bypassed.append(("appended", raft_index))
        append(self, payload, raft_index, term)

    def watched_apply(self, raft_index, term, payload):
        (applied if "__applyLogEntries" in library_functions() else bypassed).append(raft_index)
        return apply(self, raft_index, term, payload)

    monkeypatch.setattr(PersistenceGate, "send", watched_send)
    monkeypatch.setattr(Journal, "append", watched_append)
    monkeypatch.setattr(StateMachine, "apply_payload", watched_apply)
    run = simulate(seed)

    assert not run.failures
    assert bypassed == []
    assert received <= sent <= proposed
    assert len(received) > 50
    assert len(applied) > 2 * len(received)


def is_copied_checkpoint():
    """Tell whether the caller writes the two entries that a copied checkpoint brings along."""
    return sys._getframe(2).f_globals["__name__"].endswith(".checkpoints")
