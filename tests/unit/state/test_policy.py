"""The replicated policy: refused changes, effects of changes, restarts and checkpoints."""

from contextlib import suppress

import pytest
from hypothesis import given
from hypothesis import strategies as st

from distlog.base.levels import PROTECTION_LEVEL
from distlog.errors import EntryCorrupt, EntryUnknown, InvalidRequest, UpgradeNeeded
from distlog.security.policy import NO_POLICY, Permission, Policy, RoleMembership, Rule
from distlog.state.commands import (
    ChangePolicy,
    DeleteTopic,
    Protect,
    RaiseLevel,
    decode_entry,
    encode_entry,
)
from distlog.state.results import PolicyChanged
from tests.support.controller_states import controller_at
from tests.support.states import Replica

ROOT = Permission("root", "*", "*")
ALICE = Permission("alice", "orders-*", "produce")
ROLE = RoleMembership("bob", "writers")


def change(*added: Rule, removed: tuple[Rule, ...] = (), may_open: bool = False) -> ChangePolicy:
    return ChangePolicy(added, removed, may_open)


def test_changes_are_atomic_and_rules_unique() -> None:
    replica = Replica()
    assert replica.machine.policy == NO_POLICY
    assert replica.apply(change(ROOT, ALICE, ROOT)) == [PolicyChanged(2, 2, 0)]
    assert replica.apply(change(ROLE, ALICE, removed=(ALICE,))) == [PolicyChanged(2, 1, 1)]
    assert replica.machine.policy.rules == (ROOT, ROLE)
    assert replica.apply(change(ROOT, removed=(ALICE,))) == [PolicyChanged(2, 0, 0)]


def test_protection_waits_for_its_level() -> None:
    replica = Replica()
    replica.apply(RaiseLevel(PROTECTION_LEVEL - 1))
    refusals = replica.apply(Protect(), change(may_open=True))
    assert list(map(type, refusals)) == [UpgradeNeeded, InvalidRequest]
    assert not replica.machine.is_protected


def test_only_opening_ends_protection() -> None:
    replica = Replica()
    replica.apply(RaiseLevel(PROTECTION_LEVEL), Protect())
    assert "--open" in str(*replica.apply(change(removed=(ALICE,))))
    replica.apply(change(ROOT, ALICE), change(removed=(ALICE,), may_open=True))
    assert "changes nothing" in str(*replica.apply(change(may_open=True)))
    assert replica.machine.is_protected
    replica.apply(change(removed=(ROOT,), may_open=True))
    assert not replica.machine.is_protected

    replica.apply(Protect())
    # The second command is a retry.
    opened = replica.apply(change(may_open=True), change(may_open=True))
    assert opened == [PolicyChanged(0, 0, 0)] * 2
    assert not replica.machine.is_protected


def test_opening_announces_the_rules_before_the_protection() -> None:
    controller = controller_at(PROTECTION_LEVEL)
    controller.apply(change(ROOT), Protect())
    state = controller.machine
    announced = []
    state.shards.progressed.append(lambda: announced.append((state.policy, state.is_protected)))
    controller.apply(change(removed=(ROOT,), may_open=True))
    assert announced == [(NO_POLICY, True), (NO_POLICY, False)]


def test_listener_hears_only_real_changes() -> None:
    replica = Replica()
    told = []
    replica.machine.policy_changed.append(lambda: told.append(replica.machine.policy.rules))
    replica.apply(change(ALICE), DeleteTopic(1))
    replica.apply(change(ROOT), change(ALICE))
    assert told == [(ROOT,), (ROOT, ALICE)]


@pytest.mark.parametrize(
    ("command", "problem"),
    [
        (change(), "the request changes nothing"),
        (change(ALICE), "nobody could change the ACL rules"),
        (change(Permission("root", "orders-*", "*")), "nobody could change the ACL rules"),
        (change(ROOT, Permission("a", "x/y", "produce")), "a topic must be"),
        (change(ROOT, Permission("a", "group:", "consume")), "a group must be"),
        (change(ROOT, Permission("a", "group:w*s", "consume")), "a group must be"),
        (
            change(ROOT, Permission("a", "group:w", "produce")),
            "this action does not apply to groups",
        ),
        (change(ROOT, Permission("", "x", "produce")), "a principal must be"),
        (change(ROOT, RoleMembership("a", "")), "a role must be"),
        (change(ROOT, RoleMembership("a", "b"), RoleMembership("b", "a")), "in a circle"),
        (change(ROOT, RoleMembership("a", "a")), "in a circle"),
        (change(ROOT, *(RoleMembership(f"r{n}", f"r{n + 1}") for n in range(9))), "8 deep"),
        (change(*(Permission(f"s{n}", "*", "*") for n in range(1001))), "more than 1000"),
    ],
)
def test_invalid_policy_changes_nothing(command: ChangePolicy, problem: str) -> None:
    replica = Replica()
    refused = replica.machine.check(command)
    assert isinstance(refused, InvalidRequest)
    assert problem in str(refused)
    (result,) = replica.apply(command)
    assert isinstance(result, InvalidRequest)
    assert replica.machine.policy == NO_POLICY


@pytest.mark.parametrize(
    "name",
    ["\u0378", "n\U0001face", "\U0001fae9", "\U000323b0"],
    ids=["no character yet", "since Unicode 15", "since 16", "since 15, far"],
)
def test_valid_names_are_python_independent(name: str) -> None:
    """Nodes with different Unicode versions must agree on a rule, or their policies diverge."""
    replica = Replica()
    rules = (ROOT, Permission(name, "orders", "produce"), RoleMembership(name, name + "s"))
    assert replica.apply(change(*rules)) == [PolicyChanged(3, 3, 0)]


def test_eight_nested_roles_are_allowed() -> None:
    chain = [RoleMembership(f"r{n}", f"r{n + 1}") for n in range(8)]
    assert Replica().apply(change(ROOT, *chain)) == [PolicyChanged(9, 9, 0)]


def test_rule_count_is_limited_to_1000() -> None:
    replica = Replica()
    many = [Permission(f"s{n}", "*", "*") for n in range(1000)]
    assert replica.apply(change(*many)) == [PolicyChanged(1000, 1000, 0)]
    (result,) = replica.apply(change(ROOT))
    assert isinstance(result, InvalidRequest)
    assert replica.apply(change(ROOT, removed=(many[0],))) == [PolicyChanged(1000, 1, 1)]


def test_removing_last_rule_must_be_explicit() -> None:
    replica = Replica()
    replica.apply(change(ROOT))
    (refused,) = replica.apply(change(removed=(ROOT,)))
    assert isinstance(refused, InvalidRequest)
    assert "--open" in str(refused)
    assert replica.apply(change(removed=(ROOT,), may_open=True)) == [PolicyChanged(0, 0, 1)]


def test_a_restart_and_a_checkpoint_keep_the_policy() -> None:
    replica = Replica()
    replica.apply(change(ROOT, ALICE, ROLE))
    again = Replica(journal=replica.journal)
    assert again.machine.policy.rules == (ROOT, ALICE, ROLE)
    assert again.state() == replica.state()
    replica.checkpoint()
    replica.machine.close()
    restored = Replica(replica.disk, replica.journal)
    assert restored.image is not None
    assert restored.machine.policy == Policy((ROOT, ALICE, ROLE))
    assert restored.state() == replica.state()


def test_unknown_rule_kind_stops_node() -> None:
    payload = bytearray(encode_entry([change(ROOT)], 0))
    position = payload.index(b"\x01\x04\x00root")
    payload[position] = 4
    with pytest.raises(EntryUnknown, match="rule of kind 4"):
        decode_entry(bytes(payload))


@given(st.data())
def test_mutated_change_raises_only_entry_errors(data: st.DataObject) -> None:
    payload = bytearray(encode_entry([change(ROOT, ALICE, removed=(ROLE,))], 0))
    for _ in range(data.draw(st.integers(1, 4))):
        payload[data.draw(st.integers(17, len(payload) - 1))] = data.draw(st.integers(0, 255))
    # Any other exception fails the test.
    with suppress(EntryUnknown, EntryCorrupt):
        decode_entry(bytes(payload))
