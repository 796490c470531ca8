"""Identifies a gRPC caller: by the token or password in the metadata, or by the certificate."""

import asyncio

from distlog.api.login import told_login, told_token
from distlog.errors import NotAuthenticated
from distlog.security.logins import ACCEPTED, REFUSED, TOO_OPEN
from distlog.security.operations import Operation
from distlog.security.subject import is_encrypted
from distlog.security.users import StoredUser, TokenUser, User
from distlog.server.common.gate import Access, Gate, entry_field
from distlog.server.grpc.handling.context import Context, Origin


async def admit(
    gate: Gate,
    method: str,
    operation: Operation,
    context: Context,
    origin: Origin,
    *,
    needs_subject: bool,
) -> Access | None:
    """Identify the caller, and return the `Access` that checks the call, if it needs a check.

    Raises the errors of `Logins.check`.  NotAuthenticated for a wrong password comes after a delay,
    which holds up only this caller.
    """
    if not operation.needs_permission:
        return None
    user = await user_of(gate, method, context, origin)
    return gate.enter(
        method,
        operation,
        context,
        needs_subject=needs_subject,
        user=user,
        entry_node=origin.entry_node,
    )


async def user_of(gate: Gate, method: str, context: Context, origin: Origin) -> User | None:
    """Return the user who has logged in, or None without a login.  Raises the errors of `admit`."""
    user = origin.user
    metadata = (context.invocation_metadata() or ()) if gate.has_users else ()
    if gate.tokens is not None and (token := told_token(metadata)) is not None:
        user = await log_in_by_token(gate, token, method, context)
    elif (login := told_login(metadata)) is not None:
        user = await log_in(gate, login, method, context)
    return user


async def log_in_by_token(gate: Gate, token: str, method: str, context: Context) -> TokenUser:
    """Return the holder of a token.  Raises the errors of `Gate.check_token`."""
    _check_ready(gate, context)
    entry = entry_field(context.origin().entry_node)
    return await gate.check_token(token, context.peer(), method, **entry)


def _check_ready(gate: Gate, context: Context) -> None:
    assert gate.logins is not None, "without users there are no logins"
    if not (gate.logins.allows_plaintext_passwords or is_encrypted(context.auth_context())):
        raise NotAuthenticated(TOO_OPEN)
    gate.authorizer.check_fresh()


async def log_in(gate: Gate, login: tuple[str, str], method: str, context: Context) -> StoredUser:
    """Return the user with this name and password.  Raises the errors of `admit`."""
    logins = gate.logins
    assert logins is not None, "without users there are no logins"
    _check_ready(gate, context)
    name, password = login
    # Every call carries the password, and checking it is slow.
    if user := logins.remembered(name, password):
        return user
    try:
        user = await logins.check(name, password)
    except NotAuthenticated as error:
        logins.counts[REFUSED] += 1
        entry = entry_field(context.origin().entry_node)
        request_id = gate.login_refused(name, context.peer(), method, **entry)
        await asyncio.sleep(logins.refusal_delay_s)
        problem = f"{error.problem} (request {request_id} in the audit log)"
        raise NotAuthenticated(problem) from None
    logins.counts[ACCEPTED] += 1
    return user
