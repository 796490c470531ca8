"""An OIDC issuer on loopback.

Authlib authenticates its clients, and makes and signs their tokens (RFC 9068).
"""

import threading
from collections import Counter
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any

import flask
import requests
from authlib.integrations.flask_oauth2 import AuthorizationServer
from authlib.oauth2.rfc6749 import ClientCredentialsGrant, ClientMixin
from authlib.oauth2.rfc9068 import JWTBearerTokenGenerator
from joserfc.jwk import ECKey, KeySet, RSAKey
from werkzeug.serving import WSGIRequestHandler, make_server

AUDIENCE = "distlog"
SECRET = "secret"
GROUP = "team"


class _Client(ClientMixin):
    """Every name is a client, with the same secret."""

    def __init__(self, name: str) -> None:
        self._name = name

    def get_client_id(self) -> str:
        return self._name

    def get_allowed_scope(self, scope: str | None) -> str:
        return scope or ""

    def check_client_secret(self, secret: str) -> bool:
        return secret == SECRET

    def check_endpoint_auth_method(self, method: str, endpoint: str) -> bool:
        return True

    def check_grant_type(self, grant_type: str) -> bool:
        return True


class _Generator(JWTBearerTokenGenerator):
    key: Any = None

    def resolve_signing_key(self, alg: str) -> Any:
        return self.key

    def get_audiences(self, client: Any, user: Any, scope: Any, request: Any = None) -> str:
        return AUDIENCE

    def get_extra_claims(self, client, grant_type, user, scope, request=None) -> dict[str, Any]:
        return {"groups": [GROUP]}


class _Quiet(WSGIRequestHandler):
    def log(self, *arguments: Any) -> None:
        return


class Issuer:
    """Issues tokens for the client credentials grant.  A token's subject is the client's name."""

    def __init__(self, lifetime_s: int, algorithm: str) -> None:
        self.lifetime_s = lifetime_s
        # The published keys.  The last key signs.
        self.keys: list[Any] = []
        # Requests to these paths get the status 503.
        self.down: set[str] = set()
        self.requests: Counter[str] = Counter()
        # The Authorization header of each request.
        self.logins: list[str | None] = []
        # A request without this token gets the status 403.
        self.wanted_token = ""
        self.is_discovery_moved = False
        app = flask.Flask(__name__)
        self.server = make_server("127.0.0.1", 0, app, threaded=True, request_handler=_Quiet)
        self.url = f"http://127.0.0.1:{self.server.port}"
        self.token_url = f"{self.url}/token"
        self._generator = _Generator(
            self.url, algorithm, expires_generator=lambda *_: self.lifetime_s
        )
        self.rotate()
        oauth = AuthorizationServer(app, _Client, lambda *_: None)
        oauth.register_grant(ClientCredentialsGrant)
        oauth.register_token_generator("default", self._generator)
        discovery = {"issuer": self.url, "jwks_uri": f"{self.url}/keys"}
        app.before_request(self._count)
        app.add_url_rule("/token", "token", oauth.create_token_response, methods=["POST"])
        app.add_url_rule("/keys", "keys", lambda: KeySet(self.keys).as_dict(private=False))
        app.add_url_rule("/.well-known/openid-configuration", "discovery", lambda: discovery)
        app.add_url_rule("/discovery", "moved discovery", lambda: discovery)
        app.add_url_rule("/moved", "moved", lambda: flask.redirect(flask.request.args["to"]))

    @property
    def flags(self) -> list[str]:
        return ["--oidc-issuer", self.url, "--oidc-audience", AUDIENCE]

    def rotate(self) -> None:
        """Publish a new key, and sign with it at once."""
        is_rsa = self._generator.alg == "RS256"
        self.keys.append((RSAKey if is_rsa else ECKey).generate_key(auto_kid=True))
        self._generator.key = self.keys[-1]

    def token(self, name: str) -> str:
        """Ask for a token, as a client does."""
        with requests.Session() as session:
            session.trust_env = False
            grant = {"grant_type": "client_credentials"}
            response = session.post(self.token_url, grant, auth=(name, SECRET), timeout=30)
        response.raise_for_status()
        return response.json()["access_token"]

    def _count(self) -> Any:
        self.requests[flask.request.path] += 1
        self.logins.append(flask.request.headers.get("Authorization"))
        if self.wanted_token and self.logins[-1] != f"Bearer {self.wanted_token}":
            return "log in", 403
        if self.is_discovery_moved and flask.request.endpoint == "discovery":
            return flask.redirect("/discovery")
        return ("down", 503) if flask.request.path in self.down else None


@contextmanager
def running_issuer(lifetime_s: int = 3600, algorithm: str = "ES256") -> Iterator[Issuer]:
    issuer = Issuer(lifetime_s, algorithm)
    thread = threading.Thread(target=issuer.server.serve_forever, args=(0.02,), daemon=True)
    thread.start()
    try:
        yield issuer
    finally:
        issuer.server.shutdown()
        thread.join()
