"""Stores on Google Cloud Storage and Azure: their clients are to create files on a condition, and do."""

from __future__ import annotations

import json
import re
import threading
from contextlib import contextmanager
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from typing import TYPE_CHECKING
from urllib.parse import parse_qs, unquote, urlsplit

import fsspec
import pytest

from trilith.ps.store.opening import open_location

if TYPE_CHECKING:
    from collections.abc import Iterator

AZURE = (
    "DefaultEndpointsProtocol=http;AccountName=test;AccountKey=dGVzdA==;"
    "BlobEndpoint=http://127.0.0.1:{port}/test;"
)
WHEN = "Thu, 24 Dec 2026 05:00:00 GMT"


class _Server(BaseHTTPRequestHandler):
    """As much of both protocols as creating and reading a file takes."""

    protocol_version = "HTTP/1.1"
    files: dict[str, bytes]
    conditions: list[str]
    lock = threading.Lock()

    def log_message(self, format: str, *args: object) -> None:  # noqa: A002
        pass

    def respond(self, status: int, body: bytes = b"", **headers: str) -> None:
        self.send_response(status)
        for name, value in {"Content_Length": str(len(body)), **headers}.items():
            self.send_header(name.replace("_", "-"), value)
        self.end_headers()
        if self.command != "HEAD":
            self.wfile.write(body)

    def store(self, name: str, data: bytes, condition: str | None, exists: int, code: str) -> bool:
        """Whether the file was written; else what `exists` and `code` say is answered."""
        with self.lock:
            if condition:
                self.conditions.append(condition)
                if name in self.files:
                    self.respond(exists, b"{}", x_ms_error_code=code)
                    return False
            self.files[name] = data
        return True

    def do_POST(self) -> None:
        """Google: a file with its description before it."""
        body = self.rfile.read(int(self.headers["Content-Length"]))
        boundary = re.search('boundary="?([^";]+)', self.headers["Content-Type"])
        assert boundary
        _, about, content, _ = body.split(b"--" + boundary[1].encode())
        name = json.loads(about.partition(b"\n\n")[2])["name"]
        condition = parse_qs(urlsplit(self.path).query).get("ifGenerationMatch", [None])[0]
        data = content.partition(b"\n\n")[2].removesuffix(b"\n")
        if self.store(name, data, condition, 412, "conditionNotMet"):
            self.respond(200, self.with_stats(name), Content_Type="application/json")

    def do_PUT(self) -> None:
        """Azure."""
        data = self.rfile.read(int(self.headers["Content-Length"]))
        name = unquote(urlsplit(self.path).path).removeprefix("/test/bucket/")
        if self.store(name, data, self.headers["If-None-Match"], 409, "BlobAlreadyExists"):
            self.respond(201, ETag='"1"', Last_Modified=WHEN)

    def do_GET(self) -> None:
        url = urlsplit(self.path)
        path, query = unquote(url.path), parse_qs(url.query)
        name = path.removeprefix("/test/bucket/").rpartition("/o/")[2]
        if query.get("comp") == ["list"]:
            self.respond(
                200,
                b"<EnumerationResults><Blobs/><NextMarker/></EnumerationResults>",
                Content_Type="application/xml",
            )
        elif path.endswith("/o"):
            self.respond(200, b'{"items": []}', Content_Type="application/json")
        elif name not in self.files:
            self.respond(404, x_ms_error_code="BlobNotFound")
        elif path.startswith("/storage/") and query.get("alt") != ["media"]:
            self.respond(200, self.with_stats(name), Content_Type="application/json")
        else:
            data = self.files[name]
            size = f"bytes 0-{len(data) - 1}/{len(data)}"
            self.respond(
                200,
                data,
                ETag='"1"',
                Last_Modified=WHEN,
                Content_Range=size,
                x_ms_blob_type="BlockBlob",
            )

    def do_HEAD(self) -> None:
        self.do_GET()

    def with_stats(self, name: str) -> bytes:
        size = str(len(self.files[name]))
        return json.dumps(
            {"name": name, "bucket": "bucket", "size": size, "generation": "1"}
        ).encode()


@contextmanager
def served() -> Iterator[tuple[int, list[str]]]:
    """Its port, and the conditions that clients have set."""
    conditions: list[str] = []
    handler = type("Handler", (_Server,), {"files": {}, "conditions": conditions})
    server = ThreadingHTTPServer(("127.0.0.1", 0), handler)
    thread = threading.Thread(target=server.serve_forever, args=(0.02,), daemon=True)
    thread.start()
    try:
        yield server.server_port, conditions
    finally:
        server.shutdown()
        server.server_close()
        thread.join()


@pytest.mark.system
@pytest.mark.parametrize(
    ("client", "scheme", "condition"), [("gcsfs", "gs", "0"), ("adlfs", "az", "*")]
)
def test_create_uses_an_if_not_exists_precondition(
    monkeypatch: pytest.MonkeyPatch, client: str, scheme: str, condition: str
) -> None:
    # Read when the client is imported: else it asks for the kind of bucket by gRPC, which this server does not speak.
    monkeypatch.setenv("GCSFS_EXPERIMENTAL_ZB_HNS_SUPPORT", "false")
    pytest.importorskip(client, reason=f"{client} is not installed")
    # Without a token, Google's client looks for one on the network of the machine.
    monkeypatch.setitem(fsspec.config.conf, "gs", {"token": "anon"})
    with served() as (port, conditions):
        monkeypatch.setenv("STORAGE_EMULATOR_HOST", f"http://127.0.0.1:{port}")
        monkeypatch.setenv("AZURE_STORAGE_CONNECTION_STRING", AZURE.format(port=port))
        first, other = (open_location(f"{scheme}://bucket/store") for _ in range(2))
        assert first.create("claims/a", b"first")
        assert not other.create("claims/a", b"second")
        assert first.create("claims/b", b"first")
        assert other.read("claims/a") == b"first"
        assert conditions == [condition] * 3
