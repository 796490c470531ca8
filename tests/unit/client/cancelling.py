"""Cancels the tasks of a client, as some frameworks do."""

import asyncio


def cancel_tasks_of(package: str) -> None:
    """Cancel all other tasks whose code belongs to a package."""
    for task in asyncio.all_tasks() - {asyncio.current_task()}:
        code = getattr(task.get_coro(), "cr_code", None)
        if code is not None and f"/{package}/" in code.co_filename:
            task.cancel()
