"""Identifies the caller of a request, and keeps the console's sessions.

The node looks first for a token or a password in the request, then for a session's cookie, and
then for a certificate.

Sessions live in the memory of one node, so a restart ends them.
A session also ends when its user is removed or gets another password, or when its token expires.
"""

import base64
import hashlib
from collections.abc import Callable
from typing import Literal, NamedTuple

from msgspec import UNSET
from starlette.requests import Request

from distlog.api.login import told_token
from distlog.base.addresses import address_text
from distlog.base.runtime import Clock
from distlog.base.version import __version__
from distlog.errors import InvalidRequest, NotAuthenticated
from distlog.security.certificates import names_in
from distlog.security.subject import ANONYMOUS, auth_context_of, subject_of
from distlog.security.users import User
from distlog.security.whole_subject import whole_subject_in
from distlog.server.common.gate import Gate
from distlog.server.grpc.handling.login import log_in, log_in_by_token
from distlog.server.http.gateway import Caller
from distlog.server.http.limits import ConsoleLimits
from distlog.server.http.routing import Call, Route
from distlog.server.http.schemas import Login, Session

TOKEN_SIZE = 32


class _OpenSession(NamedTuple):
    user: User
    ends_at_s: float


class Sessions:
    """The logins at one node's console."""

    def __init__(
        self,
        node_id: str,
        gate: Gate,
        clock: Clock,
        limits: ConsoleLimits,
        *,
        admits_anonymous: bool,
    ) -> None:
        """Create an empty table of sessions.

        Args:
            admits_anonymous: Admit callers that have neither a certificate nor a password, as the
                gRPC port does.  The policy still applies to them.
        """
        self._node_id = node_id
        self._gate = gate
        self._clock = clock
        self._limits = limits
        self._admits_anonymous = admits_anonymous
        # The sessions, the oldest first.
        # The key is the hash of the session's token, so that the time of a lookup reveals nothing.
        self._open: dict[bytes, _OpenSession] = {}
        self.routes = [
            Route("GET", "/v1/session", self.get_session, is_public=True),
            Route("POST", "/v1/session", self.log_in, is_public=True),
            Route("DELETE", "/v1/session", self.log_out, 204, is_public=True),
        ]

    async def identify(self, request: Request, method: str, *, is_public: bool) -> Caller:
        """Return the caller.  Raises NotAuthenticated, and the errors of `Logins.check`."""
        tls = request.state.tls
        certificate = None if tls is None else tls.getpeercert(True)
        subject = subject_of(auth_context_of(names_in(certificate))) if certificate else ANONYMOUS
        address = address_text(*request.client) if request.client else "unknown"
        whole_subject = whole_subject_in(certificate)
        caller = Caller(subject, f"http:{address}", tls is not None, whole_subject=whole_subject)
        if self._gate.tokens and (bearer := told_token(request.headers.items())) is not None:
            holder = await log_in_by_token(self._gate, bearer, method, caller)
            return self._as_user(caller, holder)
        if self._gate.has_users and (header := request.headers.get("authorization")):
            user = await log_in(self._gate, parse_basic(header), method, caller)
            return self._as_user(caller, user)
        if token := request.cookies.get(self._cookie_name(request)):
            key = _key_of(token)
            if session := self._find(key):
                if not is_public:
                    self._gate.authorizer.check_fresh()
                return self._as_user(caller, session.user, lambda: self._find(key) is not None)
            if not is_public and not certificate:
                raise NotAuthenticated("the session has ended: log in again")
        if not (certificate or self._admits_anonymous or is_public):
            raise NotAuthenticated("this node needs a certificate, a password or a token")
        return caller

    def is_untrusted(self, caller: Caller) -> bool:
        """Tell whether a caller is anonymous, at a node that is not open to everybody."""
        return not (caller.subject or (self._admits_anonymous and self._gate.is_open))

    async def get_session(self, call: Call) -> Session:
        """Say who the caller is."""
        if call.caller.user is None and self._cookie_name(call.request) in call.request.cookies:
            self._set_cookie(call, "")
        return self._describe(call.caller, call.request)

    async def log_in(self, call: Call, body: Login) -> Session:
        """Log in with a password or a token, and get the cookie of a session.

        Scripts can use Basic or Bearer authentication instead.
        """
        user = await self._user_of(call, body)
        self._end(call.request)
        own = [key for key, each in self._open.items() if each.user.name == user.name]
        if len(own) >= self._limits.user_session_count_max:
            del self._open[own[0]]
        if len(self._open) >= self._limits.session_count_max:
            del self._open[next(iter(self._open))]
        token = self._gate.random_bytes(TOKEN_SIZE).hex()
        ends_at_s = self._clock.monotonic() + self._limits.session_lifetime_s
        self._open[_key_of(token)] = _OpenSession(user, ends_at_s)
        self._set_cookie(call, token)
        return self._describe(self._as_user(call.caller, user), call.request)

    async def _user_of(self, call: Call, body: Login) -> User:
        gate = self._gate
        if body.token is not UNSET and body.user is UNSET and body.password is UNSET:
            if gate.tokens is None:
                raise NotAuthenticated("this node has no --oidc-issuer")
            return await log_in_by_token(gate, body.token.strip(), call.method, call.caller)
        if body.token is not UNSET or body.user is UNSET or body.password is UNSET:
            raise InvalidRequest("body", "must have a user and a password, or only a token")
        if not (gate.logins and await gate.logins.look_for_users()):
            raise NotAuthenticated("the cluster has no users: add one with `distlog user add`")
        return await log_in(gate, (body.user, body.password), call.method, call.caller)

    async def log_out(self, call: Call) -> None:
        """End the session."""
        self._end(call.request)
        self._set_cookie(call, "")

    def _find(self, key: bytes) -> _OpenSession | None:
        session = self._open.get(key)
        logins = self._gate.logins
        if session is None or logins is None:
            return None
        if self._clock.monotonic() < session.ends_at_s and logins.is_current(session.user):
            return session
        del self._open[key]
        return None

    def _end(self, request: Request) -> None:
        self._open.pop(_key_of(request.cookies.get(self._cookie_name(request), "")), None)

    def _as_user(
        self, caller: Caller, user: User, is_current: Callable[[], bool] | None = None
    ) -> Caller:
        logins = self._gate.logins
        assert logins is not None, "without logins there are no users"
        is_current = is_current or (lambda: logins.is_current(user))
        return Caller(user.name, caller.address, caller.is_encrypted, user, is_current)

    def _describe(self, caller: Caller, request: Request) -> Session:
        gate = self._gate
        logins = self._gate.logins
        is_safe = logins is not None and (caller.is_encrypted or logins.allows_plaintext_passwords)
        needs_login = gate.authorizer.needs_login or not self._admits_anonymous
        return Session(
            subject=caller.subject,
            login=_kind_of(caller),
            can_log_in=logins is not None and logins.has_passwords and is_safe,
            can_log_out=caller.user is not None and not self._has_login_header(request),
            takes_tokens=gate.tokens is not None and is_safe,
            must_log_in=needs_login and not caller.subject,
            node_id=self._node_id,
            version=__version__,
        )

    def _has_login_header(self, request: Request) -> bool:
        """Tell whether `identify` goes by a header, which a proxy would repeat after a logout."""
        if self._gate.tokens and told_token(request.headers.items()) is not None:
            return True
        return self._gate.has_users and bool(request.headers.get("authorization"))

    def _cookie_name(self, request: Request) -> str:
        """Return the cookie's name, which differs by port and path: browsers keep cookies by host.

        With TLS, the prefix `__Host-` keeps other hosts from setting the cookie.
        """
        prefix = "" if request.state.tls is None else "__Host-"
        host_and_prefix = request.headers.get("host", "") + request.headers.get(
            "x-forwarded-prefix", ""
        )
        return f"{prefix}distlog-{_key_of(host_and_prefix).hex()[:8]}"

    def _set_cookie(self, call: Call, token: str) -> None:
        """Set the cookie, or delete it if there is no token."""
        age_s = round(self._limits.session_lifetime_s) if token else 0
        cookie = (
            f"{self._cookie_name(call.request)}={token}; Max-Age={age_s}; Path=/; HttpOnly; "
            "SameSite=Strict"
        )
        if call.caller.is_encrypted:
            cookie += "; Secure"
        call.response_headers["set-cookie"] = cookie


def _kind_of(caller: Caller) -> Literal["none", "password", "token", "certificate"]:
    if caller.user is not None:
        return "token" if caller.token_user else "password"
    return "certificate" if caller.subject else "none"


def _key_of(token: str) -> bytes:
    return hashlib.sha256(token.encode()).digest()


def parse_basic(header: str) -> tuple[str, str]:
    """Return the user and the password in an Authorization header.  Raises NotAuthenticated."""
    scheme, _, encoded = header.partition(" ")
    try:
        user, colon, password = base64.b64decode(encoded, validate=True).decode().partition(":")
    except ValueError:
        colon = ""
    if scheme.lower() != "basic" or not colon:
        raise NotAuthenticated(
            "the Authorization header must be Basic, with USER:PASSWORD in base64"
        )
    return user, password
