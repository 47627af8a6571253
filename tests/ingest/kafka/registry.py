"""A schema registry on loopback, and messages as Confluent's serializers write them with it."""

from __future__ import annotations

import json
import tempfile
import threading
from contextlib import contextmanager
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from importlib import import_module
from pathlib import Path
from typing import TYPE_CHECKING, Any
from urllib.parse import parse_qs, unquote, urlsplit
from uuid import UUID

import pytest

if TYPE_CHECKING:
    import ssl
    from collections.abc import Callable, Iterator, Mapping

# What .proto files of tests may import, those first that others need.
_BUILT_IN = [
    *(
        f"google.protobuf.{name}_pb2"
        for name in ("descriptor", "timestamp", "duration", "wrappers", "struct")
    ),
    *(f"google.type.{name}_pb2" for name in ("date", "timeofday", "decimal")),
    "confluent_kafka.schema_registry.confluent.type.decimal_pb2",
]
# A time of messages at which every registry has long known of their schemas.
LONG_AGO_MS = 1_700_000_000_000


class FakeRegistry:
    """Keeps schemas as they are registered.

    requested: the paths of all questions. authorization: the header that they need; None: none. answer: status and body of
    every answer, instead of the right one. compiles: whether it knows ?format=serialized. is_open: while it is not, questions
    about schemas hang.
    """

    def __init__(self) -> None:
        self.url = ""
        self.requested: list[str] = []
        self.authorization: str | None = None
        self.response: tuple[int, Any] | None = None
        self.compiles = True
        self.is_open = threading.Event()
        self.is_open.set()
        self.schemas: dict[int, dict[str, Any]] = {}
        self.subjects: dict[str, list[int]] = {}

    def register(self, subject: str, schema: Mapping[str, Any]) -> dict[str, Any]:
        own = {key: schema[key] for key in ("schema", "schemaType", "references") if key in schema}
        if own.get("schemaType") == "AVRO":
            del own["schemaType"]
        known = [number for number, schema in self.schemas.items() if schema == own]
        number = known[0] if known else max(self.schemas, default=0) + 1
        self.schemas[number] = own
        versions = self.subjects.setdefault(subject, [])
        if number not in versions:
            versions.append(number)
        about = {"subject": subject, "version": versions.index(number) + 1}
        return {**own, **about, "id": number, "guid": str(UUID(int=number))}

    def get(self, path: list[str], query: Mapping[str, list[str]]) -> tuple[int, Any]:
        match path:
            case ["schemas", "types"]:
                return 200, ["AVRO", "JSON", "PROTOBUF"]
            case ["schemas", "ids" | "guids" as by, name]:
                self.is_open.wait(60)
                number, about = int(name) if by == "ids" else UUID(name).int, {}
                if number not in self.schemas:
                    return 404, {"error_code": 40403, "message": "Schema not found"}
            case ["schemas", "ids", name, "subjects"]:
                return 200, [subject for subject, ids in self.subjects.items() if int(name) in ids]
            case ["subjects", subject, "versions", version]:
                if subject not in self.subjects:
                    return 404, {"error_code": 40401, "message": "Subject not found"}
                number = self.subjects[subject][int(version) - 1]
                about = {"subject": subject, "version": int(version), "id": number}
            case _:
                return 404, {"error_code": 404, "message": "HTTP 404 Not Found"}
        found = {**self.schemas[number], **about}
        is_compiled = self.compiles and query.get("format") == ["serialized"]
        if found.get("schemaType") == "PROTOBUF" and not is_compiled:
            found["schema"] = 'syntax = "proto3";\nmessage Click {}\n'
        return 200, found

    def client(self) -> Any:
        from confluent_kafka.schema_registry import SchemaRegistryClient

        return SchemaRegistryClient({"url": self.url})

    def avro(
        self, schema: Any, references: Mapping[str, Any] | None = None, **settings: Any
    ) -> Callable[..., bytes]:
        """What makes a message of a record. references: schemas by name."""
        from confluent_kafka.schema_registry import Schema, SchemaReference
        from confluent_kafka.schema_registry.avro import AvroSerializer

        named = [
            SchemaReference(
                name, name, self.register(name, {"schema": json.dumps(reference)})["version"]
            )
            for name, reference in (references or {}).items()
        ]
        whole = Schema(json.dumps(schema), "AVRO", named)
        return _writer(AvroSerializer(self.client(), whole, conf=settings))

    def protobuf(self, kind: Any, **settings: Any) -> Callable[..., bytes]:
        """What makes a message of one of a class, or of its fields by name."""
        from confluent_kafka.schema_registry.protobuf import ProtobufSerializer

        write = _writer(ProtobufSerializer(kind, self.client(), settings))
        return lambda message, *more: write(
            kind(**message) if isinstance(message, dict) else message, *more
        )


def _writer(serializer: Any) -> Callable[..., bytes]:
    from confluent_kafka.serialization import MessageField, SerializationContext

    def write(record: Any, headers: Any = None) -> bytes:
        context = SerializationContext("clicks", MessageField.VALUE, headers)
        message: bytes = serializer(record, context)
        return message

    return write


class _Handler(BaseHTTPRequestHandler):
    server: Any

    def do_GET(self) -> None:
        registry, url = self.server.registry, urlsplit(self.path)
        registry.requested.append(url.path)
        given = self.headers["Authorization"]
        if registry.authorization not in (None, given):
            # As some gateways do, it repeats what it was sent.
            self._send(401, {"error_code": 401, "message": f"Unauthorized: {given}"})
        else:
            path = [unquote(part) for part in url.path.split("/")[1:]]
            self._send(*(registry.response or registry.get(path, parse_qs(url.query))))

    def do_POST(self) -> None:
        body = self.rfile.read(int(self.headers["Content-Length"]))
        if self.path == "/token":
            self._send(200, {"access_token": "of-oauth", "token_type": "Bearer", "expires_in": 600})
            return
        subject = unquote(urlsplit(self.path).path.split("/")[2])
        self._send(200, self.server.registry.register(subject, json.loads(body)))

    def _send(self, status: int, response: Any) -> None:
        body = response if isinstance(response, bytes) else json.dumps(response).encode()
        self.send_response(status)
        self.send_header("Content-Length", str(len(body)))
        self.end_headers()
        self.wfile.write(body)

    def log_message(self, *_: Any) -> None:
        pass


@contextmanager
def fake_registry(
    tls: ssl.SSLContext | None = None, kind: type[FakeRegistry] = FakeRegistry
) -> Iterator[Any]:
    """A new one, until it is left."""
    pytest.importorskip("fastavro", reason="needs trilith[registry]")
    registry = kind()
    with ThreadingHTTPServer(("127.0.0.1", 0), _Handler) as server:
        server.registry = registry  # type: ignore[attr-defined]
        if tls is not None:
            server.socket = tls.wrap_socket(server.socket, server_side=True)
        registry.url = f"{'http' if tls is None else 'https'}://127.0.0.1:{server.server_port}"
        threading.Thread(target=server.serve_forever, args=(0.01,), daemon=True).start()
        try:
            yield registry
        finally:
            registry.is_open.set()
            server.shutdown()


def avro_record(name: str, /, **fields: Any) -> dict[str, Any]:
    """The Avro schema of a record, by the types of its fields."""
    return {
        "type": "record",
        "name": name,
        "fields": [{"name": field, "type": kind} for field, kind in fields.items()],
    }


def avro_logical_type(kind: str, name: str, /, **more: Any) -> dict[str, Any]:
    """The Avro schema of a logical type."""
    return {"type": kind, "logicalType": name, **more}


def compile_protos(**files: str) -> Callable[[str], Any]:
    """The classes of messages by name, as protoc makes them of the texts of NAME.proto."""
    from google.protobuf import descriptor_pb2, descriptor_pool, message_factory
    from grpc_tools import protoc

    known = descriptor_pb2.FileDescriptorSet()
    for module in _BUILT_IN:
        known.file.add().ParseFromString(import_module(module).DESCRIPTOR.serialized_pb)
    with tempfile.TemporaryDirectory() as name:
        folder = Path(name)
        (folder / "known").write_bytes(known.SerializeToString())
        for file, text in files.items():
            (folder / f"{file}.proto").write_text(text)
        options = [f"-I{folder}", f"--descriptor_set_in={folder / 'known'}", "--include_imports"]
        made = [f"-o{folder / 'made'}", *(f"{file}.proto" for file in files)]
        assert protoc.main(["protoc", *options, *made]) == 0
        found = descriptor_pb2.FileDescriptorSet.FromString((folder / "made").read_bytes())
    pool: Any = descriptor_pool.DescriptorPool()
    for proto in found.file:
        pool.Add(proto)
    return lambda name: message_factory.GetMessageClass(pool.FindMessageTypeByName(name))
