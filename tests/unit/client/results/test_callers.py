"""The cache of callers follows the calls of a pool's thread."""

import threading
from concurrent.futures import ThreadPoolExecutor

from distlog.client.results.callers import CallerCache


def test_each_call_of_a_pool_is_another_caller():
    def caller():
        before = cache.caller
        return before, cache.find(), cache.caller

    cache = CallerCache()
    # The initializer runs outside any call, so its caller is the thread.
    with ThreadPoolExecutor(1, initializer=caller) as pool:
        calls = [pool.submit(caller) for _ in range(3)]
    assert [call.result() for call in calls] == [(None, call, call) for call in calls]
    assert caller() == (None, threading.current_thread(), threading.current_thread())
