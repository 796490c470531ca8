"""Disabling any one rule violates an invariant.

Each test uses the quickest known schedule that shows the violation.
"""

import dataclasses

import pytest

from distlog.cluster.raft.rules import Rules, complete_rules
from tests.simulation.ablation import DIRECTED, directed
from tests.simulation.schedule import simulate
from tests.support.missing_rules import MISSING, without

# For each rule, a seed that fails without it, and the start of the failure's text.
QUICKEST = {
    "persistence_gate": (0, "committed means durable"),
    "commit_gate": (0, "committed means durable"),
    "append_filter": (0, "leader completeness"),
}


def test_every_rule_is_left_out_once() -> None:
    rules = {field.name for field in dataclasses.fields(Rules)}
    assert MISSING.keys() == QUICKEST.keys() | DIRECTED.keys() == rules


@pytest.mark.sampled
@pytest.mark.parametrize("rule", QUICKEST)
def test_random_schedule_finds_missing_rule(rule: str) -> None:
    number, violated = QUICKEST[rule]
    failures = simulate(number, without(rule)).failures
    assert any(failure.startswith(violated) for failure in failures), failures


@pytest.mark.parametrize("rule", DIRECTED)
def test_directed_schedule_finds_missing_rule(rule: str) -> None:
    assert directed(rule) is not None
    assert DIRECTED[rule](complete_rules) is None, "and with it none"
