"""Logins over Kafka's protocol: SaslHandshake names a mechanism, SaslAuthenticate carries its messages.

    SaslHandshake -> caller.login -> SaslAuthenticate, once or twice -> caller.user
                                                 `-> refused: the answer comes late, and the connection closes

Without a login, the certificate of a client names its subject, or it is anonymous.  During a login, which has a time limit, the node
accepts no other requests.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Sequence
from dataclasses import dataclass

from distlog.errors import DistlogError, NotAuthenticated
from distlog.security.logins import ACCEPTED, REFUSED, TOO_OPEN, UNANSWERED, Logins
from distlog.security.passwords import Mechanism
from distlog.security.scram import BadMessage, ServerExchange
from distlog.security.users import StoredUser
from distlog.server.common.gate import Gate
from distlog.server.kafka.caller import Caller
from distlog.server.kafka.connection import Request
from distlog.server.kafka.encoding import INT16, INT32, INT64
from distlog.server.kafka.error_codes import Code
from distlog.server.kafka.limits import KafkaLimits
from distlog.server.kafka.reading import SaslAuthenticate, SaslHandshake

PLAIN = "PLAIN"
SCRAM = {mechanism.sasl_name: mechanism for mechanism in Mechanism}
# A client does not have to log in again while it is connected.
NO_END = INT64.pack(0)
# Between a refusal and the end of the connection.
READING_TIME_S = 0.5


@dataclass(slots=True)
class Login:
    """A login that is under way."""

    mechanism: str
    # The node closes the connection then.
    expires_at_s: float
    # The node accepts no more requests.
    is_refused: bool = False
    # For SCRAM: the name in the first message, the user with that name, and the exchange that checks the last message.
    name: str = ""
    user: StoredUser | None = None
    exchange: ServerExchange | None = None


class LoginService:
    """Answers SaslHandshake and SaslAuthenticate."""

    def __init__(
        self,
        gate: Gate,
        limits: KafkaLimits,
        refused: Callable[[Caller | None, str, str], None],
    ) -> None:
        """refused(caller, why, problem): logs and counts a closed connection."""
        self._gate = gate
        self._limits = limits
        self._refused = refused

    async def handshake(self, request: Request) -> Sequence[bytes]:
        """Begin a login with the mechanism of the request, or answer with the supported ones."""
        body: SaslHandshake = request.body
        caller, logins = request.caller, self._gate.logins
        known: list[str] = []
        if logins is not None:
            is_safe = caller.is_encrypted or logins.takes_open_passwords
            known = [PLAIN, *SCRAM] if is_safe else list(SCRAM)
        code = Code.NONE
        if request.version == 0:
            # The next messages would have no header.
            code = Code.UNSUPPORTED_SASL_MECHANISM
            self._refused(caller, "login", "the client is older than SaslAuthenticate (Kafka 1.0)")
        elif caller.user is not None or caller.login is not None:
            code = Code.ILLEGAL_SASL_STATE
        elif body.mechanism not in known:
            code = Code.UNSUPPORTED_SASL_MECHANISM
            problem = TOO_OPEN if body.mechanism == PLAIN else f"the mechanisms are {known}"
            self._refused(caller, "login", problem)
        else:
            expires_at_s = request.began_at_s + self._limits.login_timeout_s
            caller.login = Login(body.mechanism, expires_at_s)
        if code:
            _end(caller)
        head = INT32.pack(request.correlation_id), INT16.pack(request.note(code))
        encoding = request.encoding
        return (b"".join((*head, encoding.count(len(known)), *map(encoding.text, known))),)

    async def authenticate(self, request: Request) -> Sequence[bytes]:
        """Answer one message of the login."""
        body: SaslAuthenticate = request.body
        login, logins = request.caller.login, self._gate.logins
        if login is None or logins is None:
            return _refusal(request, Code.ILLEGAL_SASL_STATE, "a SaslHandshake comes first")
        try:
            if login.mechanism == PLAIN:
                answer = await self._check_plain(request.caller, login, logins, body.message)
            else:
                answer = await self._go_on(request.caller, login, logins, body.message)
        except (BadMessage, NotAuthenticated) as error:
            logins.counts[REFUSED] += 1
            request_id = self._gate.login_refused(
                login.name, request.caller.address, request.api.method
            )
            # Only the client with the wrong password waits.
            await asyncio.sleep(logins.refusal_delay_s)
            problem = f"{error} (request {request_id} in the audit log)"
            return _refusal(request, Code.SASL_AUTHENTICATION_FAILED, problem)
        except DistlogError as error:
            # After a refused login, clients give up.  After a closed connection, they try another node.
            logins.counts[UNANSWERED] += 1
            self._refused(request.caller, "login", str(error))
            _end(request.caller)
            request.closes_connection = True
            return ()
        return _answer(request, Code.NONE, None, answer)

    async def _check_plain(
        self, caller: Caller, login: Login, logins: Logins, message: bytes
    ) -> bytes:
        try:
            authorized, login.name, password = message.decode().split("\0")
        except ValueError:
            raise BadMessage("PLAIN is a name and a password") from None
        if authorized not in ("", login.name):
            raise BadMessage("nobody acts for somebody else")
        _let_in(caller, logins, await logins.check(login.name, password))
        return b""

    async def _go_on(self, caller: Caller, login: Login, logins: Logins, message: bytes) -> bytes:
        if login.exchange is None:
            login.name, login.user, login.exchange = await logins.begin_scram(
                SCRAM[login.mechanism], message
            )
            return login.exchange.challenge
        answer = login.exchange.finish(message)
        assert login.user is not None, "nobody has the keys of a user who does not exist"
        _let_in(caller, logins, login.user)
        return answer


def _let_in(caller: Caller, logins: Logins, user: StoredUser) -> None:
    logins.counts[ACCEPTED] += 1
    caller.logged_in(user)


def _refusal(request: Request, code: Code, problem: str) -> Sequence[bytes]:
    _end(request.caller)
    return _answer(request, code, problem, b"")


def _end(caller: Caller) -> None:
    """Accept no more requests, and close the connection a little later: kafka-python drops an answer that arrives with the end."""
    expires_at_s = asyncio.get_running_loop().time() + READING_TIME_S
    caller.login = Login("", expires_at_s, is_refused=True)


def _answer(request: Request, code: Code, problem: str | None, message: bytes) -> Sequence[bytes]:
    encoding = request.encoding
    parts = [INT32.pack(request.correlation_id), encoding.end, INT16.pack(request.note(code))]
    parts += encoding.text_or_null(problem), encoding.size(len(message)), message
    parts += NO_END if request.version >= 1 else b"", encoding.end
    return (b"".join(parts),)
