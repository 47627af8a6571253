"""What a service is to an HTTP server: endpoints that take and give JSON, and errors with the codes of gRPC."""

from __future__ import annotations

from contextlib import contextmanager
from dataclasses import dataclass, field
from http import HTTPStatus
from typing import TYPE_CHECKING, Annotated, Any, Protocol, TypeVar

import msgspec

from trilith.base.errors import PsError
from trilith.base.rpc import json_bodies

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator, Mapping, Sequence

    from trilith.base.rpc.intake import Refused
    from trilith.base.rpc.tokens import Tokens

_Request = TypeVar("_Request")

# The default timeout between two requests of a connection. A load balancer must close first, or it sends requests into a
# closing connection. Google's waits 600 s.
IDLE_S = 620.0

# The numbers of requests and responses. Without a format, OpenAPI generators use 32 bits.
Int64 = Annotated[int, msgspec.Meta(extra_json_schema={"format": "int64"})]
Double = Annotated[float, msgspec.Meta(extra_json_schema={"format": "double"})]

# As https://google.aip.dev/193 has them; any other code is 500.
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
    """A call is not answered. code: the name of a gRPC status. retry_after_s: when the same call may be let in; None: unknown.
    status: instead of the code's own.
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
    """Why a call was not answered. `code` is the name of the status that gRPC has for it."""

    code: str
    message: str


class Failure(msgspec.Struct):
    """The body of every answer but 200."""

    error: Fault


class HttpCall(Protocol):
    """A request whose body has arrived, in UTF-8.

    parameters: of its path and its query. token: empty if it has none. is_of_page: a browser sent it for a web page.
    is_forwarded: a proxy passed it on, so it may come from another machine.
    """

    body: bytes
    parameters: Mapping[str, str]
    token: bytes
    is_of_page: bool
    is_forwarded: bool

    def is_active(self) -> bool:
        """Whether its caller still waits."""
        ...

    def time_remaining(self) -> float | None:
        """Seconds until its deadline; None: it has none."""
        ...


@dataclass(frozen=True, slots=True)
class Endpoint:
    """path: may end in /{name}. method: what gRPC and metrics call it. work: runs in a thread, gives a `response`, and raises
    HttpError. request: the type of the body; None: there is none. query: what each parameter of the query is for.
    """

    verb: str
    path: str
    method: str
    summary: str
    work: Callable[[HttpCall], object]
    response: Any
    request: Any = None
    query: Mapping[str, str] = field(default_factory=dict)


@dataclass(frozen=True, slots=True)
class HttpService:
    """Endpoints that share their callers and the limits of GrpcSettings. close: called once no call is in flight.

    idle_s: the timeout between two requests of a connection. A server uses that of its first service.
    """

    name: str
    endpoints: Sequence[Endpoint]
    threads: int
    max_calls: int
    max_message_bytes: int
    tokens: Tokens | None = None
    refused: Refused | None = None
    close: Callable[[], None] = lambda: None
    idle_s: float = IDLE_S


def decoded_json(decoder: msgspec.json.Decoder[_Request], body: bytes) -> _Request:
    """Decode the request in a body (see base.rpc.json_bodies.decode). Raises HttpError."""
    with decoding(body):
        return json_bodies.decode(decoder, body)


@contextmanager
def decoding(body: bytes) -> Iterator[None]:
    """Raise HttpError if the body is empty, or the block fails to decode it."""
    if not body:
        raise HttpError("INVALID_ARGUMENT", "the call has no request; send a JSON object")
    try:
        yield
    except (msgspec.MsgspecError, ValueError, RecursionError) as error:
        hint = "; send UTF-8" if isinstance(error, UnicodeError) else ""
        raise HttpError(
            "INVALID_ARGUMENT", f"the request cannot be decoded ({len(body)} bytes): {error}{hint}"
        ) from error
