"""Pace the repeated attempts of one call, and decide when to give up."""

from __future__ import annotations

import logging
import threading
from typing import TYPE_CHECKING

from trilith.base import errors
from trilith.cluster.admin.errors import AdminRefusedError

if TYPE_CHECKING:
    from trilith.base.clock import Clock

logger = logging.getLogger(__name__)

# The errors that a failover, a barrier or a restart can cause. The credentials change with each restart.
PASSING_ERRORS = (
    errors.TemporaryError,
    errors.StaleGenerationError,
    errors.PositionGapError,
    errors.BlockGapError,
    errors.CorruptMessageError,
    errors.TokenRefusedError,
    errors.FencedError,
    errors.StaleTermError,
    AdminRefusedError,
)

_FIRST_PAUSE_S = 0.005
_LONGEST_PAUSE_S = 0.25
_REPORT_AFTER_S = 10.0


class Retries:
    """The waits of one call. The first is empty, because a new routing table or token usually helps at once."""

    def __init__(self, clock: Clock, timeout_s: float) -> None:
        self._clock = clock
        self._timeout_s = timeout_s
        self._report_at_s: float | None = clock.monotonic_s() + _REPORT_AFTER_S
        self._pause_s = 0.0
        self.restart_deadline()

    def restart_deadline(self) -> None:
        self._deadline_s = self._clock.monotonic_s() + self._timeout_s

    def wait_or_raise(self, error: errors.TrilithError) -> None:
        """Wait before the next attempt, or raise the error of the last one if the deadline has passed."""
        is_cancelled = isinstance(error, errors.OperationCancelledError)
        if is_cancelled or self._clock.monotonic_s() >= self._deadline_s:
            raise error
        self.wait(str(error))

    def wait(self, reason: str) -> None:
        """Wait before the next attempt. The reason is logged once if the call has taken long."""
        if self._report_at_s is not None and self._clock.monotonic_s() >= self._report_at_s:
            self._report_at_s = None
            logger.warning("the loop is waiting for its tables: %s", reason)
        threading.Event().wait(self._pause_s)
        self._pause_s = min(max(2 * self._pause_s, _FIRST_PAUSE_S), _LONGEST_PAUSE_S)
