"""The streams of one worker, and how they share the worker's demand for jobs.

A worker has a stream to shard 0, and one to each further shard that has partitions of its topics.
It cannot know which shards have jobs, so it asks all of them, and returns the jobs that it cannot
begin.  The fastest shard would then always win.  So the shards whose jobs went back have the next
*turn*, during which the worker asks no other shard.
"""

from __future__ import annotations

import asyncio
from collections import deque
from dataclasses import dataclass, field
from typing import Any, NamedTuple

from distlog.client.consuming.job import Confirmation, Job
from distlog.client.transport.routing import RemoteNode, Routing

# A turn ends after this time without a job, because other workers may have taken the returned jobs.
TURN_S = 0.15


class Sent(NamedTuple):
    """A request that waits for its confirmation."""

    outcomes: list[tuple[Job, Confirmation]]
    announced: list[Job]


@dataclass(slots=True, eq=False)
class QueueStream:
    """A worker's stream to the leader of one shard.  It outlives the gRPC calls that carry it."""

    shard: int
    routing: Routing
    # The shard's jobs whose locks the leader should renew, by id.
    held: dict[tuple[int, int], Job] = field(default_factory=dict)
    # Outcomes that wait for the next request.
    outcomes: deque[tuple[Job, Confirmation]] = field(default_factory=deque)
    # Jobs whose start the next request reports.
    started: deque[Job] = field(default_factory=deque)
    # Jobs of lost workers that wait for a free caller before they are announced.
    unannounced: deque[Job] = field(default_factory=deque)
    sent: deque[Sent] = field(default_factory=deque)
    # The number of jobs that have arrived on the current call.
    received_count: int = 0
    # The number of jobs that the leader may send on the current call in total.
    asked_count: int = 0
    # `has_lost_job` and `has_trial_job` of the last request.
    company: tuple[bool, bool] = (False, False)
    # When the last renewal was sent, on the session's clock.
    renewed_s: float = 0.0
    # When the leader's current silence began, on that clock.
    heard_s: float = 0.0
    # Wakes the sender.
    work: asyncio.Event = field(default_factory=asyncio.Event)
    # Set while the node of the current call may be frozen.
    doubt: asyncio.Event = field(default_factory=asyncio.Event)
    # Whether a leader has confirmed a request: ever, and on the current call.
    has_joined: bool = False
    is_connected: bool = False
    has_sent_leave: bool = False
    # The latest gRPC call, and its node; None before the first call.
    latest_call: tuple[RemoteNode, Any] | None = None
    # Limits the time for leaving; None unless the stream runs.
    timeout: asyncio.Timeout | None = None

    def unconfirmed(self) -> list[Confirmation]:
        sent = [each for request in self.sent for each in request.outcomes]
        return [confirmation for _, confirmation in (*sent, *self.outcomes.copy())]

    def release(self, job: Job) -> None:
        if self.held.get(job.id) is job:
            del self.held[job.id]

    def clear(self) -> None:
        self.sent.clear()
        self.outcomes.clear()
        self.unannounced.clear()
        self.started.clear()
        self.held.clear()


class Turns:
    """Decides which shards a worker asks for jobs."""

    def __init__(self) -> None:
        # The shards that have the turn.  While there are none, the worker asks all shards.
        self._shards: set[int] = set()
        # When the worker began to ask these shards for the next job.
        self._asked_s: float | None = None

    def returned(self, shard: int) -> None:
        self._shards.add(shard)
        self._asked_s = None

    def kept(self, shard: int) -> None:
        self._shards.discard(shard)
        self._asked_s = None

    def may_ask(self, shard: int, now_s: float) -> bool:
        """Tell whether a worker that wants jobs may ask a shard."""
        if self._asked_s is None:
            self._asked_s = now_s
        elif now_s - self._asked_s >= TURN_S:
            self._shards.clear()
        return not self._shards or shard in self._shards
