"""Decide when a running job gives up on a step that keeps failing (docs/design/control-plane.md#retries)."""

from __future__ import annotations

from typing import TYPE_CHECKING

from trilith.base.errors import (
    ArgumentError,
    ForeignFileError,
    StoreError,
    TemporaryError,
    is_permanent,
)

if TYPE_CHECKING:
    from collections.abc import Callable

    from trilith.base.clock import Clock


class RetryDeadline:
    """The deadline of one series of failed attempts in a running job. Not thread-safe.

    A permanent error ends the series at once, unless an outage of the store could have caused it. An outage may last
    as long as the job. Any other error is retried for `timeout_s`.
    """

    def __init__(self, clock: Clock, timeout_s: float, is_store_down: Callable[[], bool]) -> None:
        """Create the deadline. `is_store_down` is called after an error that an outage could have caused."""
        self._clock = clock
        self._timeout_s = timeout_s
        self._is_store_down = is_store_down
        self._failing_since_s: float | None = None

    def has_passed(self, error: Exception) -> bool:
        """Record a failed attempt, and return whether to give up."""
        if is_permanent(error) and not _may_be_store_outage(error):
            return True

        is_temporary = isinstance(error, TemporaryError) and not is_permanent(error)
        if is_temporary or (_may_be_store_outage(error) and self._is_store_down()):
            self._failing_since_s = None
            return False

        now_s = self._clock.monotonic_s()
        if self._failing_since_s is None:
            self._failing_since_s = now_s
        return now_s - self._failing_since_s >= self._timeout_s


def _may_be_store_outage(error: Exception) -> bool:
    """Return whether an outage could have caused an error.

    The files of an unmounted store seem to be missing, and expired credentials seem to lack permissions.
    """
    return isinstance(error, StoreError) and not isinstance(error, ArgumentError | ForeignFileError)
