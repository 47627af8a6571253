"""Connection settings for clients of an events service: address, token and gRPC options."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

import grpc

from trilith.base.rpc.addresses import explain_connection_failure
from trilith.base.rpc.grpc_tls import open_channel
from trilith.base.rpc.metadata import RETRY_KEY
from trilith.base.rpc.tokens import ClientToken, Token

if TYPE_CHECKING:
    from collections.abc import Sequence

    from trilith.base.rpc.tls import Tls

_OPTIONS: tuple[tuple[str, Any], ...] = (
    # Reconnect within 200 ms after the service returns.
    ("grpc.initial_reconnect_backoff_ms", 100),
    ("grpc.max_reconnect_backoff_ms", 200),
    # Despite its name, this is the timeout of a connection attempt.
    ("grpc.min_reconnect_backoff_ms", 2_000),
    # Detect a vanished host within seconds.
    ("grpc.keepalive_time_ms", 2_000),
    ("grpc.keepalive_timeout_ms", 2_000),
    ("grpc.http2.ping_timeout_ms", 2_000),
    # A single record may be larger than gRPC's limit of 4 MiB.
    ("grpc.max_receive_message_length", -1),
    # The client does its own retries, and ignores proxies set in the environment.
    ("grpc.enable_retries", 0),
    ("grpc.enable_http_proxy", 0),
)

# Status codes for which a retry cannot succeed.
FINAL = frozenset(
    {
        grpc.StatusCode.INVALID_ARGUMENT,
        grpc.StatusCode.UNAUTHENTICATED,
        grpc.StatusCode.PERMISSION_DENIED,
        grpc.StatusCode.UNIMPLEMENTED,
        grpc.StatusCode.DATA_LOSS,
        grpc.StatusCode.FAILED_PRECONDITION,
    }
)


class EventsAddress:
    """The address of an events service, with the credentials to call it."""

    def __init__(self, target: str, token: Token | None = None, tls: Tls | None = None) -> None:
        """`target` is host:port. `token` is a token or the path of a token file. Raises SpecError."""
        self.target = target
        self._token = ClientToken(token)
        self._tls = tls

    @property
    def metadata(self) -> Sequence[tuple[str, str]]:
        return self._token.metadata

    def open_channel(self) -> grpc.Channel:
        """Open a new channel, which connects on its first call. Raises SpecError for unusable TLS files."""
        return open_channel(self.target, self._tls, _OPTIONS)


def failure_reason(call: Any) -> str:
    """Return a human-readable reason for a failed call."""
    details: str = call.details() or ""
    why = explain_connection_failure(details)
    return f"the service is unreachable ({why})" if why else f"{call.code().name}: {details}"


def retry_delay_s(call: Any) -> float:
    """Return the retry delay that the service requested, in seconds."""
    value = dict(call.trailing_metadata() or ()).get(RETRY_KEY, "")
    return int(value) / 1_000 if str(value).isdecimal() else 0.0
