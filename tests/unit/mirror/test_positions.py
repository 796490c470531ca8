"""`PositionReader` against librdkafka's own test broker, which runs in this process."""

from contextlib import closing
from ctypes import byref, c_int, c_size_t

import pytest
from confluent_kafka import Consumer, KafkaError, Producer

from distlog.mirror.native import NativePointer, call
from distlog.mirror.positions import ASKED_COUNT_MAX, PositionReader

TIMEOUT_S = 10
OFFSET_FETCH = 9


class Broker:
    def __init__(self):
        self._owner = Producer({"test.mock.num.brokers": 1, "log_level": 0})
        self.consumer_count = 0

    def consumer(self):
        self.consumer_count += 1
        (broker,) = self._owner.list_topics(timeout=TIMEOUT_S).brokers.values()
        return Consumer({"bootstrap.servers": f"{broker.host}:{broker.port}", "group.id": "unused"})

    def _cluster(self):
        handle = NativePointer.from_address(id(self._owner) + object.__basicsize__)
        return call("handle_mock_cluster", handle)

    def delay(self, delay_ms):
        call("mock_broker_set_rtt", self._cluster(), 1, delay_ms)

    def fail_once(self, code):
        cluster = self._cluster()
        codes = byref(c_int(code))
        call("mock_push_request_errors_array", cluster, OFFSET_FETCH, c_size_t(1), codes)


def test_moved_coordinator_gets_a_new_client():
    """With an admin client's handle, the first read would crash this process."""
    broker = Broker()
    broker.fail_once(KafkaError.NOT_COORDINATOR)
    with closing(PositionReader(broker.consumer, TIMEOUT_S)) as reader:
        assert reader.read(["g"], require_stable=False)["g"].code() == KafkaError.NOT_COORDINATOR
        for _ in range(2):
            assert reader.read(["g"], require_stable=False) == {"g": {}}
    assert broker.consumer_count == 2


def test_each_of_many_groups_is_answered():
    groups = [f"g{number}" for number in range(ASKED_COUNT_MAX + 1)]
    with closing(PositionReader(Broker().consumer, TIMEOUT_S)) as reader:
        assert reader.read(groups, require_stable=True) == {group: {} for group in groups}


@pytest.mark.slow
def test_late_coordinator_aborts_nothing():
    """With a timeout in the library, the late answers would abort this process."""
    broker = Broker()
    groups = [f"g{number}" for number in range(2 * ASKED_COUNT_MAX)]
    consumers = [broker.consumer() for _ in range(2)]
    for each in consumers:
        each.list_topics(timeout=TIMEOUT_S)
    with closing(PositionReader(consumers.pop, 0.3)) as reader:
        broker.delay(450)
        answers = reader.read(groups, require_stable=False)
        assert {each.code() for each in answers.values()} == {KafkaError._TIMED_OUT}
    broker.delay(0)
    with closing(PositionReader(consumers.pop, TIMEOUT_S)) as reader:
        assert reader.read(["g"], require_stable=False) == {"g": {}}
