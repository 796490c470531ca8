"""The parsers of logins by token.

They read tokens, the issuer's documents, Kafka's OAUTHBEARER message, and the client's file.
"""

import base64
import json
from random import Random
from typing import Any

from joserfc.jwk import OKPKey, RSAKey

from distlog.base.addresses import is_safe_url
from distlog.client.transport.login import seconds_left, token_in
from distlog.errors import NotAuthenticated
from distlog.security.issuer_keys import keys_url, parse_keys
from distlog.server.kafka.apis.sasl import parse_bearer
from tests.fuzz.parsers.parser import Parser, changed_bytes, json_field, text_field
from tests.support.one_node import StoppedClock
from tests.support.tokens import ISSUER, KEY, NOW_S, encoded, key_set, signed, tokens_of


def token_field(token: str, source: Random) -> str:
    parts = token.split(".")
    place = source.randrange(2)
    parts[place] = encoded(json_field(base64.urlsafe_b64decode(parts[place] + "=="), source))
    return ".".join(parts)


def token_parsers() -> list[Parser[Any]]:
    tokens = tokens_of(StoppedClock(NOW_S * 1000), groups_claim="access.roles")
    tokens.keys.keys = parse_keys(key_set(KEY))
    token = signed(nbf=NOW_S, aud=["distlog"], access={"roles": ["a", "b"]})

    def check(text: str) -> None:
        # The claims come first, as if the issuer had signed them.
        header, claims = tokens.read(text)
        tokens._refusal(tokens._mismatch(claims), claims)
        tokens.holder(header, claims, "")
        tokens.signing_key(text, header)

    keys = key_set(KEY, RSAKey.generate_key(), OKPKey.generate_key())
    discovery = json.dumps({"issuer": ISSUER, "jwks_uri": f"{ISSUER}/keys"}).encode()
    message = b"n,a=alice,\x01host=n1\x01auth=Bearer a.b.c\x01\x01"
    return [
        Parser("token", [token], check, (NotAuthenticated,), token_field, cost=5),
        Parser("keys of an issuer", [keys], parse_keys, (ValueError,), json_field, cost=10),
        Parser(
            "discovery document",
            [discovery],
            lambda data: keys_url(data, ISSUER),
            (ValueError,),
            json_field,
        ),
        Parser("URL of an issuer", ["https://[::1]:8443/a"], is_safe_url, (), text_field(":/[]")),
        Parser("OAUTHBEARER message", [message], parse_bearer, (), changed_bytes),
        Parser(
            "token of a client",
            [token],
            lambda text: seconds_left(token_in(text), NOW_S),
            (ValueError,),
            token_field,
        ),
    ]
