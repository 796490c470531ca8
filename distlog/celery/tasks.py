"""Reads Celery's own fields in messages, so that the cluster can keep delays and revocations."""

from __future__ import annotations

import math
import sys
import time
from collections.abc import Mapping
from datetime import UTC, datetime
from typing import Any

from celery import current_app
from kombu.serialization import loads
from kombu.utils import json
from kombu.utils.functional import maybe_list

from distlog.celery.envelope import Envelope
from distlog.celery.protocol import CONTROL_SUFFIX, Publish, Revoke

# AMQP's delivery mode for messages that need not be stored.
TRANSIENT = 1
# The header of a message that has `Publish.stamped_ms`.  Celery copies it to retries.
STAMPED_MS = "distlog_stamped_ms"


def publish_request(envelope: Envelope) -> Publish:
    task = envelope.headers if "task" in envelope.headers else {}
    stamps = _stamps(task.get("stamps") or {})
    stamped_ms = None
    if stamps:
        stamped_ms = _stamped_ms(task)
        envelope.headers = {**task, STAMPED_MS: stamped_ms}
    return Publish(
        exchange=envelope.exchange,
        routing_key=envelope.routing_key,
        value=envelope.encode(),
        task_id=str(task["id"]) if "id" in task else None,
        due_ms=_due_ms(task.get("eta")),
        stamps=stamps,
        is_transient=not task and envelope.properties.get("delivery_mode") == TRANSIENT,
        stamped_ms=stamped_ms,
    )


def _stamped_ms(task: Mapping[str, Any]) -> int:
    """Return the time that a retry or a further step inherits, or else the present time."""
    inherited = task.get(STAMPED_MS)
    if inherited is None and (running := current_app.current_worker_task) is not None:
        inherited = running.request.get(STAMPED_MS)
    return inherited if isinstance(inherited, int) else math.ceil(time.time() * 1000)


def _due_ms(eta: Any) -> int | None:
    """Return when a task is due; None without a valid time, which the worker then reports."""
    try:
        moment = datetime.fromisoformat(eta)
    except (TypeError, ValueError):
        return None
    if moment.tzinfo is None:
        # As Celery's worker reads it.
        moment = moment.replace(tzinfo=UTC)
    return math.ceil(moment.timestamp() * 1000) if moment > datetime.now(UTC) else None


def _stamps(stamps: Mapping[str, Any]) -> list[bytes]:
    """Return a text for each value of each stamp."""
    return [
        json.dumps([name, value]).encode()
        for name, values in stamps.items()
        for value in maybe_list(values) or ()
    ]


def revocation_in(envelope: Envelope) -> Revoke | None:
    """Return the tasks that an outgoing message revokes on all workers, if it is such a command."""
    is_reply = "ticket" in envelope.headers
    if is_reply or not envelope.exchange.endswith(CONTROL_SUFFIX):
        return None
    # This process has just serialized the command, so its serializer is trusted.
    content_type = envelope.content_type
    body = envelope.raw_body()
    command = loads(body, content_type, envelope.content_encoding, accept=[content_type])
    if not isinstance(command, dict) or command.get("destination") or command.get("pattern"):
        return None
    match command:
        case {"method": "revoke" | "terminate", "arguments": {"task_id": task_ids}}:
            return Revoke([str(each) for each in maybe_list(task_ids) or ()], [])
        case {"method": "revoke_by_stamped_headers", "arguments": {"headers": stamps}}:
            if not isinstance(stamps, Mapping):
                # The command line gives NAME=VALUE.
                stamps = dict(each.split("=")[:2] for each in stamps)
            return Revoke([], _stamps(stamps))
    return None


def mark_revoked(envelope: Envelope) -> None:
    """Tell this process's worker that a task is revoked.

    The worker then discards the task itself, and also stores that state and fails its chord.
    """
    state = sys.modules.get("celery.worker.state")
    if state is not None:
        state.revoked.add(str(envelope.headers.get("id")))
