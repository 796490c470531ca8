"""Shielded work outlasts its callers, and only its bugs reach the log."""

import asyncio

import pytest

from distlog.base.concurrency import shielded
from distlog.errors import StorageFull


@pytest.mark.parametrize(("error", "report_count"), [(StorageFull("data"), 0), (KeyError(), 1)])
async def test_error_after_callers_have_left(error, report_count):
    loop = asyncio.get_running_loop()
    reports = []
    loop.set_exception_handler(lambda _loop, context: reports.append(context["exception"]))
    work = loop.create_future()
    *leaving, staying = (shielded(work) for _ in range(3))
    for waiter in leaving:
        waiter.cancel()
    await asyncio.sleep(0)
    work.set_exception(error)
    with pytest.raises(type(error)):
        await staying
    assert reports == [error] * report_count


async def test_waiter_gets_the_result_or_the_cancellation():
    loop = asyncio.get_running_loop()
    finished = loop.create_future()
    cancelled = loop.create_future()
    waiters = [shielded(finished), shielded(cancelled)]
    finished.set_result(7)
    cancelled.cancel()
    await asyncio.wait(waiters)
    assert waiters[0].result() == 7
    assert waiters[1].cancelled()
