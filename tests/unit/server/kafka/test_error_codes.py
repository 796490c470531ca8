"""Every error of distlog has a Kafka error, and the ones that matter are those that clients act upon."""

from __future__ import annotations

import pytest
from kio.schema.errors import ErrorCode

from distlog import errors
from distlog.errors import DistlogError, all_errors
from distlog.records.kafka import BatchRefused
from distlog.server.kafka.error_codes import (
    CODES,
    Code,
    code_of,
    controller_code_of,
    coordinator_code_of,
)

# What each kind of client does when it is told so (librdkafka, Java, aiokafka and kafka-python agree).
REFRESH = {Code.NOT_LEADER_OR_FOLLOWER, Code.NOT_CONTROLLER, Code.KAFKA_STORAGE_ERROR}
REPEAT = {Code.REQUEST_TIMED_OUT, Code.NOT_ENOUGH_REPLICAS, Code.COORDINATOR_LOAD_IN_PROGRESS}


@pytest.mark.parametrize("error", all_errors(), ids=lambda error: error.__name__)
def test_every_error_has_a_code(error: type[DistlogError]) -> None:
    assert error in CODES


def test_nothing_else_has_one() -> None:
    assert set(CODES) == set(all_errors())


def test_codes_have_kafka_s_numbers() -> None:
    for code in Code:
        assert ErrorCode(code).name.replace("_exception", "") == code.name.lower()


@pytest.mark.parametrize(
    "error",
    [
        errors.NotLeader("n2", "h:1"),
        errors.NoLeader("an election", 0.1),
        errors.ShuttingDown(1.0),
    ],
)
def test_where_another_node_leads_clients_look_for_it(error: DistlogError) -> None:
    assert code_of(error) in REFRESH
    assert controller_code_of(error) in REFRESH
    assert coordinator_code_of(error) in REPEAT


@pytest.mark.parametrize(
    "error",
    [
        errors.Overloaded("q", 1),
        errors.OutcomeUnknown("c"),
        errors.StorageFull("p"),
        # UN errors.UpgradeNeeded("f", "n2"),
    ],
)
def test_what_passes_is_tried_again(error: DistlogError) -> None:
    codes = {code_of(error), controller_code_of(error), coordinator_code_of(error)}
    assert codes <= REFRESH | REPEAT


def test_a_batch_is_refused_with_a_code_that_is_known_here() -> None:
    refusals = BatchRefused.__subclasses__()
    assert refusals
    for refusal in refusals:
        Code(refusal.kafka_error)
