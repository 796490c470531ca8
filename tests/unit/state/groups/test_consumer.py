"""Kafka's consumer protocol, in orders of events that requests cannot force.

tests/simulation has the other orders.
"""

from typing import Any

from distlog.state.groups.consumer import ConsumerGroup, ConsumerHeartbeat, Resolved, Subscription

TOPIC_IDS = {"t": 1, "t-secret": 2}


def test_waiting_member_does_not_learn_of_anothers_match() -> None:
    group = ConsumerGroup("g", lambda _topic: 2, TOPIC_IDS.__getitem__)
    responses: dict[str, list[Any]] = {"a": [], "b": []}

    def beat(member: str, epoch: int, *topics: str) -> None:
        resolved = Resolved(Subscription(pattern="t.*"), topics)
        request = ConsumerHeartbeat(member, epoch, resolved, 45.0, 10.0, frozenset())
        group.consumer_heartbeat(request, 0.0, responses[member].append)

    def store() -> None:
        while (stored := group.take_to_store()) is not None:
            group.stored(stored, 0.0)

    beat("a", 0, "t")
    beat("b", 0, "t")
    beat("a", 0, "t", "t-secret")
    store()
    assert any(each.topic == "t-secret" for each in group.members["b"].owned)
    assert all(topic_id == 1 for topic_id, _ in responses["b"][-1].partitions)
    beat("b", responses["b"][-1].epoch, "t")
    store()
    assert all(each.topic == "t" for each in group.members["b"].owned)
