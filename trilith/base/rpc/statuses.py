"""The gRPC status codes of a call that got no response from its service."""

from __future__ import annotations

import grpc

NO_RESPONSE = frozenset(
    {
        grpc.StatusCode.UNAVAILABLE,
        grpc.StatusCode.DEADLINE_EXCEEDED,
        # gRPC cancels a call that arrives just as its server stops (https://github.com/grpc/grpc/issues/41785), and a
        # call that outlasts the server's grace period.
        grpc.StatusCode.CANCELLED,
    }
)
