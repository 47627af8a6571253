"""Track the partitions in which an open transaction hides messages, and explain the wait.

A consumer of committed messages gets nothing past the first open transaction, whoever wrote the later messages.
"""

from __future__ import annotations

import logging
import math
from typing import TYPE_CHECKING, NamedTuple

from trilith.base.formatting import format_elapsed
from trilith.base.reasons import Reason, ReasonCode

if TYPE_CHECKING:
    from trilith.base.clock import Clock

logger = logging.getLogger(__name__)

# Most transactions end within milliseconds, so a shorter wait is not reported.
_BRIEF_S = 10.0
# By default, a broker aborts every transaction after 15 minutes. It checks for such transactions only periodically.
_HANGING_S = 16 * 60.0
# A stream processor may keep each transaction open for a minute, so the log has a warning only this often.
_LOG_EVERY_S = 600.0


class _Wait(NamedTuple):
    """The Kafka offset at which a partition's open transaction begins, and the monotonic time when it was first seen."""

    offset: int
    since_s: float


class OpenTransactions:
    """The open transactions that block the partitions of one topic. Thread-safe."""

    def __init__(self, topic: str, clock: Clock) -> None:
        self._topic = topic
        self._clock = clock
        self._waits: dict[int, _Wait] = {}
        self._logged_s = -math.inf

    def record(self, partition: int, offset: int) -> None:
        """Record that a partition cannot be read past a Kafka offset."""
        now_s = self._clock.monotonic_s()
        wait = self._waits.get(partition)
        if wait is None or wait.offset != offset:
            self._waits[partition] = _Wait(offset, now_s)
        elif now_s >= self._logged_s + _LOG_EVERY_S and (reason := self.describe_longest()):
            self._logged_s = now_s
            logger.warning("%s", reason)

    def clear(self, partition: int) -> None:
        self._waits.pop(partition, None)

    def is_hanging(self, partition: int) -> bool:
        """Return whether a partition's transaction has outlasted the broker's timeout."""
        wait = self._waits.get(partition)
        return wait is not None and self._clock.monotonic_s() - wait.since_s >= _HANGING_S

    def describe_longest(self) -> str | None:
        """Describe the longest wait, or return None if all are brief."""
        waits = self._waits.copy()
        if not waits:
            return None
        partition = min(waits, key=lambda number: waits[number].since_s)
        wait = waits[partition]
        waited_s = self._clock.monotonic_s() - wait.since_s
        if waited_s < _BRIEF_S:
            return None

        place = f"{self._topic}/{partition} at offset {wait.offset}"
        if waited_s < _HANGING_S:
            text = (
                f"{place} waits for a producer's open transaction, which hides all later messages"
            )
            return Reason(text, ReasonCode.OPEN_TRANSACTION)
        return (
            f"a transaction has blocked {place} for {format_elapsed(waited_s)}; stop its producer, or abort it "
            "with kafka-transactions.sh"
        )
