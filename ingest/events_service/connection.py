"""How clients reach an events service: its address, the token that every call carries, and settings of gRPC."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

import grpc

from trilith.base.rpc.addresses import why_unreached
from trilith.base.rpc.metadata import RETRY_KEY
from trilith.base.rpc.tls import open_channel
from trilith.base.rpc.tokens import OwnToken

if TYPE_CHECKING:
    from collections.abc import Sequence
    from pathlib import Path

    from trilith.base.rpc.tls import Tls

_OPTIONS: tuple[tuple[str, Any], ...] = (
    # A service that is back is found within a fifth of a second.
    ("grpc.initial_reconnect_backoff_ms", 100),
    ("grpc.max_reconnect_backoff_ms", 200),
    # In spite of its name: how long an attempt to connect may take.
    ("grpc.min_reconnect_backoff_ms", 2_000),
    # A machine that vanishes is noticed within seconds.
    ("grpc.keepalive_time_ms", 2_000),
    ("grpc.keepalive_timeout_ms", 2_000),
    ("grpc.http2.ping_timeout_ms", 2_000),
    # A single record may be larger than gRPC's limit of 4 MiB.
    ("grpc.max_receive_message_length", -1),
    # The client decides what is sent again. No proxy of the environment leads to a service of ours.
    ("grpc.enable_retries", 0),
    ("grpc.enable_http_proxy", 0),
)

# After these the same call would end no better.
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
    """Where a service is, and how its clients are let in."""

    def __init__(
        self, target: str, token: str | Path | None = None, tls: Tls | None = None
    ) -> None:
        """target: host:port. token: itself, or a file with it. tls: None: plain text. Raises SpecError."""
        self.target = target
        self._token = OwnToken(token)
        self._tls = tls

    @property
    def metadata(self) -> Sequence[tuple[str, str]]:
        return self._token.metadata

    def open(self) -> grpc.Channel:
        """A connection of one's own; it is made with the first call. Raises SpecError for a file of TLS."""
        return open_channel(self.target, self._tls, _OPTIONS)


def reason_of(call: Any) -> str:
    """What a failed call says, for people."""
    details: str = call.details() or ""
    why = why_unreached(details)
    return f"no service answers ({why})" if why else f"{call.code().name}: {details}"


def pushback_s(call: Any) -> float:
    """How long the service asks to wait."""
    said = dict(call.trailing_metadata() or ()).get(RETRY_KEY, "")
    return int(said) / 1_000 if str(said).isdecimal() else 0.0
