"""Counts words with Faust.  test_word_counts.py describes the arguments."""

import sys

import faust
from faust.transport.drivers.aiokafka import AIOKafkaConsumerThread

addresses, state_directory, guarantee = sys.argv[1:]

application = faust.App(
    "counter",
    broker=[f"kafka://{address}" for address in addresses.split(",")],
    datadir=state_directory,
    processing_guarantee=guarantee.replace("-", "_"),
    topic_partitions=2,
    broker_commit_interval=1,
    broker_session_timeout=10,
    web_enabled=False,
)
words = application.topic("words", key_serializer="raw", value_serializer="raw")
counts = application.topic("counts", key_serializer="raw", value_serializer="raw")
totals = application.Table("totals", default=int)


@application.agent(words)
async def count(stream):
    async for word in stream:
        totals[word.decode()] += 1
        await counts.send(key=word, value=b"%d" % totals[word.decode()])


# Faust writes a topic in transactions only if the application also reads it.
@application.agent(counts)
async def ignore(stream):
    async for _ in stream:
        pass


# After it has restored a table, Faust fetches its input before it seeks to the committed offsets.
# It then repeats or drops records.
# This holds the input back.  Faust resumes the flow after the seek.
@application.on_rebalance_complete.connect
async def hold_input(*_, **__):
    application.consumer.stop_flow()
    await application.consumer.wait_for_stopped_flow()


# With exactly_once, Faust takes the end of a table's changelog from the last fetch.  If none has
# been answered yet, it begins with an empty table.  This asks the broker instead.
async def ask_for_ends(thread, partitions):
    return await thread._ensure_consumer().end_offsets(partitions)


AIOKafkaConsumerThread._highwaters = ask_for_ends

sys.argv[1:] = ["worker", "--loglevel", "info"]
application.main()
