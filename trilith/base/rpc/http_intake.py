"""Admission control for HTTP requests, in the same steps as for gRPC in base.rpc.intake.

1. The token and the origin are checked before any of the body is read.
2. The body is received, within the message size limit and the memory budget for all in-flight bodies.
3. The request waits for a thread, or is rejected if the queue is too long or too slow. Brief requests run in
   the event loop instead while few others wait and no long one runs (base.rpc.brief_calls).

A request may be *brief* if its body is small and its endpoint never waits. All other requests count as *long*.
"""

from __future__ import annotations

import asyncio
import math
import threading
from dataclasses import dataclass
from http import HTTPStatus
from queue import SimpleQueue
from typing import TYPE_CHECKING, NoReturn

import grpc

from trilith.base.rpc import web
from trilith.base.rpc.addresses import host_of, is_loopback
from trilith.base.rpc.backlog import BacklogEstimator
from trilith.base.rpc.brief_calls import MOST_BYTES, MOST_WAITING, FastCallStreak
from trilith.base.rpc.http_calls import HttpError, translate_decode_errors
from trilith.base.rpc.json_bodies import as_utf8
from trilith.base.rpc.metadata import bearer_token

if TYPE_CHECKING:
    from collections.abc import Callable, Mapping

    from aiohttp.web import BaseRequest

    from trilith.base.clock import Clock
    from trilith.base.rpc.http_calls import Endpoint, HttpService

TIMEOUT_HEADER = "Timeout-Ms"
_LONGEST_TIMEOUT_MS = 86_400_000
# Most proxies add one of these. nginx adds none by default (docs/reference/http-api.md).
_PROXY_HEADERS = ("Forwarded", "Via", "X-Forwarded-For", "X-Forwarded-Host", "X-Real-IP")
# In-flight request bodies may total this many times the maximum message size.
_LARGEST_AT_ONCE = 64
# Bodies up to this size are always admitted, so that stalled large uploads cannot block normal requests.
_SMALL_BYTES = 64 << 10
# The retry delay suggested to clients when the server is at capacity.
_RETRY_AFTER_S = 0.05


@dataclass(slots=True)
class _Call:
    """An implementation of base.rpc.http_calls.HttpCall. `size` counts the body bytes received."""

    parameters: Mapping[str, str]
    token: bytes
    may_be_remote: bool
    deadline_s: float | None
    clock: Clock
    transport: asyncio.Transport | None
    body: bytes = b""
    charset: str | None = None
    size: int = 0
    may_be_brief: bool = False

    def is_active(self) -> bool:
        left_s = self.time_remaining()
        is_connected = self.transport is not None and not self.transport.is_closing()
        return is_connected and (left_s is None or left_s > 0)

    def time_remaining(self) -> float | None:
        return None if self.deadline_s is None else self.deadline_s - self.clock.monotonic_s()


class HttpAdmissionControl:
    """Admission control for one HTTP service. It runs in the event loop, and runs endpoints in threads."""

    def __init__(self, service: HttpService, clock: Clock) -> None:
        self._service = service
        self._clock = clock
        # Each entry is a call with the future for its response. None tells one thread to stop.
        self._queue: SimpleQueue[tuple[Endpoint, _Call, asyncio.Future[object]] | None] = (
            SimpleQueue()
        )
        self._backlog = BacklogEstimator(clock, self._queue.qsize)
        self._thread_count = 0
        # The admitted calls, those of them that may take long, and the bytes of all bodies in flight.
        # Only the event loop changes these counts, so they need no lock.
        self._calls = 0
        self._long_calls = 0
        self._bytes = 0
        # This tracks whether the recent calls that might have been brief really were.
        self._streak = FastCallStreak(clock)

    async def respond(
        self,
        endpoint: Endpoint,
        request: BaseRequest,
        parameters: Mapping[str, str],
        arrived: Callable[[], None],
    ) -> object:
        """Admit a request and return the endpoint's response. Raises HttpError or the endpoint's error.

        arrived: Called once the request has been fully received.
        """
        headers = request.headers
        bearer = headers.get("Authorization", "").encode(errors="surrogateescape")
        token = bearer_token((("authorization", bearer),))
        self._check_token(endpoint, token)  # step 1
        self.check_origin(endpoint, headers)

        deadline_s = self._parse_deadline_s(endpoint, headers.get(TIMEOUT_HEADER))
        call = _Call(
            parameters,
            token,
            may_be_remote="Origin" in headers or any(name in headers for name in _PROXY_HEADERS),
            deadline_s=deadline_s,
            clock=self._clock,
            transport=request.transport,
        )

        try:
            if request.body_exists:
                await self._read_body(endpoint, request, call)  # step 2
            arrived()
            return await self._admit_and_run(endpoint, call)  # step 3
        finally:
            self._bytes -= call.size

    def allowed_origin(self, origin: str) -> str | None:
        """Return Access-Control-Allow-Origin for a web page, or None if the page may not call the service."""
        if self._service.tokens is not None:
            return "*"  # a browser never adds a bearer token by itself
        return origin if origin in self._service.origins else None

    def check_origin(self, endpoint: Endpoint, headers: Mapping[str, str]) -> None:
        """Raise HttpError if a foreign web page sent the request. Browsers add Origin to every POST."""
        origin = headers.get("Origin")
        if origin is None or self.allowed_origin(origin):
            return

        scheme, _, address = origin.partition("://")
        has_port = address.rpartition(":")[2].isdigit()
        host = host_of(address) if has_port else address
        is_same_origin = (
            address == headers.get("Host") or headers.get("Sec-Fetch-Site") == "same-origin"
        )
        # Without TLS, any page can point its own name at this server (DNS rebinding).
        is_own_page = is_same_origin and (scheme == "https" or is_loopback(host))
        if not is_own_page:
            why = (
                f"web pages from {origin!r} may not call {endpoint.path}; add serve.origins or "
                "serve.tokens for predictions, and events.tokens for feedback and events"
            )
            self._reject(endpoint, HttpError("PERMISSION_DENIED", why))

    def close(self) -> None:
        """Stop the threads after they have handled the queued requests."""
        for _ in range(self._thread_count):
            self._queue.put(None)
        self._service.close()

    def _check_token(self, endpoint: Endpoint, token: bytes) -> None:
        tokens = self._service.tokens
        rejection = None if tokens is None else tokens.rejection_reason(token)
        if rejection is not None:
            # Only a valid token that exceeds its rate limit gets a retry delay.
            code = "UNAUTHENTICATED" if rejection.retry_after_s is None else "RESOURCE_EXHAUSTED"
            self._reject(endpoint, HttpError(code, rejection.why, rejection.retry_after_s))

    def _parse_deadline_s(self, endpoint: Endpoint, header: str | None) -> float | None:
        if header is None:
            return None
        # The length is checked first, because int() raises for thousands of digits.
        is_valid = header.isdecimal() and len(header) < 10 and int(header) <= _LONGEST_TIMEOUT_MS
        if not is_valid:
            why = (
                f"the {TIMEOUT_HEADER} header is {header!r}; send an integer number of milliseconds, up "
                "to one day"
            )
            self._reject(endpoint, HttpError("INVALID_ARGUMENT", why))
        return self._clock.monotonic_s() + int(header) / 1_000

    async def _read_body(self, endpoint: Endpoint, request: BaseRequest, call: _Call) -> None:
        """Receive the body into `call`. Its bytes are added to `_bytes`, and respond() subtracts them at the end."""
        if request.headers.get("Content-Encoding", "identity").lower() != "identity":
            why = "compressed request bodies are not supported; send the body uncompressed"
            status = HTTPStatus.UNSUPPORTED_MEDIA_TYPE
            self._reject(endpoint, HttpError("INVALID_ARGUMENT", why, status=status))
        self._check_size(endpoint, request.content_length or 0)

        parts: list[bytes] = []
        try:
            asks_first = request.headers.get("Expect", "").lower() == "100-continue"
            if (
                asks_first
                and request.version == web.HttpVersion11
                and request.transport is not None
            ):
                request.transport.write(b"HTTP/1.1 100 Continue\r\n\r\n")
            while part := await request.content.readany():
                parts.append(part)
                call.size += len(part)
                self._bytes += len(part)
                self._check_size(endpoint, call.size)
                limit = _LARGEST_AT_ONCE * self._service.max_message_bytes
                if self._bytes > limit and call.size > _SMALL_BYTES:
                    why = (
                        "this server has reached its memory limit for in-flight requests; try again in "
                        "a moment"
                    )
                    self._reject(endpoint, HttpError("RESOURCE_EXHAUSTED", why, _RETRY_AFTER_S))
        except (OSError, web.HttpProcessingError, web.RequestPayloadError) as error:
            why = f"the request body was cut off after {call.size} bytes: {error}"
            self._reject(endpoint, HttpError("INVALID_ARGUMENT", why))

        call.body = b"".join(parts)
        # An ASCII body needs no charset, and isascii() is faster than parsing the Content-Type header.
        call.charset = None if call.body.isascii() else request.charset

    def _check_size(self, endpoint: Endpoint, size: int) -> None:
        most = self._service.max_message_bytes
        if size > most:
            why = f"the request is larger than max ({size} vs. {most} bytes); split it"
            status = HTTPStatus.REQUEST_ENTITY_TOO_LARGE
            self._reject(endpoint, HttpError("RESOURCE_EXHAUSTED", why, status=status))

    async def _admit_and_run(self, endpoint: Endpoint, call: _Call) -> object:
        left_s = call.time_remaining()
        self._backlog.record_deadline(math.inf if left_s is None else left_s)
        if self._calls >= self._service.max_calls or self._backlog.exceeds_deadlines:
            why = "this server is overloaded; try again in a moment, or try another server"
            self._reject(endpoint, HttpError("RESOURCE_EXHAUSTED", why, _RETRY_AFTER_S))

        self._calls += 1
        try:
            call.may_be_brief = call.size <= MOST_BYTES and endpoint.never_waits()
            if call.may_be_brief and self._can_respond_in_loop:
                await asyncio.sleep(0)  # so that requests that arrived together count as waiting
                if self._can_respond_in_loop:
                    return self._compute_response(endpoint, call)
            return await self._run_in_thread(endpoint, call)
        finally:
            self._calls -= 1

    @property
    def _can_respond_in_loop(self) -> bool:
        is_idle = not self._long_calls and self._calls <= MOST_WAITING
        return is_idle and self._streak.is_reliably_brief

    async def _run_in_thread(self, endpoint: Endpoint, call: _Call) -> object:
        is_long = not call.may_be_brief
        if is_long:
            self._long_calls += 1
        try:
            # Threads start on demand, one per admitted call up to the limit, and run until close().
            if self._thread_count < min(self._calls, self._service.threads):
                name = f"http-{self._service.name}"
                threading.Thread(target=self._run_worker, name=name, daemon=True).start()
                self._thread_count += 1
            response = asyncio.get_running_loop().create_future()
            self._queue.put((endpoint, call, response))
            return await response
        finally:
            if is_long:
                self._long_calls -= 1

    def _compute_response(self, endpoint: Endpoint, call: _Call) -> object:
        """Compute a response in this thread. Raises HttpError or the endpoint's error."""
        if not call.is_active():
            why = "the deadline passed while the request was queued; the request was not processed"
            self._reject(endpoint, HttpError("DEADLINE_EXCEEDED", why))

        began_s = self._clock.monotonic_s()
        try:
            if call.body:
                with translate_decode_errors(call.body):
                    call.body = as_utf8(call.body, call.charset)
            result = endpoint.work(call)
        finally:
            if call.may_be_brief:
                self._streak.record(began_s)
        self._backlog.record_response()
        return result

    def _run_worker(self) -> None:
        while self._handle_next_request():
            pass

    def _handle_next_request(self) -> bool:
        """Handle one queued request. Return False if the server is shutting down."""
        queued = self._queue.get()
        if queued is None:
            return False
        endpoint, call, response = queued
        result: object
        try:
            result = self._compute_response(endpoint, call)
        except Exception as error:  # noqa: BLE001  # re-raised in the awaiting task
            result = error
        try:
            response.get_loop().call_soon_threadsafe(_resolve_future, response, result)
        except RuntimeError:  # the grace period is over and the loop has closed
            return False
        return True

    def _reject(self, endpoint: Endpoint, error: HttpError) -> NoReturn:
        if self._service.rejected is not None:
            self._service.rejected(endpoint.method, grpc.StatusCode[error.code])
        raise error


def _resolve_future(response: asyncio.Future[object], result: object) -> None:
    if response.cancelled():
        return
    if isinstance(result, Exception):
        response.set_exception(result)
    else:
        response.set_result(result)
