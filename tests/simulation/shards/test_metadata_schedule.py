"""The copies of the cluster metadata follow shard 0 under faults, and do not without the rules."""

import asyncio
from collections import Counter

import pytest

from distlog.errors import WrongShard
from distlog.state import machine
from distlog.state.kinds.appends import check_append
from tests.simulation.shards.metadata_schedule import run_schedule

# An ablation must show within this many schedules.
ATTEMPT_COUNT = 20


@pytest.mark.seeds(40, sample=1)
def test_seeded_schedule(seed):
    assert run_schedule(seed)["changes checked"]


@pytest.mark.full
def test_schedules_reach_the_hard_cases():
    wanted = {"orders left out", "parts", "answers to retries", "records checked", "late calls"}
    wanted.add("schemas checked")
    counts = Counter()
    for number in range(ATTEMPT_COUNT):
        counts += run_schedule(number)
        if wanted <= counts.keys():
            return
    pytest.fail(f"never happened: {wanted - counts.keys()}")


def run_schedules():
    for number in range(ATTEMPT_COUNT):
        run_schedule(number)


@pytest.mark.parametrize(
    ("rule", "replacement", "violation"),
    [
        ("state.kinds.shards.is_next", lambda *_: True, "a copy equals"),
        (
            "cluster.shards.contacts.Contacts.confirm_applied",
            lambda *_: asyncio.sleep(0),
            "after a success",
        ),
        ("cluster.writes.may_mean_done", lambda _: False, "after a success"),
        ("state.metadata.schema_metadata._may_store", lambda *_: False, "have the schema"),
        ("state.kinds.shards.has_missed_schemas", lambda *_: False, "the registry|KeyError"),
    ],
    ids=["number", "wait", "wait of a retry", "wait for a schema", "missed schemas"],
)
@pytest.mark.full
def test_schedule_fails_without_rule(monkeypatch, rule, replacement, violation):
    monkeypatch.setattr(f"distlog.{rule}", replacement)
    with pytest.raises(AssertionError, match=violation):
        run_schedules()


def test_foreign_append_stops_a_node_without_the_guard(monkeypatch):
    def unguarded(*arguments):
        verdict = check_append(*arguments)
        return None if isinstance(verdict, WrongShard) else verdict

    monkeypatch.setattr(machine, "check_append", unguarded)
    with pytest.raises(AssertionError, match="KeyError"):
        run_schedules()
