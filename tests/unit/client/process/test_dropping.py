"""A consumer or a worker that has failed is freed, although its failure refers to it."""

import asyncio
import gc
import threading
import weakref
from contextlib import suppress

import pytest

from distlog import Client, SyncClient
from distlog.errors import TopicNotFound


def fail_blocking(address, kind, readers):
    with SyncClient(address) as log:
        reader = getattr(log, kind)("missing", group=f"freed-{kind}")
        readers.add(reader)
        with reader:
            next(iter(reader))


def fail_async(address, kind, readers):
    async def main():
        async with Client(address) as log:
            reader = getattr(log, kind)("missing", group=f"freed-{kind}")
            readers.add(reader)
            async with reader:
                await anext(aiter(reader))

    asyncio.run(main())


@pytest.mark.parametrize("kind", ["consume", "queue"])
@pytest.mark.parametrize("fail", [fail_blocking, fail_async])
def test_failed_reader_is_freed(distlog, fail, kind):
    readers = weakref.WeakSet()
    earlier = set(threading.enumerate())
    with suppress(TopicNotFound):
        fail(distlog.address, kind, readers)
        pytest.fail("the topic does not exist")
    # A closed client's loop runs on for a moment.
    for thread in set(threading.enumerate()) - earlier:
        if thread.name == "distlog client":
            thread.join()
    gc.collect()
    assert not readers
