"""A transport-independent interface to the client of a request, for checking deadlines and disconnects."""

from __future__ import annotations

from typing import Protocol


class Caller(Protocol):
    """A client that waits for a response. grpc.ServicerContext implements this protocol."""

    def is_active(self) -> bool:
        """Return whether the client is still connected and its deadline has not passed."""
        ...

    def time_remaining(self) -> float | None:
        """Return the seconds until the request's deadline, or None if it has none."""
        ...
