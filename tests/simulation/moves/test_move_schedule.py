"""Moves keep every record under faults, and do not without the seal or the handover."""

import pytest

from distlog.base.levels import HIGHEST_LEVEL
from distlog.cluster.moves import chunks, reports
from distlog.state.kafka_producers import KafkaProducerTable
from distlog.state.moves import following, handover, transitions
from distlog.state.producers import ProducerTable
from distlog.state.transactions.partitions import PartitionTransactions
from distlog.state.transactions.table import TransactionTable
from tests.simulation.moves.move_schedule import run_schedule
from tests.simulation.moves.moving import CONSENTS
from tests.simulation.shards.worker_topics import SMALL


@pytest.fixture(autouse=True)
def small_limits(monkeypatch):
    monkeypatch.setattr(TransactionTable.__init__, "__defaults__", (SMALL,))


@pytest.mark.seeds(40, sample=1)
@pytest.mark.timeout(600)
def test_seeded_schedule(seed):
    shards = run_schedule(seed)
    print(shards.counts)
    assert not shards.failures, "\n".join(shards.failures)
    assert shards.counts["moves"]


@pytest.mark.seeds(20, sample=1)
def test_schedule_without_faults(seed):
    shards = run_schedule(seed, is_calm=True)
    print(shards.counts)
    assert not shards.failures, "\n".join(shards.failures)


def source_serves_on(monkeypatch):
    seal = following._seal

    def pretend(state, move):
        seal(state, move)
        state.sealed = following.parked_by(state, move)
        handover.serve(state, state.sealed)

    monkeypatch.setattr(following, "_seal", pretend)
    monkeypatch.setattr(chunks, "parked_by", lambda state, _move: state.sealed)


def windows_stay(monkeypatch):
    monkeypatch.setattr(ProducerTable, "add_windows", lambda *_: None)


def kafka_windows_stay(monkeypatch):
    monkeypatch.setattr(KafkaProducerTable, "add_windows", lambda *_: None)


def aborted_ranges_stay(monkeypatch):
    take = PartitionTransactions.take_aborted
    monkeypatch.setattr(PartitionTransactions, "take_aborted", lambda *each: take(*each)[:0])


def seal_ignores_transactions(monkeypatch):
    for module in following, reports:
        monkeypatch.setattr(module, "seal_obstacle", lambda *_: "")


def seal_ignores_jobs(monkeypatch):
    monkeypatch.setitem(CONSENTS, "reruns_jobs", True)


def deletion_cancels(monkeypatch):
    monkeypatch.setattr(transitions, "SHRINKING_MOVES_LEVEL", HIGHEST_LEVEL + 1)


@pytest.mark.timeout(600)
@pytest.mark.parametrize(
    ("leave_out", "violation"),
    [
        (source_serves_on, "lost"),
        (windows_stay, "doubled"),
        (kafka_windows_stay, "doubled"),
        (aborted_ranges_stay, "aborted read"),
        (seal_ignores_transactions, "not exactly once"),
        (seal_ignores_jobs, "a job ran twice"),
        (deletion_cancels, "a deletion has cancelled"),
    ],
)
@pytest.mark.full
def test_missing_rule_is_detected(monkeypatch, leave_out, violation):
    leave_out(monkeypatch)
    for seed in range(60):
        if violation in "\n".join(run_schedule(seed, is_calm=True).failures):
            print(f"found with seed {seed}")
            return
    pytest.fail("no schedule found a violation")
