"""Concurrent callers share one call, and its outcome."""

import asyncio

from distlog.client.transport.shared_calls import SharedCalls
from distlog.errors import Unreachable


class Question:
    """A call that ends when the test answers it."""

    def __init__(self):
        self.asked = asyncio.Queue()

    async def __call__(self):
        answer = asyncio.get_running_loop().create_future()
        self.asked.put_nowait(answer)
        await answer


def three_callers(shared, question):
    return [asyncio.create_task(shared.run("key", question)) for _ in range(3)]


async def test_error_reaches_only_the_waiting_callers():
    shared = SharedCalls()
    question = Question()
    callers = three_callers(shared, question)
    error = Unreachable("a:1", "it is down")
    (await question.asked.get()).set_exception(error)
    raised = await asyncio.gather(*callers, return_exceptions=True)
    assert [repr(each) for each in raised] == [repr(error)] * 3
    assert len(set(map(id, raised))) == 3
    later = three_callers(shared, question)
    (await question.asked.get()).set_result(None)
    await asyncio.gather(*later)
    assert question.asked.empty()


async def test_cancelled_caller_harms_no_other():
    question = Question()
    asking, waiting, remaining = three_callers(SharedCalls(), question)
    await question.asked.get()
    waiting.cancel()
    asking.cancel()
    (await question.asked.get()).set_result(None)
    await remaining
    assert question.asked.empty()
