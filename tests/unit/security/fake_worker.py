"""A fake of the worker that hashes passwords."""

import asyncio
from collections.abc import Callable
from typing import Any


class Worker:
    """Runs each job immediately, and counts the jobs."""

    def __init__(self) -> None:
        self.count = 0

    def submit(self, function: Callable[..., Any], *arguments: Any) -> asyncio.Future[Any]:
        self.count += 1
        future: asyncio.Future[Any] = asyncio.get_running_loop().create_future()
        future.set_result(function(*arguments))
        return future
