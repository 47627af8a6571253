"""A small S3 server on the loopback with the habits of those that are not Amazon's."""

from __future__ import annotations

import threading
from contextlib import contextmanager
from dataclasses import dataclass, field
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from typing import TYPE_CHECKING
from urllib.parse import parse_qs, unquote, urlsplit
from xml.sax.saxutils import escape

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator

WHEN = "Thu, 24 Dec 2026 05:00:00 GMT"


@dataclass
class Dialect:
    """What a server does. condition: with If-None-Match: heed, ignore, or refuse.

    rejected: headers it does not know, by their beginnings. asks_for_checksum: as buckets that lock objects do.
    answers: given in place of its own, once each: status and code of an error. before_put: called first.
    """

    condition: str = "heed"
    rejected: tuple[str, ...] = ()
    asks_for_checksum: bool = False
    answers: list[tuple[int, str]] = field(default_factory=list)
    before_put: Callable[[str], None] = lambda _: None
    files: dict[str, bytes] = field(default_factory=dict)
    puts: int = 0


@contextmanager
def s3_dialect(dialect: Dialect) -> Iterator[dict[str, str]]:
    """Serves while the context lasts; yields the environment that clients need."""
    server = ThreadingHTTPServer(("127.0.0.1", 0), _handler(dialect))
    thread = threading.Thread(target=server.serve_forever, args=(0.02,), daemon=True)
    thread.start()
    try:
        yield {
            "AWS_ENDPOINT_URL": f"http://127.0.0.1:{server.server_port}",
            "AWS_ACCESS_KEY_ID": "test",
            "AWS_SECRET_ACCESS_KEY": "test",
            "AWS_DEFAULT_REGION": "us-east-1",
        }
    finally:
        server.shutdown()
        server.server_close()
        thread.join()


def _handler(dialect: Dialect) -> type[BaseHTTPRequestHandler]:
    lock = threading.Lock()

    class Handler(BaseHTTPRequestHandler):
        protocol_version = "HTTP/1.1"

        def log_message(self, format: str, *args: object) -> None:  # noqa: A002
            pass

        def respond(self, status: int, body: bytes = b"", **headers: str) -> None:
            self.send_response(status)
            for name, value in headers.items():
                self.send_header(name.replace("_", "-"), value)
            if "Content_Length" not in headers:
                self.send_header("Content-Length", str(len(body)))
            self.end_headers()
            if self.command != "HEAD":
                self.wfile.write(body)

        def fail(self, status: int, code: str, message: str = "no") -> None:
            self.respond(
                status,
                f"<Error><Code>{code}</Code><Message>{message}</Message></Error>".encode(),
                Content_Type="application/xml",
            )

        def do_PUT(self) -> None:
            data = self.rfile.read(int(self.headers["Content-Length"] or 0))
            name = unquote(urlsplit(self.path).path)
            dialect.before_put(name)
            given = [header.lower() for header in self.headers]
            condition = self.headers.get("If-None-Match")
            with lock:
                dialect.puts += 1
                if dialect.answers:
                    self.fail(*dialect.answers.pop(0))
                elif any(
                    header.startswith(dialect.rejected) for header in given if dialect.rejected
                ):
                    self.fail(501, "NotImplemented", "A header you provided is not implemented")
                elif condition and dialect.condition == "refuse":
                    self.fail(501, "NotImplemented", "If-None-Match is not implemented")
                elif dialect.asks_for_checksum and "x-amz-checksum-crc32" not in given:
                    self.fail(400, "InvalidRequest", "Content-MD5 OR x-amz-checksum- is required")
                elif condition and dialect.condition == "heed" and name in dialect.files:
                    self.fail(412, "PreconditionFailed")
                else:
                    dialect.files[name] = data
                    self.respond(200, ETag='"no-md5"')

        def do_GET(self) -> None:
            url = urlsplit(self.path)
            query = parse_qs(url.query)
            if "list-type" in query:
                self.respond(200, self.listing(url.path, query["prefix"][0]).encode())
            elif unquote(url.path) in dialect.files:
                data = dialect.files[unquote(url.path)]
                size = str(len(data))
                self.respond(200, data, Content_Length=size, ETag='"no-md5"', Last_Modified=WHEN)
            else:
                self.fail(404, "NoSuchKey")

        def do_HEAD(self) -> None:
            self.do_GET()

        def listing(self, bucket: str, prefix: str) -> str:
            start = f"{bucket.rstrip('/')}/"
            found = "".join(
                f"<Contents><Key>{escape(name.removeprefix(start))}</Key><Size>{len(data)}</Size>"
                "<LastModified>2026-12-24T05:00:00.000Z</LastModified></Contents>"
                for name, data in sorted(dialect.files.items())
                if name.startswith(start + prefix)
            )
            return f"<ListBucketResult><IsTruncated>false</IsTruncated>{found}</ListBucketResult>"

    return Handler
