"""Receipts: clients report which responses they used, and servers log only those as impressions (docs/design/joiner.md#impressions).

A server cannot tell by itself whether its response was used. The response may arrive after the client's
deadline, or after another server's response to a hedged request.

A receipt is a string that the client sends with its request, and again in its report.
"""

from __future__ import annotations

from collections import OrderedDict
from typing import NamedTuple

# The gRPC metadata key under which a request announces its receipt.
RECEIPT_KEY = "trilith-receipt"
LONGEST_RECEIPT = 64
# The shortest pause between a client's batches of receipts. The server may suggest a longer one.
RECEIPT_PAUSE_S = 0.05
# A client sends a receipt within a second, unless it has died or cannot reach this process.
RECEIPT_TIMEOUT_S = 10.0
# The limit on receipts that are remembered because they arrived before their response was ready.
_MOST_REMEMBERED = 100_000


class _Awaited[Held](NamedTuple):
    deadline_s: float
    response: Held


class AwaitedReceipts[Held]:
    """Responses whose impressions are not logged until the client confirms their use. Not thread-safe."""

    def __init__(self) -> None:
        # The responses by receipt, oldest first.
        self._held: OrderedDict[str, _Awaited[Held]] = OrderedDict()
        # An ordered set of the receipts that were reported as unused before their response was ready, as happens on a slow
        # server.
        self._unused: OrderedDict[str, None] = OrderedDict()

    def __len__(self) -> int:
        return len(self._held)

    def hold(self, receipt: str, response: Held, now_s: float) -> list[Held]:
        """Keep a response until the client reports whether it was used. Return any responses to discard.

        The new response is returned if the client already reported it as unused. If a proxy repeated the
        request, the earlier response is returned.
        """
        if receipt in self._unused:
            return [response]
        # With used=True, take() only removes an earlier response, and does not remember the receipt as unused.
        earlier = self.take(receipt, used=True)
        self._held[receipt] = _Awaited(now_s + RECEIPT_TIMEOUT_S, response)
        return earlier

    def take(self, receipt: str, *, used: bool) -> list[Held]:
        """Record the client's report on a response, and remove and return the response if it is pending."""
        if receipt in self._held:
            return [self._held.pop(receipt).response]
        if not used and len(receipt) <= LONGEST_RECEIPT:
            self._unused[receipt] = None
            if len(self._unused) > _MOST_REMEMBERED:
                self._unused.popitem(last=False)
        return []

    def is_overdue(self, now_s: float) -> bool:
        """Return whether the oldest response has waited RECEIPT_TIMEOUT_S for the client to confirm its use."""
        oldest = next(iter(self._held.values()), None)
        return oldest is not None and oldest.deadline_s <= now_s

    def take_oldest(self) -> Held:
        """Remove and return the oldest response that the client has not confirmed."""
        _, oldest = self._held.popitem(last=False)
        return oldest.response
