"""The client refuses invalid calls before it sends anything, and its errors say how to fix them."""

import asyncio
from collections.abc import Awaitable, Callable
from typing import Any

import pytest

from distlog.client import Client, NewRecord
from distlog.errors import InvalidRequest
from tests.support.fake_cluster import FakeCluster
from tests.unit.client.quick_clients import client_of

Call = Callable[[Client], Awaitable[Any]]


async def read_from(client: Client, start: Any) -> None:
    async with client.consume(start=start) as records:
        await anext(records)


async def read_topic(client: Client, topic: Any) -> None:
    async with client.consume(topic) as records:
        await anext(records)


async def produce_many(client: Client, values: Any) -> None:
    """Exit with an error, so that no records are left to wait for."""
    producer = await client.producer()
    try:
        await producer.produce_many(values)
    finally:
        await producer.close()


WRONG: dict[str, tuple[Call, type[Exception], str]] = {
    "no value": (
        lambda client: client.produce(None),  # type: ignore[arg-type]
        TypeError,
        "a value must be bytes, not NoneType",
    ),
    "a text": (
        lambda client: client.produce("text"),  # type: ignore[arg-type]
        TypeError,
        "a value must be bytes, not str: encode it first",
    ),
    "a value alone where there should be several": (
        lambda client: produce_many(client, b"abc"),
        TypeError,
        "this takes several records, for example a list",
    ),
    "a text among values": (
        lambda client: produce_many(client, ["text"]),
        TypeError,
        "a value must be bytes, not str",
    ),
    "half a character in a header": (
        lambda client: client.produce(b"", headers={"\udc80": b""}),
        InvalidRequest,
        "headers: '\\udc80' cannot be written as UTF-8",
    ),
    "half a character in a topic": (
        lambda client: client.produce("\udc80", b""),
        InvalidRequest,
        "topic: '\\udc80' cannot be written as UTF-8",
    ),
    "two topics": (
        lambda client: client.produce("orders", b"x", topic="others"),
        TypeError,
        "produce takes one value and at most one topic",
    ),
    "a value before its topic": (
        lambda client: client.produce(b"x", "orders"),  # type: ignore[call-overload]
        TypeError,
        "a topic must be a str, not bytes",
    ),
    "a number as topic": (
        lambda client: client.describe_topic(7),  # type: ignore[arg-type]
        TypeError,
        "a topic must be a str, not int",
    ),
    "an offset in place of a topic": (
        lambda client: read_topic(client, 7),
        TypeError,
        "a topic must be a str, not 7: begin at an offset with start=",
    ),
    "a text as key": (
        lambda client: client.produce(b"", key="k"),  # type: ignore[arg-type]
        TypeError,
        "a key must be bytes, not str",
    ),
    "a text in a header": (
        lambda client: client.produce(b"", headers={"name": "text"}),  # type: ignore[dict-item]
        TypeError,
        "header 'name' must be bytes, not str",
    ),
    "one header alone": (
        lambda client: client.produce(b"", headers=("name", b"x")),  # type: ignore[arg-type]
        TypeError,
        "headers must be pairs of a name and bytes, or a dict, not 'name'",
    ),
    "a negative start": (
        lambda client: read_from(client, -1),
        InvalidRequest,
        "start: must be from 0 to",
    ),
    "another word as start": (
        lambda client: read_from(client, "begin"),
        InvalidRequest,
        'start: must be an offset, "earliest" or "latest", not \'begin\'',
    ),
    "a negative offset": (
        lambda client: client.read(-1),
        InvalidRequest,
        "offset: must be from 0 to",
    ),
    "half an offset": (
        lambda client: client.trim_topic(start_offset=0.5),  # type: ignore[arg-type]
        TypeError,
        "start_offset must be a whole number, not 0.5",
    ),
    "a time-out in words": (
        lambda client: client.producer(linger_s="1s"),  # type: ignore[arg-type]
        TypeError,
        "linger_s must be a number of seconds or a timedelta, not '1s'",
    ),
    "a negative time-out": (
        lambda client: client.producer(delivery_timeout_s=-1),
        InvalidRequest,
        "delivery_timeout_s: must be 0 seconds or more, not -1",
    ),
    "seconds": (
        lambda client: client.offset_for_time(1_700_000_000),
        InvalidRequest,
        "is a time in seconds: give milliseconds",
    ),
}


@pytest.mark.parametrize("name", WRONG)
async def test_invalid_call_gets_helpful_error(name: str) -> None:
    call, kind, words = WRONG[name]
    async with FakeCluster() as cluster, client_of(cluster) as client:
        with pytest.raises(kind) as refused:
            await call(client)
        assert words in str(refused.value)
        assert cluster.log == []


async def test_bytes_like_and_header_dicts_are_accepted() -> None:
    async with FakeCluster() as cluster, client_of(cluster) as client:
        value = bytearray(b"v")
        key = memoryview(b"k")
        headers = {"h": bytearray(b"1")}
        await client.produce(value, key=key, headers=headers)  # type: ignore[arg-type]
        async with client.producer() as producer:
            await producer.produce(value, key=key, headers=headers)  # type: ignore[arg-type]
            await producer.produce_batch([NewRecord(value, key, headers)])  # type: ignore[arg-type]
        async with client.consume(end=3) as records:
            seen = [each[1:4] async for each in records]
        assert seen == [(b"v", b"k", (("h", b"1"),))] * 3


async def test_closed_client_raises_clear_error() -> None:
    async with FakeCluster() as cluster:
        async with client_of(cluster) as client:
            await client.produce(b"a")
        for call in client.produce(b"b"), client.servers(), client.producer():
            with pytest.raises(InvalidRequest, match="client: it is closed"):
                await call


def test_use_in_second_event_loop_is_refused() -> None:
    client = Client("127.0.0.1:1", timeout_s=0.1)

    async def use() -> None:
        async with client:
            await client.describe_topic()

    with pytest.raises(Exception, match="no answer"):
        asyncio.run(use_only(client))
    with pytest.raises(InvalidRequest, match="used in another event loop before"):
        asyncio.run(use())


@pytest.mark.parametrize("addresses", [None, 8400, b"127.0.0.1:8400", [8400]])
def test_non_string_addresses_are_refused(addresses: Any) -> None:
    with pytest.raises(TypeError, match="addresses must be HOST:PORT, or a list of them, not "):
        Client(addresses)


@pytest.mark.parametrize(
    "address",
    ["localhost", "http://localhost:8400", "a b:8400", "localhost:http", "::1:8400", "localhost:0"],
)
def test_a_malformed_address_is_refused_at_once(address: str) -> None:
    with pytest.raises(InvalidRequest, match="is not HOST:PORT"):
        Client(address)


def test_close_works_from_another_event_loop() -> None:
    made: list[Client] = []

    async def use() -> None:
        async with FakeCluster() as cluster:
            made.append(client_of(cluster))
            producer = await made[0].producer()
            await (await producer.produce(b"a"))

    asyncio.run(use())
    asyncio.run(made[0].close())


async def use_only(client: Client) -> None:
    await client.describe_topic()
