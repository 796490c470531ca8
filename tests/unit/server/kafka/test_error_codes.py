"""Every distlog error has a Kafka error code, and clients react correctly to the main codes."""

import pytest
from kio.schema.errors import ErrorCode

from distlog import errors
from distlog.errors import DistlogError, all_errors
from distlog.records.kafka import BatchRefused
from distlog.server.kafka.wire.error_codes import (
    CODES,
    Code,
    code_of,
    controller_code_of,
    coordinator_code_of,
)

# The codes, grouped by how clients react (librdkafka, Java, aiokafka and kafka-python agree).
REFRESH = {Code.NOT_LEADER_OR_FOLLOWER, Code.NOT_CONTROLLER, Code.KAFKA_STORAGE_ERROR}
REPEAT = {Code.REQUEST_TIMED_OUT, Code.NOT_ENOUGH_REPLICAS, Code.COORDINATOR_LOAD_IN_PROGRESS}


@pytest.mark.parametrize("error", all_errors(), ids=lambda error: error.__name__)
def test_every_error_has_a_code(error: type[DistlogError]) -> None:
    assert error in CODES


def test_only_errors_have_codes() -> None:
    assert set(CODES) == set(all_errors())


def test_codes_match_kafkas_numbers() -> None:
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
def test_leader_errors_refresh_metadata(error: DistlogError) -> None:
    assert code_of(error) in REFRESH
    assert controller_code_of(error) in REFRESH
    assert coordinator_code_of(error) in REPEAT


@pytest.mark.parametrize(
    "error",
    [
        errors.Overloaded("q", 1),
        errors.OutcomeUnknown("c"),
        errors.StorageFull("p"),
    ],
)
def test_transient_errors_are_retriable(error: DistlogError) -> None:
    codes = {code_of(error), controller_code_of(error), coordinator_code_of(error)}
    assert codes <= REFRESH | REPEAT


def test_batch_errors_use_known_codes() -> None:
    refusals = BatchRefused.__subclasses__()
    assert refusals
    for refusal in refusals:
        Code(refusal.kafka_error)
