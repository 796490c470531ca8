"""Identifies the caller of a gRPC call: by the password in its metadata, or else by its certificate."""

from __future__ import annotations

import asyncio
from typing import Any

from distlog.api.login import told_login
from distlog.errors import NotAuthenticated
from distlog.security.logins import ACCEPTED, REFUSED, TOO_OPEN
from distlog.security.operations import Operation
from distlog.security.subject import is_encrypted
from distlog.security.users import StoredUser
from distlog.server.common.gate import Access, Gate


async def admit(
    gate: Gate, method: str, operation: Operation, context: Any, *, is_stream: bool
) -> Access | None:
    """Identify the caller, and return the `Access` that checks the call; None: it needs no check.

    Raises NotAuthenticated for a wrong password, after a delay that only this caller waits for, and as `Logins.check` does.
    """
    if not operation.needs_permission:
        return None
    login = told_login(context.invocation_metadata() or ()) if gate.has_users else None
    user = None if login is None else await log_in(gate, login, method, context)
    return gate.enter(method, operation, context, is_stream=is_stream, user=user)


async def log_in(gate: Gate, login: tuple[str, str], method: str, context: Any) -> StoredUser:
    """Return the user with this name and password.  Raises as `admit` does."""
    logins = gate.logins
    assert logins is not None, "without users there are no logins"
    if not (logins.takes_open_passwords or is_encrypted(context.auth_context())):
        raise NotAuthenticated(TOO_OPEN)
    gate.authorizer.check_fresh()
    name, password = login
    # Every call carries the password, and checking it is slow.
    if user := logins.remembered(name, password):
        return user
    try:
        user = await logins.check(name, password)
    except NotAuthenticated as error:
        logins.counts[REFUSED] += 1
        request_id = gate.login_refused(name, context.peer(), method)
        await asyncio.sleep(logins.refusal_delay_s)
        problem = f"{error.problem} (request {request_id} in the audit log)"
        raise NotAuthenticated(problem) from None
    logins.counts[ACCEPTED] += 1
    return user
