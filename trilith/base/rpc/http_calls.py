"""The types that define an HTTP service: JSON endpoints, and errors with gRPC status codes."""

from __future__ import annotations

from contextlib import contextmanager
from dataclasses import dataclass, field
from http import HTTPStatus
from typing import TYPE_CHECKING, Annotated, Any, Protocol

import msgspec

from trilith.base.errors import PsError
from trilith.base.rpc import json_bodies
from trilith.base.rpc.service_keys import IDLE_S

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator, Mapping, Sequence

    from trilith.base.rpc.intake import Rejected
    from trilith.base.rpc.tokens import TokenChecker

# Number types for requests and responses. Without a format, OpenAPI generators use 32 bits.
Int64 = Annotated[int, msgspec.Meta(extra_json_schema={"format": "int64"})]
Double = Annotated[float, msgspec.Meta(extra_json_schema={"format": "double"})]

# The mapping from https://google.aip.dev/193. Any other code becomes 500.
STATUSES: Mapping[str, HTTPStatus] = {
    "INVALID_ARGUMENT": HTTPStatus.BAD_REQUEST,
    "UNAUTHENTICATED": HTTPStatus.UNAUTHORIZED,
    "PERMISSION_DENIED": HTTPStatus.FORBIDDEN,
    "NOT_FOUND": HTTPStatus.NOT_FOUND,
    "RESOURCE_EXHAUSTED": HTTPStatus.TOO_MANY_REQUESTS,
    "UNAVAILABLE": HTTPStatus.SERVICE_UNAVAILABLE,
    "DEADLINE_EXCEEDED": HTTPStatus.GATEWAY_TIMEOUT,
}


class HttpError(PsError):
    """An error response to an HTTP request. `code` is a gRPC status name, which determines the HTTP status.

    `status` overrides that HTTP status, and `retry_after_s` says when to retry, if known.
    """

    def __init__(
        self,
        code: str,
        message: str,
        retry_after_s: float | None = None,
        status: HTTPStatus | None = None,
    ) -> None:
        self.code = code
        self.retry_after_s = retry_after_s
        self.status = status or STATUSES.get(code, HTTPStatus.INTERNAL_SERVER_ERROR)
        super().__init__(message)


class Fault(msgspec.Struct):
    """The reason that a request failed. `code` is the name of the corresponding gRPC status."""

    code: str
    message: str


class Failure(msgspec.Struct):
    """The body of every error response."""

    error: Fault


class HttpCall(Protocol):
    """An HTTP request whose body has been received and converted to UTF-8.

    parameters: Path and query parameters. token: Empty if there is none.
    may_be_remote: Sent by a web page or passed on by a proxy, so it may come from another machine.
    """

    body: bytes
    parameters: Mapping[str, str]
    token: bytes
    may_be_remote: bool

    def is_active(self) -> bool:
        """Return whether the client is still waiting for the response."""
        ...

    def time_remaining(self) -> float | None:
        """Return the seconds until the request's deadline, or None if it has none."""
        ...


@dataclass(frozen=True, slots=True)
class Endpoint:
    """One HTTP route and its handler.

    path: The URL path, which may end in /{name}.
    method: The endpoint's name in gRPC and in metrics.
    work: The handler. It runs in a thread, and returns a `response` object or raises HttpError.
    request: The type of the request body, if any.
    query: A description of each query parameter.
    never_waits: Returns whether `work` only computes, so that brief calls may run in the event loop.
    """

    verb: str
    path: str
    method: str
    summary: str
    work: Callable[[HttpCall], object]
    response: Any
    request: Any = None
    query: Mapping[str, str] = field(default_factory=dict)
    never_waits: Callable[[], bool] = lambda: False

    @property
    def path_parameter(self) -> str:
        """The name in braces at the end of the path, or "" if there is none."""
        return self.path.partition("{")[2].removesuffix("}")


@dataclass(frozen=True, slots=True)
class HttpService:
    """A group of HTTP endpoints that share tokens and limits (see GrpcSettings).

    close: Called at shutdown, once no request is in flight.
    idle_s: The timeout for idle connections. A server with several services uses the value of the first.
    origins: The origins of the web pages that may call a service without tokens.
    """

    name: str
    endpoints: Sequence[Endpoint]
    threads: int
    max_calls: int
    max_message_bytes: int
    tokens: TokenChecker | None = None
    rejected: Rejected | None = None
    close: Callable[[], None] = lambda: None
    idle_s: float = IDLE_S
    origins: Sequence[str] = ()


def decode_json_body[Request](decoder: msgspec.json.Decoder[Request], body: bytes) -> Request:
    """Decode a JSON request body (see json_bodies.decode_request). Raises HttpError."""
    with translate_decode_errors(body):
        return json_bodies.decode_request(decoder, body)


@contextmanager
def translate_decode_errors(body: bytes) -> Iterator[None]:
    """Raise HttpError if the body is empty, or if the `with` block fails to decode it."""
    if not body:
        raise HttpError("INVALID_ARGUMENT", "the request body is empty; send a JSON object")
    try:
        yield
    except (msgspec.MsgspecError, ValueError, RecursionError) as error:
        hint = "; send UTF-8" if isinstance(error, UnicodeError) else ""
        raise HttpError(
            "INVALID_ARGUMENT", f"the request cannot be decoded ({len(body)} bytes): {error}{hint}"
        ) from error
