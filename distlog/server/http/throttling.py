"""Charges the requests of the HTTP API at the node that they reach.

The node that does the work refuses a caller that has used up a quota: `admit_reader` for reads, and
the leader for writes.  Tails and exports wait before each of their parts.

A refused caller has no place in the line, so a stream of the same subject could starve it.  With
`Prefer: wait=SECONDS` (RFC 7240), a request waits for its turn if that comes in time.
"""

import math
import re
from dataclasses import replace

from starlette.responses import Response
from starlette.types import Message, Receive, Scope, Send

from distlog.api.client_id import CLIENT_ID
from distlog.server.common.gate import Access
from distlog.server.common.quotas import HTTP_REQUEST_S
from distlog.server.http.gateway import Gateway
from distlog.server.http.routing import Call, Download
from distlog.state.quotas import NAME_LENGTH_MAX, READ, TIME

# The cost of each byte of a tail's events.
# Pages, searches and exports are charged the time that they took.
EVENT_BYTE_S = 30e-9
# A forwarded write must end within the gateway's REPLY_TIMEOUT_S, with this wait.
QUOTA_WAIT_MAX_S = 10
PREFERRED_WAIT = re.compile(r'(?:^|,) ?wait ?= ?"?([0-9]{1,9})', re.IGNORECASE)


async def begin_call(gateway: Gateway, call: Call) -> None:
    """Give the caller its client id and its preferred wait, and charge the request."""
    if wait := PREFERRED_WAIT.search(call.request.headers.get("prefer", "")):
        call.caller = replace(call.caller, quota_wait_s=min(int(wait[1]), QUOTA_WAIT_MAX_S))
    if client_id := call.request.headers.get(CLIENT_ID, ""):
        # Starlette decodes headers as Latin-1.
        client_id = client_id.encode("latin-1").decode(errors="replace")
        call.caller = replace(call.caller, client_id=client_id[:NAME_LENGTH_MAX])
    if (meter := gateway.meter(call.caller)) is not None:
        await meter.wait(TIME, meter.brief_pause_s())
        meter.worked(HTTP_REQUEST_S)


def allow_quota_waits(call: Call) -> None:
    """Let the further steps of a change wait for quotas.  A refusal would leave it half done."""
    call.caller = replace(call.caller, quota_wait_s=QUOTA_WAIT_MAX_S)


async def wait_for_turn(gateway: Gateway, call: Call, access: Access, kind: int) -> None:
    """Wait for a quota of this node as long as the caller prefers.  Raises QuotaExceeded."""
    if (meter := gateway.meter(call.caller)) is not None:
        async with access.watched():
            await meter.wait_or_refuse(kind, call.caller.quota_wait_s or 0)


async def begin_reading(gateway: Gateway, call: Call, access: Access, is_stream: bool) -> None:
    """Mark the response to be charged as a read of records.  Raises QuotaExceeded.

    A stream first sends a part without records, and waits for its quota after that.  So a stream is
    refused only if the caller has limited its wait.
    """
    if not is_stream or call.caller.quota_wait_s is not None:
        await wait_for_turn(gateway, call, access, READ)
    call.reading_since_s = gateway.services.meters.now()


class ChargedResponse(Response):
    """Wraps a response with records, and charges its parts to the caller's quotas."""

    def __init__(self, gateway: Gateway, call: Call, response: Response) -> None:
        self._gateway = gateway
        self._call = call
        self._response = response
        if call.reading_since_s is not None and (meter := gateway.meter(call.caller)) is not None:
            meter.worked(gateway.services.meters.now() - call.reading_since_s)

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        now = self._gateway.services.meters.now
        began_s = now()
        free_size = self._call.unpaused_size

        async def charge_and_send(message: Message) -> None:
            nonlocal began_s, free_size
            meter = self._gateway.meter(self._call.caller)
            is_event = message.get("more_body")
            if meter is not None:
                size = len(message.get("body", b""))
                # An export is charged its real time: it never waits for new records, and its filter
                # may scan much for an empty part.
                is_export = isinstance(self._response, Download)
                cost_s = now() - began_s if is_export else HTTP_REQUEST_S + size * EVENT_BYTE_S
                meter.read(size, cost_s if is_event else 0.0)
                free_size -= size
            await send(message)
            if meter is not None and is_event and free_size <= 0:
                await meter.wait(READ, meter.pause_s(READ, math.inf))
            began_s = now()

        await self._response(scope, receive, charge_and_send)
