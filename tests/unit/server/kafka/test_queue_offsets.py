"""OffsetFetch shows queues only to a client that asks for them, and may describe them."""

import pytest

from distlog.mirror.source import queue_in
from distlog.mirror.values import GroupPosition, SourceFailed, SourceQueue
from distlog.records.partitions import TopicPartition
from distlog.security.policy import Permission
from distlog.server.kafka.wire.error_codes import Code
from distlog.state.queues.copies import OWN_DATA, QUEUE_PREFIX
from tests.support.kafka_protocol import Key
from tests.unit.server.kafka.guarded import PASSWORD, RULES, Guarded, run, said


async def entries_of(client, group):
    answer = await client.call(Key.OFFSET_FETCH, 7, {"group_id": group, "topics": None})
    entries = {
        TopicPartition(topic.name, each.partition_index): GroupPosition(
            each.committed_offset, each.metadata
        )
        for topic in answer.topics
        for each in topic.partitions
    }
    return answer.error_code, entries


def test_mirror_sees_only_its_queues_and_topics():
    async def story(server: Guarded) -> None:
        server.node.put_rules([*RULES, Permission("alice", "group:mail*", "describe")])
        admin = server.node.log.queue_admin
        await server.node.append(b"done", topic="orders")
        for name in ("mail", "secret"):
            await admin.configure(name, {"share.delivery.count.limit": "3"})
            offsets = {TopicPartition("orders", 0): 1, TopicPartition("bills", 0): 0}
            await admin.reset(name, offsets)
        client = await server.server.connect()
        await client.call(Key.SASL_HANDSHAKE, 1, {"mechanism": "PLAIN"})
        assert not (await said(client, f"\0alice\0{PASSWORD}".encode())).error_code

        _, listing = await entries_of(client, QUEUE_PREFIX)
        assert [each.metadata for each in listing.values()] == ["mail"]
        _, entries = await entries_of(client, QUEUE_PREFIX + "mail")
        configs = {
            "share.isolation.level": "read_committed",
            "distlog.delays.enable": "true",
            "errors.deadletterqueue.copy.record.enable": "true",
            "share.delivery.count.limit": "3",
        }
        expected = SourceQueue(False, configs, {"orders": {0: 1}})
        assert queue_in(entries) == expected
        refused = (Code.GROUP_AUTHORIZATION_FAILED, {})
        assert await entries_of(client, QUEUE_PREFIX + "secret") == refused
        assert await entries_of(client, QUEUE_PREFIX + "mail-gone") == (0, {})
        # An older mirror would copy these offsets as those of a consumer group.
        assert await entries_of(client, "mail") == (0, {})

    run(story, None, allows_plaintext_passwords=True)


def test_invalid_settings_are_a_failure_of_the_source():
    assert queue_in({}) is None
    for text in ("", "[]", '{"a": 1}', "{" * 10_000):
        with pytest.raises(SourceFailed):
            queue_in({TopicPartition(OWN_DATA, 0): GroupPosition(0, text)})
