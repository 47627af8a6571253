"""Method names, gRPC options and token headers shared by the shard data service and its clients."""

from __future__ import annotations

from typing import Final

SERVICE: Final = "trilith.ShardData"
OPEN: Final = "Open"
FENCE: Final = "Fence"
POSITIONS: Final = "Positions"
MEET: Final = "Meet"
READ: Final = "Read"
BASE: Final = "Base"


# A dead machine sends nothing, so keepalive pings detect it. gRPC waits for a reply as long as its ping
# timeout (a minute by default), regardless of the keepalive timeout, so both are set.
_KEEPALIVE_MS = 2_000
_KEEPALIVE_TIMEOUT_MS = 3_000
# Connecting may take as long as detecting a dead peer. That allows for two lost SYN packets, or a TLS
# handshake with a busy process. A dead process on a live machine rejects connections immediately.
CONNECT_MS: Final = _KEEPALIVE_MS + _KEEPALIVE_TIMEOUT_MS

# The size limit of a gRPC message. Blocks are sent in pieces.
MOST_BYTES: Final = 1 << 30

_BOTH_ENDS: Final[tuple[tuple[str, int], ...]] = (
    ("grpc.max_receive_message_length", MOST_BYTES),
    ("grpc.max_send_message_length", -1),
    ("grpc.keepalive_time_ms", _KEEPALIVE_MS),
    ("grpc.keepalive_timeout_ms", _KEEPALIVE_TIMEOUT_MS),
    ("grpc.http2.ping_timeout_ms", _KEEPALIVE_TIMEOUT_MS),
    ("grpc.http2.max_pings_without_data", 0),
)

SERVER_OPTIONS: Final[tuple[tuple[str, int], ...]] = (
    *_BOTH_ENDS,
    # Otherwise a second process on the same port would silently receive some of the calls.
    ("grpc.so_reuseport", 0),
    # Allow keepalive pings during long calls.
    ("grpc.http2.max_ping_strikes", 0),
    ("grpc.http2.min_ping_interval_without_data_ms", _KEEPALIVE_MS // 2),
)

CLIENT_OPTIONS: Final[tuple[tuple[str, int], ...]] = (
    *_BOTH_ENDS,
    # Reconnect to a restarted process within a second.
    ("grpc.initial_reconnect_backoff_ms", 100),
    ("grpc.max_reconnect_backoff_ms", 1_000),
    # Despite its name, this option is the timeout of a connection attempt.
    ("grpc.min_reconnect_backoff_ms", CONNECT_MS),
    # The caller decides what to retry.
    ("grpc.enable_retries", 0),
    # Give each handle its own connection, and ignore proxy environment variables.
    ("grpc.use_local_subchannel_pool", 1),
    ("grpc.enable_http_proxy", 0),
)


def grpc_method_path(method: str) -> str:
    """Return the full gRPC path of a method."""
    return f"/{SERVICE}/{method}"
