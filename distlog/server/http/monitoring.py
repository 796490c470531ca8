"""The application of the monitoring port: a few generated pages, for GET and HEAD.

With TLS, some pages need a client certificate, and have a second version without names.
"""

import logging
from collections.abc import Awaitable, Callable, Mapping
from dataclasses import dataclass

from starlette.requests import Request
from starlette.responses import Response
from starlette.types import Receive, Scope, Send

from distlog.base.runtime import Clock
from distlog.server.http.hosts import HostNames, host_problem

logger = logging.getLogger("distlog.monitoring.http")

TEXT = "text/plain; charset=utf-8"
JSON = "application/json; charset=utf-8"
# How long a generated page is reused for all requests.
PAGE_AGE_MAX_S = 0.25
CERTIFICATE_NEEDED = (
    "this page needs a client certificate that a CA of --tls-ca has signed; with "
    "--http-open, the node shows it to everybody"
)


@dataclass(frozen=True, slots=True)
class Page:
    """A response."""

    body: bytes
    status: int = 200
    content_type: str = TEXT


def text_page(text: str, status: int = 200) -> Page:
    """Return a plain text page."""
    return Page(f"{text}\n".encode(), status)


@dataclass(frozen=True, slots=True)
class GuardedPages:
    """The pages that name topics, groups or subjects."""

    # The function that generates each page without these names, by path.
    without_names: Mapping[str, Callable[[], Page]]
    # Tells whether the holder of a certificate, in DER, gets the whole pages.
    may_see_names: Callable[[bytes], bool]


class MonitoringApp:
    """An ASGI application."""

    def __init__(
        self,
        pages: Mapping[str, Callable[[], Page]],
        clock: Clock,
        guarded: GuardedPages | None = None,
        page_age_max_s: float = PAGE_AGE_MAX_S,
        catch_up: Callable[[], Awaitable[None]] | None = None,
        preparations: Mapping[str, Callable[[], Awaitable[None]]] | None = None,
    ) -> None:
        """Create the application.

        Args:
            pages: The function that generates each page, by path.  These functions must be fast.
            guarded: The pages that need a client certificate on encrypted connections.
            catch_up: Brings the node's state up to date before a page.  It must be fast too.
            preparations: The function to await before a page is generated, by path.
        """
        self._pages = pages
        self._clock = clock
        self._guarded = guarded
        self._page_age_max_s = page_age_max_s
        self._catch_up = catch_up
        self._preparations = preparations or {}
        # The names that `Host` may have; None allows any name.
        self.host_names: HostNames | None = None
        # The last result of each function that generates a page, with its time.
        self._made: dict[Callable[[], Page], tuple[float, Page]] = {}

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        request = Request(scope)
        tls = scope["state"]["tls"]
        headers = {"cache-control": "no-store", "x-content-type-options": "nosniff"}
        if request.method not in ("GET", "HEAD"):
            page = text_page("only GET and HEAD are supported", 405)
            headers |= {"allow": "GET, HEAD", "connection": "close"}
        elif (
            "transfer-encoding" in request.headers
            or request.headers.get("content-length", "0") != "0"
        ):
            page = text_page("requests must not have a body", 413)
            headers["connection"] = "close"
        elif problem := self._host_problem(request.headers.get("host")):
            page = text_page(problem, 421)
        else:
            if self._catch_up is not None:
                await self._catch_up()
            certificate = None if tls is None else tls.getpeercert(True)
            page = await self._page(scope["path"], certificate, is_encrypted=tls is not None)
        headers["content-type"] = page.content_type
        await Response(page.body, page.status, headers)(scope, receive, send)

    def _host_problem(self, header: str | None) -> str:
        # Browsers always send the header, but some probes speak HTTP/1.0 and do not.
        if header is None or self.host_names is None:
            return ""
        return host_problem(header, self.host_names)

    async def _page(self, path: str, certificate: bytes | None, *, is_encrypted: bool) -> Page:
        make = self._pages.get(path)
        if make is None:
            return text_page(f"no such page; use one of {', '.join(self._pages)}", 404)
        guarded = self._guarded
        if is_encrypted and guarded is not None and path in guarded.without_names:
            if certificate is None:
                return text_page(CERTIFICATE_NEEDED, 403)
            if not guarded.may_see_names(certificate):
                make = guarded.without_names[path]
        now = self._clock.monotonic()
        made_at, page = self._made.get(make, (float("-inf"), None))
        if page is None or now - made_at >= self._page_age_max_s:
            try:
                if path in self._preparations:
                    await self._preparations[path]()
                page = make()
            except Exception:
                logger.exception(
                    "cannot generate a page: please report this with the following lines path=%s",
                    path,
                )
                return text_page("internal error: the log of the node has the details", 500)
            self._made[make] = (self._clock.monotonic(), page)
        return page
