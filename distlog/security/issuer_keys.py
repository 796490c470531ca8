"""The public keys of an OIDC issuer (RFC 7517): their sources, and when a node fetches them.

    --oidc-keys, or the issuer's discovery document -> worker -> parse_keys -> IssuerKeys.find

A node fetches the keys at its start, periodically, and when no known key has signed a token.
If a fetch fails, the node keeps the old keys.  A key that a fetch lacks is *missing*, and stays in
force until later fetches have confirmed that: a cache or a replica of the issuer may lag.
"""

import asyncio
import contextlib
import http.client
import json
import logging
import re
import ssl
import urllib.error
import urllib.request
from collections.abc import Callable
from dataclasses import dataclass
from typing import Any
from urllib.parse import urlsplit

import jwt

from distlog.base.addresses import is_loopback, is_safe_url
from distlog.base.https import https_context
from distlog.base.listeners import Listeners
from distlog.base.runtime import Clock, Worker
from distlog.base.tasks import Failed, Tasks, log_failure
from distlog.base.texts import decode_text
from distlog.errors import ConfigurationInvalid
from distlog.security.files import DiskFileReader, FileReader, read_whole

logger = logging.getLogger("distlog.security.tokens")

# The signature algorithms for each type of key.  Shared secrets are deliberately absent: whoever
# can verify a token with a shared secret can also sign one.
ALGORITHMS = {
    "RSA": ("RS256", "RS384", "RS512", "PS256", "PS384", "PS512"),
    "EC": ("ES256", "ES384", "ES512"),
    "OKP": ("EdDSA",),
}
PUBLIC_MEMBERS = ("kty", "kid", "n", "e", "crv", "x", "y")
RSA_BITS_MIN = 2048
KEY_COUNT_MAX = 100
DOCUMENT_SIZE_MAX = 1 << 20
DISCOVERY_PATH = "/.well-known/openid-configuration"
FETCH_TIMEOUT_S = 5.0
# The pause after a successful fetch.
REFRESH_S = 300.0
# The pause after a failed fetch.
RETRY_S = 5.0
# The shortest pause between two fetches that unknown keys cause.
LOOKUP_PAUSE_S = 60.0
# A key from a URL is withdrawn when all fetches have lacked it for this long.
WITHDRAWAL_DELAY_S = 10.0
# The pause between those fetches.  Each may reach another replica of the issuer.
CONFIRMATION_PAUSE_S = 1.0
FILE_PAUSE_S = 1.0
# A login waits this long for a fetch.  Clients give up an attempt after 5 s.
WAIT_S = 3.0
FETCHED = "fetched"
FAILED = "failed"
TOKEN_FLAG = "--oidc-token-file"
# The characters that an HTTP header can carry.  For others, Python's error would quote the token.
OWN_TOKEN = re.compile(r"[!-~]+")
# A key's `public_text`, its id, and one of its algorithms.
KeyEntry = tuple[str, str | None, str]


class NoSigningKey(ValueError):
    """A valid key set has no key that a node can use."""


@dataclass(frozen=True, slots=True)
class KeySource:
    """A URL or a file with keys."""

    name: str
    # Returns the key set.  Blocks.  Raises ValueError, which names the problem.
    fetch: Callable[[], bytes]
    refresh_s: float = REFRESH_S
    lookup_pause_s: float = LOOKUP_PAUSE_S
    withdrawal_delay_s: float = 0.0


class IssuerKeys:
    """The keys that one node has.  Make all calls on the event loop."""

    def __init__(
        self, source: KeySource, worker: Worker, clock: Clock, failed: Failed = log_failure
    ) -> None:
        """Begin without keys.  `failed` gets the unexpected error of a fetch."""
        self._source = source
        self._worker = worker
        self._clock = clock
        self._document = b""
        # One entry for each pair of a key and an algorithm.  A change replaces the whole list.
        self.keys: list[jwt.PyJWK] = []
        self.count = 0
        # For each missing entry of `keys`: when a fetch first lacked it, on the monotonic clock.
        self._missing_since_s: dict[KeyEntry, float] = {}
        # The `public_text` of each key.
        self.published: frozenset[str] = frozenset()
        # Called when the keys may have changed.
        self.changed: Listeners[[]] = Listeners()
        # When the last successful fetch began, since the Unix epoch.
        self.fetched_at_ms = 0
        # Why the last fetch failed; "": it succeeded.
        self.problem = ""
        self.fetch_counts = {FETCHED: 0, FAILED: 0}
        self._tasks = Tasks(failed)
        self._fetching: asyncio.Task[None] | None = None
        # The earliest times of the next periodic fetch and of the next fetch for an unknown key, on
        # the monotonic clock.  The latter is kept by `is_id_known`, so that a wrong signature
        # delays no key with a new id.
        self._next_fetch_s = float("-inf")
        self._next_lookup_s = dict.fromkeys((False, True), float("-inf"))

    async def watch(self) -> None:
        """Keep the keys fresh until cancelled."""
        while True:
            if self._clock.monotonic() >= self._next_fetch_s:
                await self._begin_fetch()
            await asyncio.sleep(FILE_PAUSE_S)

    @property
    def content(self) -> str:
        """The key set in force, without white space."""
        return "".join(self._document.decode(errors="replace").split())

    @property
    def is_fetching(self) -> bool:
        """Whether the issuer's answer is still awaited."""
        return self._fetching is not None

    def find(self, key_id: str | None) -> list[jwt.PyJWK]:
        """Return the keys with this id, or all keys if `key_id` is None."""
        return [key for key in self.keys if key_id in (None, key.key_id)]

    async def look_up(self, *, is_id_known: bool = False) -> None:
        """Fetch the keys because a token has an unknown key, unless that was done recently."""
        now_s = self._clock.monotonic()
        if self._fetching is None:
            if now_s < self._next_lookup_s[is_id_known]:
                return
            self._next_lookup_s[is_id_known] = now_s + self._source.lookup_pause_s
        await asyncio.wait([self._begin_fetch()], timeout=WAIT_S)

    def _begin_fetch(self) -> asyncio.Task[None]:
        self._fetching = self._fetching or self._tasks.start(self._fetch())
        return self._fetching

    async def _fetch(self) -> None:
        began_ms = self._clock.wall_ms()
        source = self._source
        try:
            document = await self._worker.submit(source.fetch)
            if document != self._document or self._missing_since_s:
                self._adopt(parse_keys(document), document)
        except ValueError as error:
            if isinstance(error, NoSigningKey):
                # The issuer has withdrawn all its keys, perhaps because they were stolen.
                self._adopt([], b"")
            if not self.problem:
                logger.warning(
                    "cannot fetch the issuer's keys: check the issuer and --oidc-keys source=%s "
                    "kept_keys=%d problem=%s",
                    source.name,
                    self.count,
                    error,
                )
            self.problem = str(error)
        else:
            self.problem = ""
            self.fetched_at_ms = began_ms
        finally:
            self._fetching = None
        self.fetch_counts[FAILED if self.problem else FETCHED] += 1
        pause_s = source.refresh_s
        if self.problem:
            pause_s = min(RETRY_S, pause_s)
        elif self._missing_since_s:
            pause_s = CONFIRMATION_PAUSE_S
        self._next_fetch_s = self._clock.monotonic() + pause_s

    def _adopt(self, fetched: list[jwt.PyJWK], document: bytes) -> None:
        """Take new keys at once, and drop missing ones after the source's delay."""
        now_s = self._clock.monotonic()
        old = {_entry_of(key): key for key in self.keys}
        new = {_entry_of(key): key for key in fetched}
        missing_since_s = {}
        for entry, key in old.items():
            since_s = self._missing_since_s.get(entry, now_s)
            if entry not in new and now_s - since_s < self._source.withdrawal_delay_s:
                missing_since_s[entry] = since_s
                new[entry] = key
        self._missing_since_s = missing_since_s
        self._document = document
        if new.keys() == old.keys():
            return
        self.keys = list(new.values())
        self.count = len({key.key_id for key in self.keys})
        self.published = frozenset(map(public_text, self.keys))
        logger.info("loaded the issuer's keys source=%s keys=%d", self._source.name, self.count)
        self.changed.notify()


def _entry_of(key: jwt.PyJWK) -> KeyEntry:
    return public_text(key), key.key_id, key.algorithm_name


def public_text(key: jwt.PyJWK) -> str:
    """Return a text that identifies a key.  Its id does not: a new key may get the same one."""
    return key.Algorithm.to_jwk(key.key)


def parse_keys(document: bytes) -> list[jwt.PyJWK]:
    """Return each signing key of a key set, once for each of its algorithms.

    Raises ValueError if the set has no signing key.
    """
    members = _object_in(document).get("keys")
    if not isinstance(members, list) or len(members) > KEY_COUNT_MAX:
        raise ValueError(f'it must have "keys", a list of at most {KEY_COUNT_MAX} keys')
    keys = [key for each in members if isinstance(each, dict) for key in _signing_keys(each)]
    if not keys:
        kinds = f"RSA of {RSA_BITS_MIN} bits or more, EC or EdDSA"
        raise NoSigningKey(f"it has no signing key: {kinds}")
    return keys


def _signing_keys(member: dict[str, Any]) -> list[jwt.PyJWK]:
    """Return a member of a key set as keys, one for each algorithm.

    Return [] if the member cannot be used: issuers also publish encryption keys, and newer kinds.
    """
    if not _is_for_signatures(member):
        return []
    public = {name: member[name] for name in PUBLIC_MEMBERS if isinstance(member.get(name), str)}
    keys = []
    for algorithm in ALGORITHMS.get(public.get("kty", ""), ()):
        if member.get("alg", algorithm) == algorithm:
            with contextlib.suppress(jwt.PyJWTError, KeyError, ValueError):
                key = jwt.PyJWK(public, algorithm)
                if public["kty"] != "RSA" or key.key.key_size >= RSA_BITS_MIN:
                    keys.append(key)
    return keys


def _is_for_signatures(member: dict[str, Any]) -> bool:
    """Tell whether a key's `use` and `key_ops` allow signatures (RFC 7517, 4.2 and 4.3)."""
    if member.get("use", "sig") != "sig":
        return False
    operations = member.get("key_ops")
    if operations is None:
        return True
    listed = operations if isinstance(operations, list) else [operations]
    # Some issuers publish a public key with the operation of its private key.
    return "verify" in listed or "sign" in listed


def _object_in(document: bytes) -> dict[str, Any]:
    try:
        found = json.loads(decode_text(document))
    except ValueError, RecursionError:
        found = None
    if not isinstance(found, dict):
        is_pem = b"-----BEGIN" in document
        raise ValueError("it is PEM, not a JSON Web Key Set" if is_pem else "it is no JSON object")
    return found


# --- Sources -------------------------------------------------------------------------------------


def file_source(files: FileReader, path: str) -> KeySource:
    """Return the source for a file.  Raises ConfigurationInvalid unless the file has keys now."""

    def read() -> bytes:
        try:
            return read_whole(files, "--oidc-keys", path).data
        except ConfigurationInvalid as error:
            raise ValueError(error.problem) from None

    try:
        parse_keys(read_whole(files, "--oidc-keys", path).data)
    except ValueError as error:
        raise ConfigurationInvalid("--oidc-keys", f"{path}: {error}") from None
    return KeySource(path, read, FILE_PAUSE_S, FILE_PAUSE_S)


def url_source(
    issuer: str, url: str | None, ca_path: str | None, clock: Clock, token_path: str | None = None
) -> KeySource:
    """Return the source for a URL.  Raises ConfigurationInvalid if a file cannot be used.

    Args:
        url: The URL of the key set; None if the issuer's discovery document names it.
        token_path: A file with the node's own token, for an issuer that wants a login.
    """
    try:
        context = https_context(ca_path)
    except OSError as error:
        problem = f"{ca_path} must hold certificates in PEM: {error.strerror}"
        raise ConfigurationInvalid("--oidc-ca", problem) from None
    discovery = issuer.rstrip("/") + DISCOVERY_PATH
    # An unusable token file fails the start, not the first fetch.
    _own_token(token_path)

    def fetch() -> bytes:
        try:
            # Kubernetes replaces the token before it expires.
            token = _own_token(token_path)
        except ConfigurationInvalid as error:
            raise ValueError(error.problem) from None
        if url is not None:
            keys, _ = _get(context, clock, url, token)
            return keys
        document, was_redirected = _get(context, clock, discovery, token)
        # The target of a redirect must not get the token by naming itself in the document.
        if was_redirected:
            token = ""
        keys, _ = _get(context, clock, keys_url(document, issuer), token)
        return keys

    return KeySource(url or discovery, fetch, withdrawal_delay_s=WITHDRAWAL_DELAY_S)


def _own_token(path: str | None) -> str:
    """Return the token in a file; "" without a path.  Raises ConfigurationInvalid."""
    if path is None:
        return ""
    if path.startswith("eyJ"):
        raise ConfigurationInvalid(TOKEN_FLAG, "takes the path of a file, not the token itself")
    data = read_whole(DiskFileReader(), TOKEN_FLAG, path).data
    with contextlib.suppress(ValueError):
        token = decode_text(data).strip()
        if OWN_TOKEN.fullmatch(token):
            return token
    raise ConfigurationInvalid(TOKEN_FLAG, f"{path} must hold one token, and nothing else")


def keys_url(document: bytes, issuer: str) -> str:
    """Return the URL of the keys in a discovery document.  Raises ValueError."""
    found = _object_in(document)
    named = found.get("issuer")
    url = found.get("jwks_uri")
    if named != issuer:
        raise ValueError(f"the issuer calls itself {named!r:.200}: --oidc-issuer must be the same")
    if not isinstance(url, str) or not is_safe_url(url):
        raise ValueError("the discovery document has no jwks_uri with https")
    return url


class _SafeRedirects(urllib.request.HTTPRedirectHandler):
    def redirect_request(self, *arguments: Any, **options: Any) -> urllib.request.Request | None:
        request = super().redirect_request(*arguments, **options)
        if request is not None and not is_safe_url(request.full_url):
            raise ValueError("the issuer redirects to a URL without https")
        return request


def _get(context: ssl.SSLContext, clock: Clock, url: str, token: str) -> tuple[bytes, bool]:
    """Return a document, and whether a redirect led to it.  Only `url` itself gets the token."""
    request = urllib.request.Request(url)
    if token:
        request.add_unredirected_header("Authorization", f"Bearer {token}")
    is_here = is_loopback(urlsplit(url).hostname or "")
    proxies = urllib.request.ProxyHandler({} if is_here else None)
    https = urllib.request.HTTPSHandler(context=context)
    opener = urllib.request.build_opener(proxies, https, _SafeRedirects)
    # Some firewalls refuse Python's default User-Agent.
    opener.addheaders = [("User-Agent", "distlog"), ("Accept", "application/json, */*")]
    ends_at_s = clock.monotonic() + FETCH_TIMEOUT_S
    data = b""
    try:
        with opener.open(request, timeout=FETCH_TIMEOUT_S) as response:
            was_redirected = response.url != request.full_url
            while part := response.read1(DOCUMENT_SIZE_MAX):
                data += part
                if len(data) > DOCUMENT_SIZE_MAX or clock.monotonic() > ends_at_s:
                    limits = f"{DOCUMENT_SIZE_MAX} bytes or {FETCH_TIMEOUT_S:g} s"
                    raise ValueError(f"{url}: the response exceeds {limits}")
    except urllib.error.HTTPError as error:
        error.close()
        raise ValueError(f"{url}: HTTP status {error.code}{_login_hint(error, url)}") from None
    # The library trusts the sizes in a response, so an absurd one raises one of the last two.
    except (OSError, http.client.HTTPException, OverflowError, MemoryError) as error:
        cause = getattr(error, "reason", error)
        hint = ": see --oidc-ca" if isinstance(cause, ssl.SSLCertVerificationError) else ""
        raise ValueError(f"{url}: {' '.join(str(cause).split()):.200}{hint}") from None
    return data, was_redirected


def _login_hint(error: urllib.error.HTTPError, url: str) -> str:
    if error.code not in (401, 403):
        return ""
    if error.url != url:
        return (
            f" after a redirect, which {TOKEN_FLAG} never follows: name its target in --oidc-keys"
        )
    return f": the issuer wants a valid token from {TOKEN_FLAG}"
