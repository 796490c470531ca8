"""Object stores for tests: directories, or prefixes in the bucket of `make test-s3`.

`make test-s3` runs every test that takes the fixture `store_url`.
"""

from __future__ import annotations

import contextlib
import os
import threading
import uuid
from collections.abc import Iterator
from http.server import BaseHTTPRequestHandler, HTTPServer
from pathlib import Path

from distlog.base.disk import RealDisk
from distlog.base.object_store.interface import ObjectStore
from distlog.base.object_store.urls import open_store

# The address of the test server, which is always on loopback.
ENDPOINT_VARIABLE = "TEST_S3_ENDPOINT"
BUCKET = "tests"
KEYS = {"AWS_ACCESS_KEY_ID": "test-access-key", "AWS_SECRET_ACCESS_KEY": "test-secret-key"}


def s3_url(endpoint: str, bucket: str = BUCKET) -> str:
    assert endpoint.startswith("http://127.0.0.1:")
    return f"s3://{bucket}/{uuid.uuid4().hex}?endpoint={endpoint}&region=us-east-1"


def new_store_url(directory: Path) -> str:
    """Return the URL of an empty store.  Under `make test-s3`, KEYS are in the environment."""
    if endpoint := os.environ.get(ENDPOINT_VARIABLE):
        return s3_url(endpoint)
    directory.mkdir()
    return str(directory)


def store_at(url: str) -> ObjectStore:
    return open_store(url, RealDisk(), KEYS)


@contextlib.contextmanager
def answering(status: int, code: str) -> Iterator[str]:
    """Serve one error, which repeats the credentials as the errors of S3 do."""

    class Handler(BaseHTTPRequestHandler):
        def do_GET(self) -> None:
            body = f"<Error><Code>{code}</Code><Message>{KEYS}</Message></Error>".encode()
            self.send_response(status)
            self.send_header("Content-Length", str(len(body)))
            self.end_headers()
            self.wfile.write(body)

        def do_PUT(self) -> None:
            self.rfile.read(int(self.headers["Content-Length"]))
            self.do_GET()

    with HTTPServer(("127.0.0.1", 0), Handler) as server:
        thread = threading.Thread(target=server.serve_forever, args=(0.01,))
        thread.start()
        try:
            yield f"http://127.0.0.1:{server.server_port}"
        finally:
            server.shutdown()
            thread.join()
