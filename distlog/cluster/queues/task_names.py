"""Finds the name and the id of a Celery task in its record, for listing and changing jobs.

celery/envelope.py writes these records.  A node does not import it, because it needs Celery.
"""

from typing import NamedTuple

import msgspec

NAME_LENGTH_MAX = 300


class Task(NamedTuple):
    name: str
    id: str


class _Headers(msgspec.Struct):
    task: str
    id: str


class _Envelope(msgspec.Struct):
    """The fields by which a task differs from other JSON."""

    headers: _Headers
    is_base64: bool
    routing_key: str


def task_in(value: bytes) -> Task | None:
    """Return the task in the value of a record; None if the value is anything else."""
    try:
        headers = msgspec.json.decode(value, type=_Envelope).headers
    except msgspec.DecodeError, UnicodeDecodeError, RecursionError:
        return None
    return Task(headers.task[:NAME_LENGTH_MAX], headers.id[:NAME_LENGTH_MAX])
