"""Finds the name and the id of a Celery task in its record, for the list of jobs.

celery/envelope.py writes these records.  A node does not import it, because it needs Celery.
"""

from __future__ import annotations

from typing import NamedTuple

import msgspec

from distlog.cluster.queues.record_cache import RecordCache
from distlog.cluster.reads.remote_reads import Downloading
from distlog.errors import DistlogError
from distlog.state.topics import Partition

NAME_LENGTH_MAX = 300


class Task(NamedTuple):
    name: str
    id: str


UNKNOWN_TASK = Task("", "")


class _Headers(msgspec.Struct):
    task: str
    id: str


class _Envelope(msgspec.Struct):
    """The fields by which a task differs from other JSON."""

    headers: _Headers
    is_base64: bool
    routing_key: str


async def read_task(records: RecordCache, partition: Partition, offset: int) -> Task | None:
    """Return the task at an offset; None for another record, and UNKNOWN_TASK without a record."""
    if partition.is_remote(offset):
        # A name is not worth a download from the object store.
        return UNKNOWN_TASK
    try:
        chunk = await records.read(partition, offset, 1, committed=False)
    except (Downloading, DistlogError):
        return UNKNOWN_TASK
    record = next(chunk.between(offset, offset + 1), None)
    return UNKNOWN_TASK if record is None else task_in(record.value or b"")


def task_in(value: bytes) -> Task | None:
    """Return the task in the value of a record; None if the value is anything else."""
    try:
        headers = msgspec.json.decode(value, type=_Envelope).headers
    except (msgspec.DecodeError, UnicodeDecodeError, RecursionError):
        return None
    return Task(headers.task[:NAME_LENGTH_MAX], headers.id[:NAME_LENGTH_MAX])
