"""A policy change while streams are open: its cost for the event loop, and its failure."""

import asyncio
import errno
import sys
from contextlib import AsyncExitStack

import pytest

from distlog.errors import DescriptorsExhausted, NotAuthorized
from distlog.security.authorizer import Authorizer
from distlog.security.enforcer import PolicyEnforcer
from distlog.security.operations import Operation
from distlog.security.policy import Action, Permission, Policy
from distlog.server.common.gate import CHECKS_PER_STEP, STREAM_RESOURCE_COUNT_MAX, Access, Gate
from tests.support.secured_server import RecordedAudit

PRODUCE = Operation.WRITE_RECORDS
STREAM_COUNT = 3
TOPIC_COUNT = 500


class Counting(PolicyEnforcer):
    """Allows every name that does not start with `forbidden`, and counts the checks."""

    def __init__(self, forbidden: str = "-") -> None:
        super().__init__(Policy([Permission("root", "*", "*")]))
        self._forbidden = forbidden
        self.asked_count = 0

    def decide(self, subject: str, action: Action, topic: str) -> bool:
        self.asked_count += 1
        return not topic.startswith(self._forbidden)


def stream(gate: Gate, name: str, topic_count: int = TOPIC_COUNT) -> Access:
    """Return a stream that has written to many topics."""
    access = Access(gate, "log.v1.Log.ProduceBatch", PRODUCE, "alice", "peer")
    for number in range(topic_count):
        access.check(f"{name}-{number}")
    return access


def made() -> tuple[Authorizer, Gate]:
    authorizer = Authorizer(Counting())
    return authorizer, Gate(authorizer, RecordedAudit(), lambda size: bytes(size))


async def test_open_streams_are_rechecked_in_batches() -> None:
    authorizer, gate = made()
    async with asyncio.timeout(30), AsyncExitStack() as streams:
        for name in range(STREAM_COUNT):
            await streams.enter_async_context(gate.watch(stream(gate, str(name))))
        decider = Counting()
        authorizer.replace(decider)
        steps = []
        while decider.asked_count < STREAM_COUNT * TOPIC_COUNT:
            before = decider.asked_count
            await asyncio.sleep(0)
            steps.append(decider.asked_count - before)
        assert max(steps) <= CHECKS_PER_STEP


async def test_revoking_last_topic_ends_only_its_stream() -> None:
    authorizer, gate = made()

    async def watched(name: str) -> None:
        async with gate.watch(stream(gate, name)):
            authorizer.replace(Counting(forbidden=f"b-{TOPIC_COUNT - 1}"))
            await asyncio.Event().wait()

    async with asyncio.timeout(30), gate.watch(stream(gate, "a")):
        with pytest.raises(NotAuthorized) as denied:
            await watched("b")
        assert denied.value.resource == f"b-{TOPIC_COUNT - 1}"


class FinderWithoutDescriptors:
    """Fails each import, as a process does that has reached its limit of open files."""

    def find_spec(self, name: str, *_: object) -> None:
        raise OSError(errno.EMFILE, "Too many open files", name)


async def test_first_rule_without_descriptors_ends_stream_not_node(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    failures: list[BaseException] = []
    authorizer = Authorizer(Counting())
    gate = Gate(authorizer, RecordedAudit(), bytes, failed=failures.append)

    async def watched() -> None:
        async with gate.watch(stream(gate, "a", 1)):
            authorizer.replace(PolicyEnforcer(Policy([Permission("root", "*", "*")])))
            await asyncio.Event().wait()

    with monkeypatch.context() as patch:
        patch.delitem(sys.modules, "casbin", raising=False)
        patch.setattr(sys, "meta_path", [FinderWithoutDescriptors()])
        with pytest.raises(DescriptorsExhausted):
            await watched()
    assert failures == []


async def test_topics_per_stream_are_limited() -> None:
    _, gate = made()
    assert (
        len(stream(gate, "a", STREAM_RESOURCE_COUNT_MAX + 10).resources)
        == STREAM_RESOURCE_COUNT_MAX
    )
