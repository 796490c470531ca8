"""A small S3 server on loopback, whose responses a test can delay or replace."""

import contextlib
import threading
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from urllib.parse import parse_qsl, urlsplit

from tests.support.stores import BUCKET, KEYS


def refusal(status, code):
    """Return an error that repeats the credentials, as the errors of S3 do."""
    return status, f"<Error><Code>{code}</Code><Message>{KEYS}</Message></Error>".encode()


class S3Double(ThreadingHTTPServer):
    """`with S3Double() as server` serves one bucket.  It has no bulk deletes."""

    def __init__(self, intercept=lambda _request: None, tls=None):
        """Listen on a free port.

        intercept(request): may wait, or return a status and a body.
        tls: an SSLContext.
        """
        super().__init__(("127.0.0.1", 0), _Request)
        if tls:
            self.socket = tls.wrap_socket(self.socket, server_side=True)
        self.intercept = intercept
        self.objects = {}
        self.uploads = {}
        scheme = "https" if tls else "http"
        self.endpoint = f"{scheme}://127.0.0.1:{self.server_port}"
        self.url = f"s3://{BUCKET}?endpoint={self.endpoint}"
        # Set when the server ends.  A request that waits for it hangs.
        self.ended = threading.Event()

    def __enter__(self):
        threading.Thread(target=self.serve_forever, args=(0.01,)).start()
        return self

    def __exit__(self, *_):
        self.ended.set()
        self.shutdown()
        self.server_close()


class _Request(BaseHTTPRequestHandler):
    def log_message(self, *_):
        pass

    def serve(self):
        url = urlsplit(self.path)
        self.key = url.path.removeprefix(f"/{BUCKET}").lstrip("/")
        self.query = dict(parse_qsl(url.query, keep_blank_values=True))
        self.body = self.rfile.read(int(self.headers.get("Content-Length", 0)))
        self.sent_headers = {"ETag": '"1"', "Last-Modified": "Thu, 01 Jan 2026 00:00:00 GMT"}
        status, body = self.server.intercept(self) or getattr(self, self.command.lower())()
        with contextlib.suppress(ConnectionError):
            self.send_response(status)
            for name, value in (self.sent_headers | {"Content-Length": len(body)}).items():
                self.send_header(name, value)
            self.end_headers()
            self.wfile.write(b"" if self.command == "HEAD" else body)

    do_GET = do_HEAD = do_PUT = do_POST = do_DELETE = serve

    def get(self):
        objects = self.server.objects.copy()
        if not self.key:
            row = (
                "<Contents><Key>{}</Key><Size>{}</Size>"
                "<LastModified>2026-01-01T00:00:00Z</LastModified></Contents>"
            )
            keys = [key for key in objects if key.startswith(self.query.get("prefix", ""))]
            rows = "".join(row.format(key, len(objects[key])) for key in keys)
            return 200, f"<ListBucketResult>{rows}</ListBucketResult>".encode()
        if self.key not in objects:
            return refusal(404, "NoSuchKey")
        first, last = map(int, self.headers["Range"].removeprefix("bytes=").split("-"))
        data = objects[self.key][first : last + 1]
        self.sent_headers["Content-Range"] = (
            f"bytes {first}-{first + len(data) - 1}/{len(objects[self.key])}"
        )
        return 206, data

    def head(self):
        return 200 if self.key in self.server.objects else 404, b""

    def put(self):
        if "partNumber" in self.query:
            self.server.uploads.get(self.key, {})[int(self.query["partNumber"])] = self.body
        else:
            self.server.objects[self.key] = self.body
        return 200, b""

    def post(self):
        if "uploads" in self.query:
            self.server.uploads[self.key] = {}
            return (
                200,
                b"<InitiateMultipartUploadResult><UploadId>1</UploadId>"
                b"</InitiateMultipartUploadResult>",
            )
        if "uploadId" not in self.query:
            return refusal(501, "NotImplemented")
        if self.key not in self.server.uploads:
            return refusal(404, "NoSuchUpload")
        parts = self.server.uploads.pop(self.key)
        self.server.objects[self.key] = b"".join(parts[each] for each in sorted(parts))
        return 200, b"<CompleteMultipartUploadResult><ETag>1</ETag></CompleteMultipartUploadResult>"

    def delete(self):
        (self.server.uploads if "uploadId" in self.query else self.server.objects).pop(
            self.key, None
        )
        return 204, b""
