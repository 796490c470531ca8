"""The state of a shard follows from its facts, and each state has its rights and its message."""

import dataclasses
import itertools

import pytest

from distlog.cluster.shards.states import Facts, Right, ShardState, message_of, rule_of, state_of

NAMES = [each.name for each in dataclasses.fields(Facts)]
ALL_FACTS = [
    Facts(**dict(zip(NAMES, values, strict=True)))
    for values in itertools.product((False, True), repeat=len(NAMES))
]


def test_only_the_default_facts_are_active():
    assert [each for each in ALL_FACTS if state_of(each) is ShardState.ACTIVE] == [Facts()]


def test_every_state_can_be_reached():
    assert set(map(state_of, ALL_FACTS)) == set(ShardState)


@pytest.mark.parametrize("number", [0, 1])
def test_lost_history_and_retirement_end_all_rights(number):
    for facts in ALL_FACTS:
        if facts.has_lost_history or facts.is_retired:
            assert rule_of(number, state_of(facts)).rights is Right.NONE


@pytest.mark.parametrize("number", [0, 1])
def test_unaccepted_group_deletes_nothing(number):
    for facts in ALL_FACTS:
        if not facts.is_registered:
            assert Right.DELETE not in rule_of(number, state_of(facts)).rights


@pytest.mark.parametrize("number", [0, 1])
@pytest.mark.parametrize("state", ShardState)
def test_missing_right_has_a_message(number, state):
    message = message_of(number, state, backup="a-backup", cause="a cause")
    assert bool(message) == (rule_of(number, state).rights is not Right.ALL)
    assert rule_of(number, state).listed_as in ("ok", "silent", "stuck", "unaccepted")
