"""SASL logins: SaslHandshake names a mechanism, and SaslAuthenticate carries its messages.

    SaslHandshake -> caller.login -> SaslAuthenticate, once or twice -> caller.user
                                       `-> refused: a delayed response, then the connection closes

Without a login, a client's certificate names its subject.  Without either, the client is anonymous.
During a login, which has a time limit, the node accepts no other requests.

A login by token (OAUTHBEARER, RFC 7628) ends when the token expires.  The response tells the
lifetime, and the client logs in again on the same connection, as the same subject (KIP-368).

After version 0 of SaslHandshake, both sides send *bare* messages, without a header.  The connection
adds a header to each bare message, so that it takes the same path as a SaslAuthenticate request.
"""

import asyncio
import re

from distlog.errors import DistlogError, NotAuthenticated
from distlog.security.logins import ACCEPTED, REFUSED, TOO_OPEN, UNANSWERED, Logins
from distlog.security.operations import Operation
from distlog.security.passwords import Mechanism
from distlog.security.scram import BadMessage
from distlog.security.subject import TOKEN_SUBJECT
from distlog.security.users import StoredUser, TokenUser
from distlog.server.kafka.handling.caller import Caller, Login
from distlog.server.kafka.handling.context import KafkaContext
from distlog.server.kafka.handling.request import HEADER, Api, Parts, Request
from distlog.server.kafka.handling.throttling import expect_renewal
from distlog.server.kafka.messages.sasl_authenticate import (
    SASL_AUTHENTICATE,
    SaslAuthenticateRequest,
    SaslAuthenticateResponse,
)
from distlog.server.kafka.messages.sasl_handshake import (
    SASL_HANDSHAKE,
    SaslHandshakeRequest,
    SaslHandshakeResponse,
)
from distlog.server.kafka.steps.brokers import cluster_id_of
from distlog.server.kafka.wire.codec import INT32
from distlog.server.kafka.wire.error_codes import Code

PLAIN = "PLAIN"
OAUTHBEARER = "OAUTHBEARER"
# The two groups capture the subject to act for, and the pairs of keys and values.
BEARER_MESSAGE = re.compile("[ny],(?:a=([^,]+))?,\x01(.*)\x01\x01", re.DOTALL)
NO_ISSUER = "the node accepts no tokens: start it with --oidc-issuer"
SCRAM = {mechanism.sasl_name: mechanism for mechanism in Mechanism}
# The time that a client has to read a refusal before the connection closes.
READING_TIME_S = 0.5


async def handshake(
    context: KafkaContext, request: Request, body: SaslHandshakeRequest
) -> SaslHandshakeResponse | Parts:
    """Begin a login with the mechanism of the request, or list the supported mechanisms."""
    caller = request.caller
    logins = context.gate.logins
    known: list[str] = []
    if logins is not None:
        is_safe = caller.is_encrypted or logins.allows_plaintext_passwords
        known = [PLAIN, *SCRAM] if is_safe else list(SCRAM)
        if is_safe and logins.tokens:
            known.append(OAUTHBEARER)
    is_renewal = isinstance(caller.user, TokenUser) and body.mechanism == OAUTHBEARER
    code = Code.NONE
    if (caller.user is not None and not is_renewal) or caller.login is not None:
        code = Code.ILLEGAL_SASL_STATE
    elif body.mechanism not in known:
        code = Code.UNSUPPORTED_SASL_MECHANISM
        problems = {PLAIN: TOO_OPEN, OAUTHBEARER: TOO_OPEN if context.gate.tokens else NO_ISSUER}
        problem = problems.get(body.mechanism, f"the mechanisms are {known}")
        context.refused(caller, "login", problem)
    elif logins is not None and (problem := _why_users_are_unknown(context)):
        # KafkaJS tries again if the connection closes now, but not if it closes later in the login.
        logins.counts[UNANSWERED] += 1
        context.refused(caller, "login", problem)
        return _hang_up(request)
    else:
        expires_at_s = request.began_at_s + context.limits.login_timeout_s
        caller.login = Login(body.mechanism, expires_at_s, is_bare=request.version == 0)
    if code:
        _end(caller)
    return SaslHandshakeResponse(error_code=request.note(code), mechanisms=known)


def _why_users_are_unknown(context: KafkaContext) -> str:
    """Return why this node cannot judge a login now, or "" if it can."""
    if not cluster_id_of(context):
        return "this node has not loaded the cluster's users yet"
    return context.gate.authorizer.staleness


async def authenticate(
    context: KafkaContext, request: Request, body: SaslAuthenticateRequest
) -> SaslAuthenticateResponse | Parts:
    """Handle one message of the login."""
    login = request.caller.login
    logins = context.gate.logins
    if login is None or logins is None:
        return _refusal(request, Code.ILLEGAL_SASL_STATE, "a SaslHandshake comes first")
    if login.mechanism == OAUTHBEARER:
        return await _authenticate_bearer(context, request, login, logins, body.auth_bytes)
    try:
        context.gate.authorizer.check_fresh()
        if login.mechanism == PLAIN:
            reply = await _check_plain(request.caller, login, logins, body.auth_bytes)
        else:
            reply = await _continue_scram(request.caller, login, logins, body.auth_bytes)
    except (BadMessage, NotAuthenticated) as error:
        logins.counts[REFUSED] += 1
        request_id = context.gate.login_refused(
            login.name, request.caller.address, request.api.method
        )
        return await _fail(
            request, login, logins, f"{error} (request {request_id} in the audit log)"
        )
    except DistlogError as error:
        # After a refused login, clients give up.  After a closed connection, they try another node.
        logins.counts[UNANSWERED] += 1
        context.refused(request.caller, "login", str(error))
        return _hang_up(request)
    return (reply,) if login.is_bare else SaslAuthenticateResponse(auth_bytes=reply)


async def _authenticate_bearer(
    context: KafkaContext, request: Request, login: Login, logins: Logins, message: bytes
) -> SaslAuthenticateResponse | Parts:
    gate = context.gate
    caller = request.caller
    method = request.api.method
    authorized, token = parse_bearer(message)
    try:
        gate.authorizer.check_fresh()
        user = await gate.check_token(token, caller.address, method)
    except NotAuthenticated as error:
        return await _fail(request, login, logins, str(error))
    except DistlogError as error:
        context.refused(caller, "login", str(error))
        return _hang_up(request)
    is_own = authorized in ("", user.name, user.name.removeprefix(TOKEN_SUBJECT))
    if not is_own or (caller.user is not None and caller.user.name != user.name):
        problem = "the token is for another principal than the connection"
        gate.login_refused(user.name, caller.address, method, problem=problem)
        return await _fail(request, login, logins, problem)
    caller.logged_in(user)
    # For clients, 0 means that the login never ends.
    lifetime_ms = max(1, logins.left_ms(user))
    expect_renewal(caller, lifetime_ms / 1000)
    response = SaslAuthenticateResponse(auth_bytes=b"", session_lifetime_ms=lifetime_ms)
    return (b"",) if login.is_bare else response


def parse_bearer(message: bytes) -> tuple[str, str]:
    """Return the subject to act for, and the token.

    For a malformed message, the token is "", which is refused later.  Extensions are ignored.
    """
    found = BEARER_MESSAGE.fullmatch(message.decode(errors="replace"))
    if found is None:
        return "", ""
    subject = (found[1] or "").replace("=2C", ",").replace("=3D", "=")
    prefix = "auth=bearer "
    for pair in found[2].split("\x01"):
        if pair[: len(prefix)].lower() == prefix:
            return subject, pair[len(prefix) :].strip()
    return "", ""


def with_header(message: memoryview) -> memoryview:
    """Return a bare message of a login as a SaslAuthenticate request."""
    header = HEADER.pack(SASL_AUTHENTICATE.key, 0, 0, -1)
    return memoryview(header + INT32.pack(len(message)) + message)


async def _check_plain(caller: Caller, login: Login, logins: Logins, message: bytes) -> bytes:
    try:
        authorized, login.name, password = message.decode().split("\0")
    except ValueError:
        raise BadMessage("PLAIN is a name and a password") from None
    if authorized not in ("", login.name):
        raise BadMessage("nobody acts for somebody else")
    _accept(caller, logins, await logins.check(login.name, password))
    return b""


async def _continue_scram(caller: Caller, login: Login, logins: Logins, message: bytes) -> bytes:
    if login.exchange is None:
        login.name, login.user, login.exchange = await logins.begin_scram(
            SCRAM[login.mechanism], message
        )
        return login.exchange.challenge
    reply = login.exchange.finish(message)
    assert login.user is not None, "a login succeeds only for a user who exists"
    _accept(caller, logins, login.user)
    return reply


def _accept(caller: Caller, logins: Logins, user: StoredUser) -> None:
    logins.counts[ACCEPTED] += 1
    caller.logged_in(user)


async def _fail(
    request: Request, login: Login, logins: Logins, problem: str
) -> SaslAuthenticateResponse | Parts:
    # The delay slows down only the client that sent the wrong secret.
    await asyncio.sleep(logins.refusal_delay_s)
    if login.is_bare:
        # A bare message has no field for an error.
        return _hang_up(request)
    return _refusal(request, Code.SASL_AUTHENTICATION_FAILED, problem)


def _refusal(request: Request, code: Code, problem: str) -> SaslAuthenticateResponse:
    _end(request.caller)
    return SaslAuthenticateResponse(
        error_code=request.note(code), error_message=problem, auth_bytes=b""
    )


def _hang_up(request: Request) -> Parts:
    _end(request.caller)
    request.closes_connection = True
    return ()


def _end(caller: Caller) -> None:
    """Accept no more requests, and close the connection a little later.

    kafka-python drops a response that arrives together with the end of the connection.
    """
    expires_at_s = asyncio.get_running_loop().time() + READING_TIME_S
    caller.login = Login("", expires_at_s, is_refused=True)


APIS = (
    Api(SASL_HANDSHAKE, 0, 1, Operation.DISCOVER, handshake, is_for_login=True),
    Api(SASL_AUTHENTICATE, 0, 2, Operation.DISCOVER, authenticate, is_for_login=True),
)
