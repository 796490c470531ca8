"""Features take part in an append through `AppendRules`."""

import pytest

from distlog.cluster.writes import AppendRules, NewAppend
from distlog.errors import InvalidRequest, Overloaded
from distlog.records.block import Block
from distlog.records.partitions import TopicPartition
from tests.support.grpc_server import Serving, serve
from tests.support.running import run_by

PARTITION = TopicPartition("default", 0)
BLOCK = Block.from_records([b"x"])


def append_alone(writes):
    return writes.propose_append(PARTITION, BLOCK)


def append_atomically(writes):
    return writes.propose_atomic([NewAppend(PARTITION, BLOCK)], lambda command: command)


def passing(name, calls):
    def check(_partition, _append, is_kafka, is_retry):
        assert not is_kafka
        assert not is_retry()
        calls.append(f"check {name}")
        return lambda: calls.append(f"follow up {name}")

    return check


def refusing(*_arguments):
    raise InvalidRequest("record", "is not wanted")


@pytest.mark.parametrize("append", [append_alone, append_atomically])
@run_by(serve)
async def test_follow_ups_come_after_all_checks(server: Serving, *, append) -> None:
    calls = []
    writes = server.node.log.writes
    writes.rules = AppendRules(checks=(passing("a", calls), passing("b", calls)))
    await append(writes)
    assert calls == ["check a", "check b", "follow up a", "follow up b"]
    assert server.node.high_watermark("default") == 1


@pytest.mark.parametrize("append", [append_alone, append_atomically])
@run_by(serve)
async def test_refusal_ends_the_checks(server: Serving, *, append) -> None:
    calls = []
    writes = server.node.log.writes
    writes.rules = AppendRules(checks=(passing("a", calls), refusing, passing("b", calls)))
    with pytest.raises(InvalidRequest, match="not wanted"):
        await append(writes)
    assert calls == ["check a"]
    assert writes.proposals.size == 0


@pytest.mark.parametrize("append", [append_alone, append_atomically])
@run_by(serve)
async def test_refused_proposal_has_no_follow_up(server: Serving, *, append) -> None:
    calls = []
    writes = server.node.log.writes
    writes.rules = AppendRules(checks=(passing("a", calls),))
    writes.proposals.size_max = 1
    with pytest.raises(Overloaded):
        append(writes)
    assert calls == ["check a"]
