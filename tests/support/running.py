"""Run the coroutine of a test.

A plain `async def test_...` needs nothing from here: tests/conftest.py runs it on a real event
loop.  A test that needs a virtual loop, a cluster or a server names its runner with `run_by`.
"""

import asyncio
import functools
import inspect
from collections.abc import Awaitable, Callable, Coroutine
from typing import Any

TEST_TIMEOUT_S = 30.0

AsyncTest = Callable[..., Awaitable[None]]


def run(coroutine: Coroutine[Any, Any, None]) -> None:
    """Run a coroutine on a new event loop.  Raises TimeoutError after TEST_TIMEOUT_S."""

    async def bounded() -> None:
        async with asyncio.timeout(TEST_TIMEOUT_S):
            await coroutine

    asyncio.run(bounded())


def run_by(
    runner: Callable[..., object], /, *arguments: Any, **options: Any
) -> Callable[[AsyncTest], Callable[..., None]]:
    """Decorate an async test, so that pytest calls `runner(test, *arguments, **options)`.

    The runner provides the event loop and the test's positional parameters.  pytest provides the
    parameters after the `*`:

        @run_by(simulated, seed=3)
        async def test_leader_is_elected(cluster, *, tmp_path): ...
    """

    def decorate(test: AsyncTest) -> Callable[..., None]:
        @functools.wraps(test)
        def run_test(**fixtures: Any) -> None:
            runner(functools.partial(test, **fixtures), *arguments, **options)

        parameters = inspect.signature(test).parameters.values()
        from_pytest = [each for each in parameters if each.kind is each.KEYWORD_ONLY]
        run_test.__signature__ = inspect.Signature(from_pytest)  # type: ignore[attr-defined]
        return run_test

    return decorate
