"""The client's connection to one server: its gRPC channel, health watch and requests.

A *receipt* is an ID that is sent with a request. The client later reports whether it used the response, so that the
server logs no impressions for abandoned or losing hedged requests.
"""

from __future__ import annotations

import threading
from typing import TYPE_CHECKING, Any, NamedTuple

import grpc
from grpc_health.v1 import health_pb2, health_pb2_grpc

from trilith.base.rpc.addresses import explain_connection_failure
from trilith.base.rpc.grpc_tls import open_channel
from trilith.serving import predict_pb2 as pb
from trilith.serving import predict_pb2_grpc as pb_grpc
from trilith.serving.client.receipt_sender import ReceiptSender
from trilith.serving.errors import (
    BusyError,
    NoReplicaError,
    PredictError,
    PredictTimeoutError,
    RequestRefusedError,
    ServerFaultError,
    TooLargeError,
)
from trilith.serving.receipts import RECEIPT_KEY

if TYPE_CHECKING:
    from collections.abc import Callable

    from google.protobuf.descriptor import ServiceDescriptor

    from trilith.base.clock import Clock
    from trilith.base.rpc.tls import Tls
    from trilith.base.rpc.tokens import ClientToken


class Service(NamedTuple):
    """A gRPC service to call."""

    descriptor: ServiceDescriptor
    stub: Callable[[grpc.Channel], Any]
    max_response_bytes: int


def _predict_stub(channel: grpc.Channel) -> Any:
    """Return a stub whose Predict method also accepts a serialized request, and whose Lookup method uses only bytes."""
    stub: Any = pb_grpc.PredictStub(channel)
    stub.Predict = channel.unary_unary(
        f"/{PREDICT.descriptor.full_name}/Predict",
        lambda request: (
            request if isinstance(request, bytes) else pb.PredictRequest.SerializeToString(request)
        ),
        pb.PredictResponse.FromString,
    )
    stub.Lookup = channel.unary_unary(f"/{PREDICT.descriptor.full_name}/Lookup")
    return stub


# A lookup returns up to 256 MiB of floats.
PREDICT = Service(pb.DESCRIPTOR.services_by_name["Predict"], _predict_stub, 512 << 20)

_OPTIONS: tuple[tuple[str, Any], ...] = (
    # Reconnect to a recovered server within half a second.
    ("grpc.initial_reconnect_backoff_ms", 100),
    ("grpc.max_reconnect_backoff_ms", 500),
    # Despite its name, this is the timeout of a connection attempt.
    ("grpc.min_reconnect_backoff_ms", 2_000),
    # Detect dead machines: sent data must be acknowledged within a second, and idle connections are pinged
    # every two. gRPC waits for a ping reply for the ping timeout (a minute by default), regardless of the
    # keepalive timeout.
    ("grpc.keepalive_time_ms", 2_000),
    ("grpc.keepalive_timeout_ms", 1_000),
    ("grpc.http2.ping_timeout_ms", 1_000),
    ("grpc.http2.max_pings_without_data", 0),
    # gRPC would immediately resend a rejected request to the same overloaded server.
    ("grpc.enable_retries", 0),
    # Connect to replicas directly, ignoring proxy environment variables.
    ("grpc.enable_http_proxy", 0),
)

_ERRORS: dict[grpc.StatusCode, type[PredictError]] = {
    grpc.StatusCode.INVALID_ARGUMENT: RequestRefusedError,
    grpc.StatusCode.NOT_FOUND: RequestRefusedError,
    grpc.StatusCode.UNAUTHENTICATED: RequestRefusedError,
    grpc.StatusCode.RESOURCE_EXHAUSTED: BusyError,
    grpc.StatusCode.UNAVAILABLE: NoReplicaError,
    grpc.StatusCode.FAILED_PRECONDITION: NoReplicaError,  # it holds a different part
    # The client never cancels, so this comes from a server that is stopping (base.rpc.statuses).
    grpc.StatusCode.CANCELLED: NoReplicaError,
    grpc.StatusCode.DEADLINE_EXCEEDED: PredictTimeoutError,
    grpc.StatusCode.INTERNAL: ServerFaultError,
}
# How gRPC reports a connection that broke in the middle of a call, apart from UNAVAILABLE.
_BROKEN = ("RST_STREAM", "Stream removed", "Socket closed", "Connection reset")

# How gRPC reports HTTP/2's REFUSED_STREAM, which an overloaded server sends (base.rpc.stream_window).
_REJECTED_STREAM = "RST_STREAM with error code 7"

# How gRPC indicates, at either end, that RESOURCE_EXHAUSTED is about the message size.
_TOO_LARGE = "larger than max"

# Errors specific to one server, after which another server may succeed.
FAILOVER_ERRORS = (NoReplicaError, PredictTimeoutError, BusyError)

# The methods whose responses become impressions.
_LOGGED_METHODS = ("Predict", "Recommend")

# A server that did not respond is avoided this long, even if it reports SERVING.
_AVOID_S = 1.0
# An overloaded server is avoided only briefly, since its load changes quickly.
_BUSY_S = 0.05
# The pause before restarting a health watch. gRPC itself waits for a server that is down.
_WATCH_AGAIN_S = 0.05


class Upstream:
    """A thread-safe connection to one server.

    A background thread uses the standard gRPC health service, so the client knows before a request whether
    the server is down, NOT_SERVING or back up.
    """

    def __init__(
        self,
        target: str,
        token: ClientToken,
        tls: Tls | None,
        clock: Clock,
        service: Service = PREDICT,
        *,
        receipts: bool = False,
    ) -> None:
        """Connect to a server. If `receipts` is True, report to the server which responses were used."""
        self.target = target
        self._clock = clock
        self._token = token

        limit = ("grpc.max_receive_message_length", service.max_response_bytes)
        self._channel = open_channel(target, tls, (*_OPTIONS, limit))
        self._service = service.descriptor.full_name
        stub = service.stub(self._channel)
        self._calls: dict[str, Any] = {
            method.name: getattr(stub, method.name) for method in service.descriptor.methods
        }
        # The health thread must not create this stub, because close() may come first. gRPC crashes the process if a
        # stub is created on a closed channel.
        self._health: Any = health_pb2_grpc.HealthStub(self._channel)

        self._receipts = ReceiptSender(self._channel, token, clock) if receipts else None
        # The receipt of each call from begin_request(), until finish_request() reports it.
        self._unsettled: dict[Any, str | None] = {}

        # The health thread and the request threads write the next three without a lock. They only steer the choice of a
        # server and its timeout, so a lost update is harmless.
        # Whether the server was connected and SERVING at the last health update.
        self.is_connected = False
        # A failed server is avoided until it reports SERVING. `_skipped_until_s` avoids it for a limited time.
        self._has_failed = False
        self._skipped_until_s: float | None = None

        # `_lock` guards the next three. A retired server closes once no request is in flight, and a closed one takes no
        # new requests. `_closing` stops the health thread.
        self._lock = threading.Lock()
        self._in_flight = 0
        self._retired = False
        self._closed = False
        self._closing = threading.Event()
        threading.Thread(target=self._watch_health, name=f"health {target}", daemon=True).start()

    def is_healthy(self) -> bool:
        """Return whether a request would probably succeed. An untried server counts as good."""
        if self._has_failed:
            return False
        until_s = self._skipped_until_s
        return until_s is None or self._clock.monotonic_s() >= until_s

    def send_request(self, method: str, request: object, timeout_s: float) -> Any:
        """Send a request and return the response. Raises PredictError; on NoReplicaError, try elsewhere."""
        self._begin_request()
        receipt, metadata = self._new_receipt_metadata(method)
        response = None
        try:
            response = self._calls[method](request, timeout=max(timeout_s, 0.0), metadata=metadata)
        except grpc.RpcError as error:
            failure = self.translate_error(error)
            if isinstance(failure, BusyError | RequestRefusedError):
                receipt = None  # the server computed no response
        except ValueError:
            receipt = None  # the request was not sent
            self._raise_if_closed()
            raise
        else:
            return response
        finally:
            if method in _LOGGED_METHODS:
                self._send_receipt(receipt, response)
            self._end_request()
        raise failure

    def begin_request(self, method: str, request: object, timeout_s: float) -> Any:
        """Start a request and return its gRPC future. Raises NoReplicaError if it cannot be started.

        Always pass the future to finish_request() afterward. Use translate_error() to convert its errors to PredictError.
        """
        self._begin_request()
        receipt, metadata = self._new_receipt_metadata(method)
        try:
            call = self._calls[method].future(
                request, timeout=max(timeout_s, 0.0), metadata=metadata
            )
        except ValueError:
            self._end_request()
            self._raise_if_closed()
            raise

        if self._receipts is not None and method in _LOGGED_METHODS:
            # The request counts as in flight until its receipt is queued, so that retire() does not close too early.
            self._unsettled[call] = receipt
        else:
            call.add_done_callback(lambda _: self._end_request())
        return call

    def finish_request(self, call: Any, *, used: bool) -> None:
        """Finish a request from begin_request(): cancel it if pending, and report whether it was used."""
        call.cancel()
        if call in self._unsettled:
            self._send_receipt(self._unsettled.pop(call), call.result() if used else None)
            self._end_request()

    def _new_receipt_metadata(self, method: str) -> tuple[str | None, tuple[tuple[str, str], ...]]:
        """Return a new request's receipt ID for impression logging (or None), and its gRPC metadata."""
        metadata = self._token.metadata
        if self._receipts is None or method not in _LOGGED_METHODS:
            return None, metadata
        receipt = self._receipts.new_receipt()
        if receipt is not None:
            metadata = (*metadata, (RECEIPT_KEY, receipt))
        return receipt, metadata

    def _send_receipt(self, receipt: str | None, response: Any) -> None:
        """Queue a report of whether a response was used. `response` is None if the client did not use one."""
        if self._receipts is None:
            return
        # A request ID shows that the server logs impressions. A Recommend response counts only if it has items.
        if isinstance(response, pb.PredictResponse):
            self._receipts.record_response(response.request_id)
        elif response is not None and response.items:
            self._receipts.record_response(response.prediction.request_id)
        if receipt is not None:
            self._receipts.send(receipt, used=response is not None)

    def translate_error(self, error: grpc.RpcError) -> PredictError:
        """Convert a gRPC error to a PredictError, and temporarily avoid a server that did not respond."""
        # Every error of a call is also a grpc.Call, which the type does not say.
        call: Any = error
        code: grpc.StatusCode = call.code()
        details: str = call.details() or ""

        if _REJECTED_STREAM in details:
            code = grpc.StatusCode.RESOURCE_EXHAUSTED
        kind = _ERRORS.get(code, PredictError)
        is_unspecific = code in (grpc.StatusCode.INTERNAL, grpc.StatusCode.UNKNOWN)
        if is_unspecific and any(text in details for text in _BROKEN):
            kind = NoReplicaError
        if code is grpc.StatusCode.RESOURCE_EXHAUSTED and _TOO_LARGE in details:
            kind = TooLargeError

        if kind is BusyError:
            # This never shortens a longer avoidance.
            busy_until_s = self._clock.monotonic_s() + _BUSY_S
            self._skipped_until_s = max(self._skipped_until_s or busy_until_s, busy_until_s)
        elif kind in FAILOVER_ERRORS:
            self.mark_unavailable()

        reason = f"{code.name}: {details}"
        if why := explain_connection_failure(details):
            reason = (
                f"cannot reach the server ({why}); check that it is running at this address, and uses "
                "TLS if this client does"
            )
        failure = kind(reason, self.target)
        failure.status = code.name
        return failure

    def mark_unavailable(self) -> None:
        """Avoid this server for a second, or until its next successful health check if it is not serving."""
        self._has_failed |= not self.is_connected  # a connected server would send no new SERVING
        self._skipped_until_s = self._clock.monotonic_s() + _AVOID_S

    def retire(self) -> None:
        """Close the connection once the requests in flight have finished."""
        with self._lock:
            self._retired = True
            is_idle = self._in_flight == 0
            self._closed = is_idle
        if is_idle:
            self.close()

    def close(self) -> None:
        """Send any pending usage reports (receipts), and close the connection. Requests in flight fail."""
        with self._lock:
            self._closed = True
        if self._receipts is not None:
            self._receipts.close()
        self._closing.set()
        self._channel.close()

    def _begin_request(self) -> None:
        """Count a request as in flight. Raises NoReplicaError if the connection is closed."""
        with self._lock:
            if self._closed:
                raise NoReplicaError(
                    "the server was removed from the client's list of servers", self.target
                )
            self._in_flight += 1

    def _raise_if_closed(self) -> None:
        """Raise NoReplicaError in place of gRPC's ValueError, if close() has overtaken a request."""
        if self._closing.is_set():
            raise NoReplicaError("the client was closed", self.target)

    def _end_request(self) -> None:
        """Count a request as finished, and close a retired connection after its last one."""
        with self._lock:
            self._in_flight -= 1
            is_over = self._retired and self._in_flight == 0
            self._closed |= is_over
        if is_over:
            # The last receipts may take a second, which the caller must not wait for.
            threading.Thread(target=self.close, name=f"close {self.target}", daemon=True).start()

    def _watch_health(self) -> None:
        wanted = health_pb2.HealthCheckRequest(service=self._service)
        while not self._closing.is_set():
            try:
                for response in self._health.Watch(wanted, wait_for_ready=True):
                    self._record_health(
                        serving=response.status == health_pb2.HealthCheckResponse.SERVING
                    )
            except grpc.RpcError as error:
                call: Any = error
                if call.code() is grpc.StatusCode.UNIMPLEMENTED:
                    # A server without the health service is simply tried.
                    self._record_health(serving=True)
                    return
            except ValueError:  # gRPC raises this for a closed channel
                return
            self._record_health(serving=False)
            self._closing.wait(_WATCH_AGAIN_S)

    def _record_health(self, *, serving: bool) -> None:
        self.is_connected = serving
        self._has_failed = not serving
        if serving:
            self._skipped_until_s = None
        elif self._receipts is not None:
            self._receipts.record_reconnect()
