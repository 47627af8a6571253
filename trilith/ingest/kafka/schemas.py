"""Decoders for a registry's schemas by ID. Each schema is fetched once, in the background."""

from __future__ import annotations

import importlib
import logging
import math
import threading
from concurrent.futures import Future, wait
from dataclasses import dataclass
from functools import partial
from typing import TYPE_CHECKING, Any, NamedTuple

from trilith.base.background import run_in_background
from trilith.ingest.errors import SourceSpecError
from trilith.ingest.kafka.decoding import BadSchemaError, NotCompiledError
from trilith.ingest.kafka.registry import NOT_INSTALLED, RegistryClient, RegistryError

if TYPE_CHECKING:
    from collections.abc import Callable, Collection

    from trilith.base.clock import Clock
    from trilith.ingest.kafka.decoding import Decoder
    from trilith.ingest.kafka.registry import Registry, Schema, SchemaFormat, SchemaId

logger = logging.getLogger(__name__)

_UNKNOWN = "the id of a schema that the registry does not know"
# A reader must serve other partitions and stop requests, so it blocks only this long and then polls.
_POLL_S = 1.0
# The total timeout of a request, even if the response trickles in.
_MOST_S = 30.0
# The retry delay after a failure.
_AGAIN_S = 0.5
_REPORTED_EVERY_S = 60.0
# A registry server may lag behind the one that a producer used. "Unknown schema" is trusted only for messages
# at least this old.
_SETTLED_US = 2_000_000
# Corrupt messages may each have a different ID.
_MOST_UNKNOWN = 10_000
_NAMES = {"avro": "Avro", "protobuf": "Protobuf", "json": "JSON"}


class UnusableMessage(NamedTuple):
    """The reason why a Kafka message was rejected, and the offending value if there is one.

    is_permanent: Whether the message can never be decoded, even if more schemas are registered.
    """

    reason: str
    value: str | None = None
    is_permanent: bool = True


@dataclass(slots=True)
class _Request:
    """A request to the schema registry, with its start time. If it failed, `again_s` is the time to retry."""

    response: Future[Any]
    requested_s: float
    requested_us: int
    again_s: float | None = None


class SchemaCache:
    """A thread-safe cache of a registry's schemas. `fault` is the registry's unresolved error, if any."""

    def __init__(self, registry: Registry, kind: SchemaFormat, topic: str, clock: Clock) -> None:
        """Create an empty cache. Raises SourceSpecError if libraries are missing or the settings are invalid."""
        self._registry = registry
        self._kind = kind
        self._clock = clock
        self._client = RegistryClient(registry, kind, topic)
        self._make_decoder = _decoder_factory(kind)

        # The lock guards changes to the three dicts. Single lookups need no lock.
        self._lock = threading.Lock()
        self._schemas: dict[SchemaId, Schema] = {}
        # For each ID that the registry did not know, the time at which it was requested.
        self._unknown_us: dict[SchemaId, int] = {}
        self._requests: dict[SchemaId, _Request] = {}
        self._reported_s = -math.inf
        self.fault: str | None = None

    def check_connection(self) -> None:
        """Check the connection. Raises RegistryError if the registry is unreachable or denies access."""
        response = run_in_background(self._client.check_connection, "registry")
        if not wait([response], _MOST_S).done:
            raise self._timeout_error()
        response.result()

    def make_decoder(
        self, schema_id: SchemaId, members: Collection[str] | None, written_us: int | None
    ) -> Decoder | UnusableMessage | None:
        """Create a decoder for a message, or return None while its schema is pending. Raises RegistryError.

        members, written_us: The top-level fields to convert (None for all), and the message's timestamp.
        """
        if schema_id not in self._schemas:
            if self._is_unknown_schema_id(schema_id, written_us):
                return UnusableMessage(_UNKNOWN, str(schema_id), is_permanent=False)
            self._fetch_schema(schema_id)

        # The fetch may have found the schema, found that it is unknown, or not finished yet.
        if schema_id in self._schemas:
            return self._build_decoder(schema_id, members)
        if self._is_unknown_schema_id(schema_id, written_us):
            return UnusableMessage(_UNKNOWN, str(schema_id), is_permanent=False)
        return None

    def log_registry_wait(self) -> None:
        """Log, at most once a minute, that messages are waiting for the registry."""
        now_s = self._clock.monotonic_s()
        if self.fault is not None and now_s >= self._reported_s + _REPORTED_EVERY_S:
            self._reported_s = now_s
            logger.warning("%s. Reading is paused, and the request is being retried", self.fault)

    def _is_unknown_schema_id(self, schema_id: SchemaId, written_us: int | None) -> bool:
        """Return whether the registry did not know a schema ID at least _SETTLED_US after the message was written."""
        requested_us = self._unknown_us.get(schema_id)
        now_us = self._clock.now_us()
        if written_us is None or written_us > now_us + _SETTLED_US:
            # The message's timestamp is unusable, so require a recent response. With this value, the test
            # below accepts a request that was sent in the last _SETTLED_US.
            written_us = now_us - 2 * _SETTLED_US
        return requested_us is not None and requested_us >= written_us + _SETTLED_US

    def _fetch_schema(self, schema_id: SchemaId) -> None:
        """Ask the registry for a schema, and cache it if it arrives quickly. Raises RegistryError."""
        request = self._get_or_send_request(schema_id)
        left_s = max(0.0, request.requested_s + _POLL_S - self._clock.monotonic_s())
        try:
            if wait([request.response], left_s).done:
                schema: Schema | None = request.response.result()
            elif self._clock.monotonic_s() > request.requested_s + _MOST_S:
                raise self._timeout_error()
            else:
                return
        except RegistryError as error:
            if request.again_s is None:
                request.again_s = self._clock.monotonic_s() + _AGAIN_S
            raise self._record_error(error) from None

        with self._lock:
            self.fault = None
            self._requests.pop(schema_id, None)
            if schema is not None:
                self._schemas[schema_id] = schema
                return
            if len(self._unknown_us) >= _MOST_UNKNOWN:
                self._unknown_us.clear()
            self._unknown_us[schema_id] = request.requested_us

    def _get_or_send_request(self, schema_id: SchemaId) -> _Request:
        """Return the pending or recently failed registry request for a schema, or send a new one."""
        with self._lock:
            request = self._requests.get(schema_id)
            now_s = self._clock.monotonic_s()
            if request is None or (request.again_s is not None and now_s >= request.again_s):
                now_us = self._clock.now_us()
                response = run_in_background(partial(self._client.schema, schema_id), "registry")
                request = self._requests[schema_id] = _Request(response, now_s, now_us)
            return request

    def _build_decoder(
        self, schema_id: SchemaId, members: Collection[str] | None
    ) -> Decoder | UnusableMessage:
        schema = self._schemas[schema_id]
        if schema.kind != self._kind:
            name = _NAMES.get(schema.kind, "another format")
            advice = f"; that takes payload: {schema.kind}" if schema.kind in _NAMES else ""
            return UnusableMessage(f"{name}, not {_NAMES[self._kind]}{advice}", str(schema_id))
        try:
            return self._make_decoder(schema, members)
        except NotCompiledError:
            reason = (
                f"{self._registry} returns schema {schema_id} as the text of a .proto file; Protobuf "
                "needs a registry version that supports ?format=serialized"
            )
            raise self._record_error(RegistryError(reason, is_transient=False)) from None
        except BadSchemaError as error:
            return UnusableMessage("of a schema that cannot be read", f"{schema_id}: {error}"[:200])

    def _timeout_error(self) -> RegistryError:
        reason = f"{self._registry} does not respond (nothing for {_MOST_S:g} s); check {self._registry.place}"
        return RegistryError(reason, is_transient=True)

    def _record_error(self, error: RegistryError) -> RegistryError:
        """Record an error and return a copy, because re-raising one instance accumulates tracebacks."""
        self.fault = error.reason
        return RegistryError(error.reason, is_transient=error.is_transient, status=error.status)


def _decoder_factory(kind: SchemaFormat) -> Callable[[Schema, Collection[str] | None], Decoder]:
    try:
        if kind == "avro":
            from trilith.ingest.kafka.avro import AvroDecoder

            return AvroDecoder
        # Schemas import google/type/… without listing it as a reference.
        importlib.import_module("google.type")

        from trilith.ingest.kafka.protobuf import ProtobufDecoder
    except ImportError as error:
        raise SourceSpecError(NOT_INSTALLED) from error
    return ProtobufDecoder
