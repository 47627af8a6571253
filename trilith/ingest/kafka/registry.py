"""A schema registry client that translates failures into actionable errors."""

from __future__ import annotations

import base64
import re
import ssl
from dataclasses import dataclass, field
from http import HTTPStatus
from typing import TYPE_CHECKING, Any, Literal, NamedTuple
from uuid import UUID

from trilith.base.errors import OperationalError
from trilith.base.redaction import is_secret_name, redact_text, redact_url
from trilith.ingest.errors import SourceSpecError, WorkerError

if TYPE_CHECKING:
    from collections.abc import Callable, Mapping

SchemaFormat = Literal["avro", "protobuf"]
# A 4-byte prefix of the message, or a UUID in one of its headers.
SchemaId = int | UUID

NOT_INSTALLED = (
    "decoding Avro or Protobuf needs packages that are not installed; install Trilith with the "
    "'registry' extra"
)
_CALL_TIMEOUT_S = 10.0
# The registry's error code for an unknown schema. Any other 404 may come from a wrong server.
_NO_SUCH_SCHEMA = 40403
# The error codes for an unknown subject and an unknown version.
_NO_SUCH_REFERENCE = ("40401", "40402")
_LATER = (HTTPStatus.REQUEST_TIMEOUT, HTTPStatus.TOO_MANY_REQUESTS)
_NOT_ALLOWED = (HTTPStatus.UNAUTHORIZED, HTTPStatus.FORBIDDEN)
# The limit on a schema's references, including indirect ones.
_MOST_REFERENCES = 1_000
_SHOWN_CHARS = 200
# A subject outside the default context starts with the context's name: ":.eu:clicks-value".
_CONTEXT = re.compile(r":\.[^:]*:")


class RegistryError(WorkerError, OperationalError):
    """A schema could not be fetched from the registry. If `is_transient` is True, a retry may succeed."""

    def __init__(self, reason: str, *, is_transient: bool, status: int | None = None) -> None:
        self.reason = reason
        self.is_transient = is_transient
        self.status = status
        super().__init__(reason)


@dataclass(frozen=True, slots=True)
class Registry:
    """The URL and client settings of a schema registry. Settings may hold passwords and are never printed.

    place: The job-file key that configures the registry, for error messages.
    max_record_bytes: The size of the largest message that is decoded.
    """

    url: str
    settings: Mapping[str, str] = field(default_factory=dict, repr=False)
    place: str = "source.registry"
    max_record_bytes: int = 1 << 20

    def __str__(self) -> str:
        return f"the schema registry at {redact_url(self.url)}"


class Schema(NamedTuple):
    """A schema from the registry (Avro, Protobuf or JSON), with the text of each schema that it imports."""

    kind: str
    text: str
    references: Mapping[str, str]


class RegistryClient:
    """A blocking, thread-safe schema registry client that does not retry."""

    def __init__(self, registry: Registry, kind: SchemaFormat, topic: str) -> None:
        """Create the client. Raises SourceSpecError if its library is missing or the settings are invalid."""
        try:
            from confluent_kafka.schema_registry import SchemaRegistryClient, SchemaRegistryError
        except ImportError as error:
            raise SourceSpecError(NOT_INSTALLED) from error
        self._registry = registry
        self._kind = kind
        # An ID is unique only within a context. The registry finds the context by the subject.
        self._subject = f"{topic}-value"
        # Request compiled descriptors, so that no .proto parser is needed.
        self._schema_format = "serialized" if kind == "protobuf" else None
        self._error_type = SchemaRegistryError

        settings = {"url": registry.url, "timeout": _CALL_TIMEOUT_S, "max.retries": 0}
        try:
            self._client: Any = SchemaRegistryClient({**settings, **registry.settings})
        except (ValueError, TypeError, OSError) as error:
            raise SourceSpecError(
                f"the schema registry client rejects its settings: {self._redact_error(error)}; check "
                f"{registry.place}.tls and settings"
            ) from None

    def check_connection(self) -> None:
        """Check the connection. Raises RegistryError if the registry is unreachable or denies access."""
        self._call_or_none(self._client.get_schema_types)

    def schema(self, schema_id: SchemaId) -> Schema | None:
        """Fetch a schema and the schemas that it references, or return None if the ID is unknown.

        References are fetched only if the schema has the expected format. Raises RegistryError.
        """
        # `subject` ends up as the subject under which the schema was found, or None if it was found without one.
        if isinstance(schema_id, UUID):
            fetched = self._call_registry(
                self._client.get_schema_by_guid, str(schema_id), fmt=self._schema_format
            )
            subject = None
        else:
            subject = self._subject
            fetched = self._call_or_none(
                self._client.get_schema, schema_id, subject, fmt=self._schema_format
            )
            if fetched is None:
                # The producer may name its subjects after the record instead of the topic.
                subject = None
                fetched = self._call_registry(
                    self._client.get_schema, schema_id, fmt=self._schema_format
                )
        if fetched is None:
            return None

        kind = str(fetched.schema_type or "avro").lower()
        if kind != self._kind or not fetched.references:
            return Schema(kind, self._schema_text(fetched), {})
        context = "" if subject is None else self._schema_context(schema_id)
        return Schema(
            kind, self._schema_text(fetched), self._fetch_references(fetched, schema_id, context)
        )

    def _schema_context(self, schema_id: SchemaId) -> str:
        """Return a schema ID's registry context (a namespace such as ":.eu:"), or "" for the default."""
        subjects = self._call_or_none(
            self._client.get_subjects_by_schema_id, schema_id, self._subject, deleted=True
        )
        return _subject_context(subjects[0]) if subjects and isinstance(subjects, list) else ""

    def _fetch_references(self, schema: Any, schema_id: SchemaId, context: str) -> dict[str, str]:
        """Fetch the texts of all schemas that a schema references, directly or indirectly, by name."""
        texts: dict[str, str] = {}
        # Each reference is queued with the context of the schema that names it, which applies unless its subject
        # has a context of its own. The loop appends indirect references to this list.
        waiting = [(reference, context) for reference in schema.references]
        for reference, parent_context in waiting:
            if reference.name in texts:
                continue
            subject = (
                reference.subject
                if _subject_context(reference.subject)
                else f"{parent_context}{reference.subject}"
            )

            # Old messages may still need a version that was deleted.
            version = self._call_registry(
                self._client.get_version,
                subject,
                reference.version,
                deleted=True,
                fmt=self._schema_format,
            )
            if version is None or len(texts) == _MOST_REFERENCES:
                raise RegistryError(
                    f"{self._registry} did not return every schema that schema {schema_id} refers to, "
                    f"such as version {reference.version} of {subject}; register the missing schema again",
                    is_transient=False,
                )

            texts[reference.name] = self._schema_text(version.schema)
            inner_context = _subject_context(subject) or _subject_context(version.subject)
            waiting += [(inner, inner_context) for inner in version.schema.references or ()]
        return texts

    def _call_or_none(self, method: Callable[..., Any], *arguments: object, **named: object) -> Any:
        """Call the registry, and return None if the response is 403 Forbidden or 404 Not Found."""
        try:
            return self._call_registry(method, *arguments, **named)
        except RegistryError as error:
            if error.status not in (HTTPStatus.FORBIDDEN, HTTPStatus.NOT_FOUND):
                raise
        return None

    def _schema_text(self, schema: Any) -> str:
        if not isinstance(schema.schema_str, str):
            raise self._unexpected_response("no schema text")
        return schema.schema_str

    def _call_registry(
        self, method: Callable[..., Any], *arguments: object, **named: object
    ) -> Any:
        """Call the registry, and return None if the schema is unknown. Errors are raised without credentials."""
        place = self._registry.place
        try:
            return method(*arguments, **named)
        except self._error_type as error:
            status = error.http_status_code
            code = error.error_code
        except ValueError, KeyError, TypeError, AttributeError:
            raise self._unexpected_response(
                "a response that is not from a schema registry"
            ) from None
        except Exception as error:  # noqa: BLE001  # of whichever library speaks HTTP for Confluent's
            if _is_tls_error(error):
                reason = f"TLS with {self._registry} failed ({self._redact_error(error)}); check {place}.url and tls"
                raise RegistryError(reason, is_transient=False) from None
            reason = (
                f"{self._registry} does not respond ({self._redact_error(error)}); check {place}"
            )
            raise RegistryError(reason, is_transient=True) from None

        if code == _NO_SUCH_SCHEMA:
            return None
        if status in _LATER or status >= HTTPStatus.INTERNAL_SERVER_ERROR:
            reason = f"{self._registry} is temporarily unavailable (HTTP {status}); check its log"
            raise RegistryError(reason, is_transient=True, status=status)
        if status in _NOT_ALLOWED:
            reason = (
                f"{self._registry} denies access (HTTP {status}); check {place}.username and password, "
                "or token, and their permission to read schemas"
            )
            raise RegistryError(reason, is_transient=False, status=status)
        if status == HTTPStatus.NOT_FOUND and str(code) in _NO_SUCH_REFERENCE:
            return None
        raise self._unexpected_response(f"HTTP {status}", status)

    def _unexpected_response(self, what: str, status: int | None = None) -> RegistryError:
        reason = f"{self._registry} returned {what}; check {self._registry.place}.url"
        return RegistryError(reason, is_transient=False, status=status)

    def _redact_error(self, error: Exception) -> str:
        settings = self._registry.settings
        secrets = [value for name, value in settings.items() if is_secret_name(name) and value]
        if login := settings.get("basic.auth.user.info"):
            password = login.partition(":")[2]
            encoded_login = base64.b64encode(login.encode()).decode()
            secrets += filter(None, [password, encoded_login])
        return redact_text(str(error) or type(error).__name__, *secrets)[:_SHOWN_CHARS]


def _subject_context(subject: object) -> str:
    match = _CONTEXT.match(str(subject))
    return "" if match is None else match[0]


def _is_tls_error(error: BaseException | None) -> bool:
    """Return whether an error is a TLS negotiation failure, as opposed to a dropped connection."""
    while error is not None:
        if isinstance(error, ssl.SSLError):
            return type(error) in (ssl.SSLError, ssl.SSLCertVerificationError)
        error = error.__cause__ or error.__context__
    return False
