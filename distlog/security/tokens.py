"""Checks the tokens of an OIDC issuer: JSON Web Tokens (RFC 7519), whose signatures PyJWT verifies.

    token -> cached? -> no: its form -> its key -> the signature -> its claims -> TokenUser

Only nodes with an issuer import this file.  A refusal quotes claims only if the issuer has signed
them.  A refusal never contains PyJWT's error texts, which may quote the token.
"""

import hashlib
import math
from dataclasses import dataclass
from typing import Any

import jwt

from distlog.api.login import EXPIRED, TOKEN, TOKEN_SIZE_MAX
from distlog.base.display import names_text
from distlog.base.runtime import Clock
from distlog.errors import NotAuthenticated, TokenKeyMissing
from distlog.security.issuer_keys import ALGORITHMS, IssuerKeys, public_text
from distlog.security.subject import SUBJECT_RULE, TOKEN_GROUP, TOKEN_SUBJECT, is_subject
from distlog.security.users import TokenUser

# Limit of the cached tokens.  The oldest is dropped first.
REMEMBERED_COUNT_MAX = 4096
# The issuer's clock may differ by this much.  Expiry has no such allowance.
CLOCK_SKEW_MAX_S = 10
# A login by token lasts at most this long, and then the client logs in again.  Clients compute with
# the lifetime of a login, and a larger number could overflow there.
LOGIN_LIFETIME_MAX_S = 30 * 86_400
RETRY_DELAY_S = 1.0
SIGNATURES = tuple(name for names in ALGORITHMS.values() for name in names)
NO_TOKEN = "the token is no signed JSON Web Token"
NOT_FETCHED = "this node could not fetch the token's key from the issuer yet"
BAD_SIGNATURE = "the token's signature fits no key of the issuer"
AUDIENCE_CLAIM = "aud"
# These claims list their names in one text, with blanks between them (RFC 8693, section 4.2).
SCOPE_CLAIMS = ("scope", "scp")
# The marks of a logout token (OpenID Connect Back-Channel Logout), and of other events (RFC 8417).
LOGOUT_EVENT = "http://schemas.openid.net/event/backchannel-logout"
EVENT_TYPES = ("logout+jwt", "secevent+jwt")


@dataclass(frozen=True, slots=True)
class TokenSettings:
    """The claims that a token must have, and those that name its holder."""

    issuer: str
    audience: str
    subject_claim: str = "sub"
    groups_claim: str = "groups"
    audience_claim: str = AUDIENCE_CLAIM

    def __str__(self) -> str:
        """Return the text that `distlog doctor` compares, also with the last release's."""
        values = [self.issuer, self.audience, self.subject_claim, self.groups_claim]
        if self.audience_claim != AUDIENCE_CLAIM:
            values.append(self.audience_claim)
        return " ".join(values)


class Tokens:
    """Checks tokens on one node.  Make all calls on the event loop."""

    def __init__(self, settings: TokenSettings, keys: IssuerKeys, clock: Clock) -> None:
        self.settings = settings
        self.keys = keys
        self._clock = clock
        # The holders of checked tokens, by the token's hash.
        self._remembered: dict[bytes, TokenUser] = {}
        keys.changed.append(self._remembered.clear)

    def remembered(self, token: str) -> TokenUser | None:
        """Return the holder of a token that was checked and is still valid; None: call `check`."""
        user = self._remembered.get(_digest(token))
        return user if user and self._clock.wall_ms() < user.expires_ms else None

    async def check(self, token: str) -> TokenUser:
        """Return the holder of a token.

        Raises NotAuthenticated, or TokenKeyMissing if this node may only lack the token's key.
        """
        if user := self.remembered(token):
            return user
        header, claims = self.read(token)
        if mismatch := self._mismatch(claims):
            # A token for another service causes no fetch of keys.
            if not self.signing_key(token, header):
                raise NotAuthenticated(mismatch)
            raise self._refusal(mismatch, claims)
        await self._require_key(header.get("kid"), _time_of(claims, "iat"))
        # Another call may have checked the token while this one waited for the keys.
        if user := self.remembered(token):
            return user
        key = self.signing_key(token, header)
        if not key:
            # Some issuers give a new key the id of the old one, or no id.
            await self.keys.look_up(is_id_known=True)
            key = self.signing_key(token, header)
        if not key:
            if self.keys.is_fetching:
                raise TokenKeyMissing(problem=NOT_FETCHED, retry_delay_s=RETRY_DELAY_S)
            raise NotAuthenticated(BAD_SIGNATURE)
        try:
            user = self.holder(header, claims, key)
        except NotAuthenticated as error:
            raise self._refusal(error.problem, claims) from None
        self._remembered[_digest(token)] = user
        if len(self._remembered) > REMEMBERED_COUNT_MAX:
            del self._remembered[next(iter(self._remembered))]
        return user

    def read(self, token: str) -> tuple[dict[str, Any], dict[str, Any]]:
        """Return the header and the claims, NOT yet verified."""
        if len(token) > TOKEN_SIZE_MAX:
            raise NotAuthenticated(f"the token is larger than {TOKEN_SIZE_MAX} bytes")
        if not TOKEN.fullmatch(token):
            raise NotAuthenticated(NO_TOKEN)
        try:
            parts = jwt.decode_complete(token, options={"verify_signature": False})
        except jwt.PyJWTError, RecursionError:
            raise NotAuthenticated(NO_TOKEN) from None
        if parts["header"].get("alg") not in SIGNATURES:
            raise NotAuthenticated(f"the token's algorithm is none of {', '.join(SIGNATURES)}")
        return parts["header"], parts["payload"]

    def _mismatch(self, claims: dict[str, Any]) -> str:
        """Return why a token is not meant for this cluster, or ""."""
        settings = self.settings
        if claims.get("iss") != settings.issuer:
            return "the token's issuer (iss) differs from --oidc-issuer"
        audiences = _names_in(claims, settings.audience_claim)
        if not audiences:
            remedy = "let the issuer add it, or see --oidc-audience-claim"
            return f"the token has no audience ({settings.audience_claim}): {remedy}"
        if settings.audience not in audiences:
            return (
                f"the token's audience ({settings.audience_claim}) does not include --oidc-audience"
            )
        return ""

    def _refusal(self, problem: str, claims: dict[str, Any]) -> NotAuthenticated:
        """Return the refusal of a token with a valid signature, quoting the token's claims."""
        found = []
        for claim in ("iss", self.settings.audience_claim, self.settings.groups_claim):
            names = _names_in(claims, claim)
            found.append(f"{claim} {names_text(names)}" if names else f"no {claim}")
        return NotAuthenticated(f"{problem}. It has {'; '.join(found)}")

    async def _require_key(self, key_id: str | None, issued_s: float | None) -> None:
        keys = self.keys
        if keys.find(key_id):
            return
        asked_at_ms = self._clock.wall_ms()
        await keys.look_up()
        if keys.find(key_id):
            return
        # Clients give up after a refusal.
        # So refuse only if the last fetch began after the token was made.
        # Forged key ids can use up the one fetch of a minute, and must not stop the clients that
        # have a new key.
        made_by_ms: float = asked_at_ms
        if issued_s is not None:
            made_by_ms = min(made_by_ms, 1000 * (issued_s + CLOCK_SKEW_MAX_S))
        if keys.count and made_by_ms <= keys.fetched_at_ms:
            raise NotAuthenticated("the issuer does not publish the token's key")
        raise TokenKeyMissing(problem=NOT_FETCHED, retry_delay_s=RETRY_DELAY_S)

    def signing_key(self, token: str, header: dict[str, Any]) -> str:
        """Return the `public_text` of this node's key that verifies the signature, or ""."""
        for key in self.keys.find(header.get("kid")):
            if key.algorithm_name == header["alg"]:
                try:
                    jwt.api_jws.decode(token, key, [key.algorithm_name])
                except jwt.PyJWTError:
                    continue
                return public_text(key)
        return ""

    def holder(self, header: dict[str, Any], claims: dict[str, Any], key: str) -> TokenUser:
        """Return the holder of a token that `key` has verified.  Raises NotAuthenticated."""
        _check_kind(header, claims)
        settings = self.settings
        now_ms = self._clock.wall_ms()
        names = _names_in(claims, settings.subject_claim)
        if not names:
            problem = f"the token has no {settings.subject_claim}: see --oidc-subject-claim"
            raise NotAuthenticated(problem)
        subject = TOKEN_SUBJECT + names[0]
        if len(names) > 1 or not is_subject(subject):
            problem = (
                f"the token's {settings.subject_claim} must give one principal of {SUBJECT_RULE}"
            )
            raise NotAuthenticated(problem)
        if settings.subject_claim == "email":
            _check_email(claims)
        expires_s = _time_of(claims, "exp")
        if expires_s is None:
            raise NotAuthenticated(f"the token of {subject} has no expiry (exp)")
        latest_s = now_ms // 1000 + LOGIN_LIFETIME_MAX_S
        expires_ms = int(1000 * max(0, min(expires_s, latest_s)))
        if expires_ms <= now_ms:
            raise NotAuthenticated(f"the token of {subject} {EXPIRED}")
        if (_time_of(claims, "nbf") or 0) > now_ms / 1000 + CLOCK_SKEW_MAX_S:
            raise NotAuthenticated(f"the token of {subject} is not valid yet: check the clocks")
        groups = (TOKEN_GROUP + each for each in _names_in(claims, settings.groups_claim))
        return TokenUser(subject, frozenset(filter(is_subject, groups)), expires_ms, key)


def _digest(token: str) -> bytes:
    return hashlib.sha256(token.encode("utf-8", "surrogatepass")).digest()


def _check_kind(header: dict[str, Any], claims: dict[str, Any]) -> None:
    """Raise NotAuthenticated for a token that the issuer did not make for a login by its bearer."""
    kind = str(header.get("typ")).lower().removeprefix("application/")
    events = claims.get("events")
    if kind in EVENT_TYPES or (isinstance(events, dict) and LOGOUT_EVENT in events):
        raise NotAuthenticated("the token reports a logout or another event: send an access token")
    if "cnf" in claims:
        raise NotAuthenticated(
            "the token is bound to a key (cnf), which nodes cannot check: "
            "get one without DPoP or certificate binding"
        )


def _check_email(claims: dict[str, Any]) -> None:
    """Raise NotAuthenticated for an address that its holder may have chosen freely.

    Issuers that manage the addresses themselves send no `email_verified`.  Some send it as a text.
    """
    if claims.get("email_verified", True) not in (True, "true"):
        raise NotAuthenticated(
            "the token's email is not verified (email_verified): verify it at the issuer"
        )


def _names_in(claims: dict[str, Any], claim: str) -> list[str]:
    """Return the names in a claim: a text or a whole number, or a list of them."""
    found = _claim(claims, claim)
    if isinstance(found, str) and claim in SCOPE_CLAIMS:
        return found.split()
    if isinstance(found, dict):
        # Some issuers map each role to its details.  Other values, such as false, may deny it.
        found = [name for name, details in found.items() if isinstance(details, dict)]
    values = found if isinstance(found, list) else [found]
    return [str(each) for each in values if type(each) in (str, int) and each != ""]


def _claim(claims: dict[str, Any], path: str) -> Any:
    """Return a claim, or None.

    Dots lead into objects, but names may have dots too: `kubernetes.io.namespace` is the member
    `namespace` of the claim `kubernetes.io`.
    """
    if path in claims:
        return claims[path]
    steps = path.split(".")
    for count in range(1, len(steps)):
        inner = claims.get(".".join(steps[:count]))
        if isinstance(inner, dict):
            found = _claim(inner, ".".join(steps[count:]))
            if found is not None:
                return found
    return None


def _time_of(claims: dict[str, Any], name: str) -> float | None:
    value: float | None = claims.get(name)
    if value is None or type(value) is int or (type(value) is float and math.isfinite(value)):
        return value
    raise NotAuthenticated(f"the token's {name} is no number")
