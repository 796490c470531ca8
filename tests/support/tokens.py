"""Good and bad tokens with any claims, and their verifier.

joserfc signs the tokens, and PyJWT verifies them.
"""

import base64
import json
from typing import Any

from joserfc import jws
from joserfc.jwk import ECKey, KeySet, OctKey

from distlog.base.runtime import Clock
from distlog.security.issuer_keys import IssuerKeys, KeySource
from distlog.security.tokens import Tokens, TokenSettings
from tests.support.one_node import InlineWorker

ISSUER = "https://issuer.example"
AUDIENCE = "distlog"
KEY = ECKey.generate_key(auto_kid=True)
# The time of a simulation's start.
NOW_S = 1_700_000_000
LOGOUT_EVENT = "http://schemas.openid.net/event/backchannel-logout"


def signed(key: Any = KEY, algorithm: str = "ES256", **claims: Any) -> str:
    """Return a token for alice that lasts an hour from NOW_S.  A claim of None is left out."""
    usual = {"iss": ISSUER, "aud": AUDIENCE, "sub": "alice", "iat": NOW_S, "exp": NOW_S + 3600}
    kept = {name: value for name, value in {**usual, **claims}.items() if value is not None}
    header = {"alg": algorithm, "kid": key.kid} if key.kid else {"alg": algorithm}
    return jws.serialize_compact(header, json.dumps(kept), key, [algorithm])


def key_set(*keys: Any) -> bytes:
    return json.dumps(KeySet(list(keys)).as_dict(private=False)).encode()


def tokens_of(
    clock: Clock, fetch: Any = lambda: key_set(KEY), withdrawal_delay_s: float = 0, **claims: str
) -> Tokens:
    source = KeySource("the test", fetch, withdrawal_delay_s=withdrawal_delay_s)
    keys = IssuerKeys(source, InlineWorker(), clock)
    return Tokens(TokenSettings(ISSUER, AUDIENCE, **claims), keys, clock)


def encoded(data: bytes) -> str:
    return base64.urlsafe_b64encode(data).decode().rstrip("=")


def bad_tokens(key: Any, issuer: str, now_s: int) -> dict[str, tuple[str, str]]:
    """Return tokens that each have one defect, with the words of their refusal."""

    def token(signer: Any = key, algorithm: str = "ES256", **claims: Any) -> str:
        return signed(signer, algorithm, **{"iss": issuer, "exp": now_s + 3600, **claims})

    head, claims, signature = token().split(".")
    unsigned = encoded(b'{"alg": "none"}')
    public = OctKey.import_key(key.as_dict()["x"], {"kid": key.kid})
    return {
        "no signature": (f"{unsigned}.{claims}.", "algorithm"),
        "empty signature": (f"{head}.{claims}.", "signature"),
        "changed claims": (f"{head}.{token(sub='root').split('.')[1]}.{signature}", "signature"),
        "public key as a secret": (token(public, "HS256"), "algorithm"),
        "other algorithm": (
            token(ECKey.generate_key("P-384", {"kid": key.kid}), "ES384"),
            "signature",
        ),
        "other key": (token(ECKey.generate_key(auto_kid=True)), "does not publish"),
        "other key with the id": (
            token(ECKey.generate_key("P-256", {"kid": key.kid})),
            "signature",
        ),
        "other issuer": (token(iss=issuer + "/other"), "issuer (iss)"),
        "other audience": (token(aud=["mail", AUDIENCE + "2"]), "audience"),
        "no audience": (token(aud=None), "audience"),
        "expired": (token(exp=now_s - 1), "oidc:alice has expired"),
        "no expiry": (token(exp=None), "no expiry"),
        "expiry as text": (token(exp=str(now_s + 3600)), "no number"),
        "not yet valid": (token(nbf=now_s + 1800), "not valid yet"),
        "too large": (token(filler="x" * 12_500), "larger than"),
        "no subject": (token(sub=None), "has no sub"),
        "subject with a line break": (token(sub="alice\nroot"), "must give one principal"),
        "several subjects": (token(sub=["alice", "root"]), "must give one principal"),
        "logout token": (token(events={LOGOUT_EVENT: {}}), "reports a logout"),
        "bound to a key": (token(cnf={"jkt": "a thumbprint"}), "bound to a key"),
        "no token": ("opaque", "no signed JSON Web Token"),
    }
