"""Receipts, by which a client reports the responses it used, so only those become impressions (ADR 0073).

A server cannot know this by itself: its response may arrive after the client's deadline, or after another
server's.
"""

from __future__ import annotations

from collections import OrderedDict
from typing import Generic, TypeVar

_Held = TypeVar("_Held")

# The gRPC metadata key under which a request announces its receipt.
RECEIPT_KEY = "trilith-receipt"
LONGEST_RECEIPT = 64
# A client sends a receipt within milliseconds, unless it has died or cannot reach this process.
RECEIPT_TIMEOUT_S = 10.0
_MOST_REMEMBERED = 100_000


class AwaitedReceipts(Generic[_Held]):
    """The responses that wait for their receipts, oldest first. Not thread-safe."""

    def __init__(self) -> None:
        self._held: OrderedDict[str, tuple[float, _Held]] = OrderedDict()
        # A slow server may get a receipt before it has computed the response.
        self._unused: OrderedDict[str, None] = OrderedDict()

    def __len__(self) -> int:
        return len(self._held)

    def hold(self, receipt: str, response: _Held, now_s: float) -> list[_Held]:
        """Hold a response until its receipt arrives, and return the responses that are now known to be unused.

        These are the response itself if its receipt came first, or an earlier one to a call that a proxy has repeated.
        """
        if receipt in self._unused:
            return [response]
        earlier = self.take(receipt, used=True)
        self._held[receipt] = (now_s + RECEIPT_TIMEOUT_S, response)
        return earlier

    def take(self, receipt: str, *, used: bool) -> list[_Held]:
        """Record a receipt, and return its response if that is held."""
        if receipt in self._held:
            return [self._held.pop(receipt)[1]]
        if not used and len(receipt) <= LONGEST_RECEIPT:
            self._unused[receipt] = None
            if len(self._unused) > _MOST_REMEMBERED:
                self._unused.popitem(last=False)
        return []

    def is_overdue(self, now_s: float) -> bool:
        """Return whether the oldest response has waited for RECEIPT_TIMEOUT_S."""
        return bool(self._held) and next(iter(self._held.values()))[0] <= now_s

    def take_oldest(self) -> _Held:
        """Stop waiting for the oldest response's receipt, and return the response."""
        return self._held.popitem(last=False)[1][1]
