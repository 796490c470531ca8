"""Makes the exporter that sends spans to a collector.  Importing it loads an HTTP client."""

from typing import Any

import requests
from opentelemetry.exporter.otlp.proto.http.trace_exporter import OTLPSpanExporter
from requests.adapters import HTTPAdapter
from urllib3.util.ssl_ import create_urllib3_context

from distlog.base.https import pin_verify_flags


def otlp_exporter() -> OTLPSpanExporter:
    """Return an exporter that the standard variables configure."""
    session = requests.Session()
    session.mount("https://", _PinnedAdapter())
    return OTLPSpanExporter(session=session)


class _PinnedAdapter(HTTPAdapter):
    """Replaces the TLS context of urllib3, whose flags are stricter than a node's own."""

    def __init__(self) -> None:
        # urllib3 loads the authorities and the client's certificate into this context.
        self._context = create_urllib3_context()
        pin_verify_flags(self._context)
        super().__init__()

    def init_poolmanager(self, *arguments: Any, **options: Any) -> None:
        super().init_poolmanager(*arguments, ssl_context=self._context, **options)

    def proxy_manager_for(self, proxy: str, **options: Any) -> Any:
        return super().proxy_manager_for(proxy, ssl_context=self._context, **options)
