"""The application of the console's port: the page, the two APIs, and checks against other pages.

Any page in the user's browser can send requests to this port, and the default port needs no login.
Two checks stop such requests.  First, `Host` must be a name of this node, so a foreign name that
resolves to this address gets nothing (DNS rebinding).  Second, the API refuses every request that
the browser marks as coming from another origin, which includes other ports of the same host.
"""

import html
import logging
import math
import re
import zlib
from collections.abc import Sequence
from contextlib import ExitStack, suppress
from dataclasses import replace
from email.utils import formatdate
from functools import cache
from importlib.resources import files
from string import Template
from typing import Any

from starlette.datastructures import Headers
from starlette.exceptions import HTTPException
from starlette.requests import ClientDisconnect, Request
from starlette.responses import HTMLResponse, Response
from starlette.routing import compile_path
from starlette.staticfiles import StaticFiles
from starlette.types import Message, Receive, Scope, Send

from distlog.api.status import CODES
from distlog.base.shard_roles import CONTROLLER
from distlog.base.tasks import INCIDENT_ID_SIZE, incident
from distlog.cluster.replica.attachment import STOP_RETRY_DELAY_S
from distlog.errors import (
    DistlogError,
    NoLeader,
    OutcomeUnknown,
    QuotaExceeded,
    ShuttingDown,
)
from distlog.server.common.deadlines import RETRY_DELAY_S
from distlog.server.http.gateway import Gateway
from distlog.server.http.hosts import HostNames, host_problem
from distlog.server.http.limits import ConsoleLimits, Quota
from distlog.server.http.openapi import describe_api
from distlog.server.http.registry.api import RegistryApi, registry_response
from distlog.server.http.registry.requests import is_registry_path, parse_target, refusal_of
from distlog.server.http.routing import (
    Call,
    HttpRefusal,
    Route,
    error_body,
    json_response,
    status_of,
)
from distlog.server.http.sessions import Sessions
from distlog.server.http.throttling import ChargedResponse, begin_call
from distlog.server.http.traced import trace_in

logger = logging.getLogger("distlog.server.console")

# The paths at which the page shows a view.
VIEWS = re.compile(
    r"/|/(topics|groups|queues|quotas|registry|search|transactions|access|cluster|shards)(/.*)?"
)
# The files that the page of a data shard needs.
STYLE_FILES = ("/page/style.css", "/page/icon.svg")
POLICY = (
    "default-src 'none'; script-src 'self'; style-src 'self'; img-src 'self' data:; font-src "
    "'self'; connect-src 'self'; base-uri 'none'; form-action 'self'; frame-ancestors 'none'; "
    "require-trusted-types-for 'script'"
)
HEADERS = [
    (b"content-security-policy", POLICY.encode()),
    (b"x-content-type-options", b"nosniff"),
    (b"x-frame-options", b"DENY"),
    (b"referrer-policy", b"same-origin"),
    (b"cross-origin-opener-policy", b"same-origin"),
    (b"cross-origin-resource-policy", b"same-origin"),
]
# Smaller responses fit into a few packets anyway.
COMPRESSED_SIZE_MIN = 8 << 10
# Matches `Accept-Encoding` if it has gzip, and its weight is not 0.
TAKES_GZIP = re.compile(r"(^|,) *gzip *(,|$|; *q=(1|0\.0*[1-9]))", re.IGNORECASE)


class _HeadSent(Exception):
    """Ends the response to a HEAD request, whose body might be an endless stream."""


class ConsoleApp:
    """An ASGI application."""

    def __init__(
        self,
        gateway: Gateway,
        sessions: Sessions,
        routes: Sequence[Route],
        limits: ConsoleLimits,
        host_names: HostNames,
    ) -> None:
        self._gateway = gateway
        self._sessions = sessions
        self._limits = limits
        self._host_names = host_names
        self._bodies = Quota("the bytes of HTTP requests under way", limits.bodies_size_max)
        self._registry = RegistryApi(gateway, limits, self._bodies)
        self.routes = [
            *sessions.routes,
            *routes,
            Route("GET", "/v1/openapi.json", self.get_description, is_public=True),
        ]
        self._patterns = [(compile_path(route.path)[0], route) for route in self.routes]
        self._description = cache(lambda: describe_api(self.routes))
        self._index = cache((files(__package__) / "page" / "index.html").read_text)
        self._elsewhere = cache((files(__package__) / "page" / "elsewhere.html").read_text)
        self._files = StaticFiles(directory=str(files(__package__) / "page"), check_dir=False)

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        request = Request(scope, receive)
        is_api = scope["path"].startswith("/v1/") or is_registry_path(scope["raw_path"])

        async def send_with_headers(message: Message) -> None:
            if "headers" in message:
                caching = (b"cache-control", b"no-store" if is_api else b"no-cache")
                now = formatdate(self._gateway.log.clock.wall_ms() / 1000, usegmt=True)
                date = (b"date", now.encode())
                message["headers"] = [*message["headers"], *HEADERS, caching, date]
            await send(message)
            if request.method == "HEAD":
                await send({"type": "http.response.body"})
                raise _HeadSent

        with ExitStack() as held:
            try:
                if request.method == "PRI":
                    # gRPC begins like this.  Its clients take 421 for the port for other nodes.
                    raise HttpRefusal(505, "protocol", "is HTTP/2, but the console speaks HTTP/1")
                if problem := host_problem(request.headers.get("host", ""), self._host_names):
                    raise HttpRefusal(421, "Host", problem)
                if self._gateway.log.shards.is_data_shard and scope["path"] not in STYLE_FILES:
                    response = self._misdirected(request)
                elif is_api:
                    response = await self._api(request, held)
                else:
                    response = await self._page(request)
            except ClientDisconnect:
                return
            except Exception as error:
                response = self._refusal(request, error)
            with suppress(_HeadSent):
                await response(_without_range(scope), receive, send_with_headers)

    async def get_description(self, call: Call) -> dict:  # type: ignore[type-arg]
        """Describe this API in OpenAPI 3.1."""
        return self._description()

    def _misdirected(self, request: Request) -> Response:
        """Return the refusal of a data shard, which names the consoles of shard 0.

        A browser gets a page with links, and a program gets JSON.
        """
        shards = self._gateway.log.shards
        urls = [
            each.console_url for each in shards.links.view(CONTROLLER).nodes if each.console_url
        ]
        if request.method == "GET" and "text/html" in request.headers.get("accept", ""):
            page = Template(self._elsewhere()).substitute(
                shard=shards.number, links=_links(urls, request.scope)
            )
            return HTMLResponse(_with_relative_links(page, request.scope), 421)
        remedy = " or ".join(urls) or "the --console-listen address of one of its nodes"
        problem = f"is a node of shard {shards.number}, and only shard 0 serves HTTP: use {remedy}"
        return self._refusal(request, HttpRefusal(421, "Host", problem))

    async def _page(self, request: Request) -> Response:
        path: str = request.scope["path"]
        try:
            if VIEWS.fullmatch(request.scope["raw_path"].decode()):
                return self._view(request)
            if re.fullmatch(r"/page(/\w[\w.-]{0,99})+", path, re.ASCII):
                file = await self._files.get_response(path.removeprefix("/page/"), request.scope)
                file.headers["accept-ranges"] = "none"
                return file
        except HTTPException as error:
            if error.status_code == 405:
                return _wrong_method(["GET", "HEAD"])
        raise HttpRefusal(404, "path", "there is no such page; the API begins with /v1/")

    def _view(self, request: Request) -> Response:
        """Return the page."""
        if request.method not in ("GET", "HEAD"):
            return _wrong_method(["GET", "HEAD"])
        return HTMLResponse(_with_relative_links(self._index(), request.scope))

    async def _api(self, request: Request, held: ExitStack) -> Response:
        _check_origin(request.headers)
        if self._gateway.services.calls.stopping:
            raise ShuttingDown(STOP_RETRY_DELAY_S)
        method = "GET" if request.method == "HEAD" else request.method
        if is_registry_path(request.scope["raw_path"]):
            scope = request.scope
            target = parse_target(method, scope["raw_path"], scope["query_string"])
            call = await self._begin(request, target.pattern.replace(" ", " /"), held)
            return _compressed(request, await self._registry.respond(call, target))
        # Match the path as it was sent, because the name of a group may contain an encoded slash.
        path = request.scope["raw_path"].decode()
        found = {
            route.method: (route, match)
            for pattern, route in self._patterns
            if (match := pattern.match(path))
        }
        if not found:
            raise HttpRefusal(404, "path", "there is no such operation: see /v1/openapi.json")
        if method not in found:
            return _wrong_method([*found, "HEAD"] if "GET" in found else list(found))
        route, match = found[method]
        request.scope["path_params"] = match.groupdict()
        call = await self._begin(request, f"{route.method} {route.path}", held, route.is_public)
        response = await route.respond(call, self._limits, self._bodies)
        if call.reading_since_s is not None:
            return ChargedResponse(self._gateway, call, response)
        return _compressed(request, response)

    async def _begin(
        self, request: Request, method: str, held: ExitStack, is_public: bool = False
    ) -> Call:
        caller = await self._sessions.identify(request, method, is_public=is_public)
        if not self._sessions.is_untrusted(caller):
            request.state.connection.trust()
        if trace := trace_in(request.headers):
            caller = replace(caller, trace=trace)
        call = Call(request, caller, method, held)
        await begin_call(self._gateway, call)
        return call

    def _refusal(self, request: Request, error: Exception) -> Response:
        status = 0
        if isinstance(error, HttpRefusal):
            status = error.status
            error = error.error
        if not isinstance(error, DistlogError) or type(error) not in CODES:
            error = incident(error, logger, self._gateway.gate.random_bytes(INCIDENT_ID_SIZE).hex())
        if isinstance(error, OutcomeUnknown) and request.method in ("GET", "HEAD"):
            # A read has no outcome, so the caller can simply repeat it.
            error = NoLeader(error.cause, RETRY_DELAY_S)
        body: object
        if is_registry_path(request.scope["raw_path"]):
            status, body = refusal_of(error, status)
            respond = registry_response
        else:
            status = status or status_of(error)
            body = error_body(error)
            respond = json_response
        headers: dict[str, Any] = {"retry-after": "1"} if status in (429, 503) else {}
        if isinstance(error, QuotaExceeded):
            headers["retry-after"] = str(math.ceil(error.retry_delay_s))
            # The registry's error body has no field for the name of the quota.
            headers["quota-exceeded"] = error.quota
        if status == 401:
            # For Basic, a browser would open a dialog of its own, and keep the password beyond a
            # logout.
            scheme = "Session" if "sec-fetch-site" in request.headers else "Basic"
            headers["www-authenticate"] = f'{scheme} realm="distlog"'
            if self._gateway.gate.tokens is not None:
                headers["www-authenticate"] += ', Bearer realm="distlog"'
        return respond(body, status, headers)


def _compressed(request: Request, response: Response) -> Response:
    """Compress a large response, if the client accepts that.

    Records do not come here: they may not shrink, and would hold up the event loop.
    """
    is_large = len(response.body) >= COMPRESSED_SIZE_MIN
    if is_large and TAKES_GZIP.search(request.headers.get("accept-encoding", "")):
        response.body = zlib.compress(response.body, level=1, wbits=16 + zlib.MAX_WBITS)
        response.headers["content-length"] = str(len(response.body))
        response.headers["content-encoding"] = "gzip"
        response.headers["vary"] = "Accept-Encoding"
    return response


def _with_relative_links(page: str, scope: Scope) -> str:
    """Let a page find its files from the path of a request, under any prefix of a proxy."""
    up = "../" * (scope["raw_path"].count(b"/") - 1)
    return page.replace('="page/', f'="{up}page/')


def _links(urls: Sequence[str], scope: Scope) -> str:
    """Return HTML with a link to the requested view at each of these consoles."""
    if not urls:
        return (
            "<p>This node knows no console there. Open the <code>--console-listen</code> address "
            "of a node of shard 0.</p>"
        )
    path = scope["raw_path"].decode("latin-1")
    view = path if VIEWS.fullmatch(path) else "/"
    return "".join(
        f'<p><a href="{html.escape(url.rstrip("/") + view)}">{html.escape(url)}</a></p>'
        for url in urls
    )


def _check_origin(headers: Headers) -> None:
    """Refuse a request that another web page has caused.

    Browsers mark such requests with `Origin` or `Sec-Fetch-Site`.  Programs send neither header.
    """
    host = headers.get("host", "").lower()
    origin = headers.get("origin")
    # A proxy may have ended TLS, so this node does not know the scheme.
    is_own = origin is None or origin.lower() in (f"http://{host}", f"https://{host}")
    if not is_own or headers.get("sec-fetch-site", "none") not in ("none", "same-origin"):
        raise HttpRefusal(403, "Origin", "other web pages may not use this API")


def _without_range(scope: Scope) -> Scope:
    """Return a request without its header `Range`, so that it gets the whole file.

    Starlette before 0.49.1 can take seconds to parse that header (CVE-2025-62727).
    """
    headers = [(name, value) for name, value in scope["headers"] if name != b"range"]
    return {**scope, "headers": headers}


def _wrong_method(allowed: Sequence[str]) -> Response:
    methods = ", ".join(allowed)
    refusal = HttpRefusal(405, "method", f"must be one of {methods}")
    return json_response(error_body(refusal.error), refusal.status, {"allow": methods})
