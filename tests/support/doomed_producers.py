"""Producers whose records fail with `TopicNotFound`, because their topic is deleted."""


async def doomed_producer(client, topic="missing", **options):
    await client.create_topic(topic)
    producer = await client.producer(topic, **options)
    await client.delete_topic(topic)
    return producer


def doomed_sync_producer(log, topic="missing", **options):
    log.create_topic(topic)
    producer = log.producer(topic, **options)
    log.delete_topic(topic)
    return producer
