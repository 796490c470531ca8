"""Ends a sender's request at the timeouts that its app has set."""

import asyncio
import contextlib
from collections.abc import AsyncIterator

from distlog.client import Client
from distlog.client.admin import routing_of
from distlog.errors import DistlogError, OutcomeUnknown, Unreachable


@contextlib.asynccontextmanager
async def app_timeouts(
    client: Client, *, connect_timeout_s: float | None, timeout_s: float | None
) -> AsyncIterator[None]:
    """Cancel the block after `timeout_s`, or after `connect_timeout_s` if no node answers then.

    Raises OutcomeUnknown.
    """
    cause = f"the cluster did not answer within the app's timeout of {timeout_s} s"

    async def watch(limit: asyncio.Timeout, pause_s: float) -> None:
        nonlocal cause
        while True:
            await asyncio.sleep(pause_s)
            try:
                await routing_of(client).ask_all()
            except Unreachable as error:
                if not limit.expired():
                    cause = f"no connection within the app's timeout of {pause_s} s: {error}"
                    limit.reschedule(asyncio.get_running_loop().time())
                return
            except DistlogError:
                # The request itself meets this error too.
                return

    watching = None
    try:
        async with asyncio.timeout(timeout_s) as limit:
            if connect_timeout_s is not None:
                watching = asyncio.create_task(watch(limit, connect_timeout_s))
            yield
    except TimeoutError:
        raise OutcomeUnknown(cause) from None
    finally:
        if watching is not None:
            watching.cancel()
