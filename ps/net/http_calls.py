"""What a service is to an HTTP server: endpoints that take and give JSON, and errors with the codes of gRPC."""

from __future__ import annotations

from dataclasses import dataclass, field
from http import HTTPStatus
from typing import TYPE_CHECKING, Any, Protocol, TypeVar

import msgspec

from trilith.ps.errors import PsError

if TYPE_CHECKING:
    from collections.abc import Callable, Mapping, Sequence

    from trilith.ps.net.intake import Refused
    from trilith.ps.net.tokens import Tokens

_Request = TypeVar("_Request")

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
    """A request whose body is whole. parameters: of its path and its query. token: empty: it carries none. is_of_page: a browser
    has sent it for some web page.
    """

    body: bytes
    parameters: Mapping[str, str]
    token: bytes
    is_of_page: bool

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
    """Endpoints that share callers and limits, which are those of GrpcSettings. close: called once no call is under way."""

    name: str
    endpoints: Sequence[Endpoint]
    threads: int
    max_calls: int
    max_message_bytes: int
    tokens: Tokens | None = None
    refused: Refused | None = None
    close: Callable[[], None] = lambda: None


def decoded_json(decoder: msgspec.json.Decoder[_Request], body: bytes) -> _Request:
    """The request that a body holds. Raises HttpError."""
    if not body:
        raise HttpError("INVALID_ARGUMENT", "the call has no request; send a JSON object")
    try:
        return decoder.decode(body.removeprefix(b"\xef\xbb\xbf"))
    except (msgspec.MsgspecError, UnicodeError, RecursionError) as error:
        raise HttpError(
            "INVALID_ARGUMENT", f"the request cannot be decoded ({len(body)} bytes): {error}"
        ) from error
