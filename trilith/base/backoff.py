"""Exponential backoff between retries."""

from dataclasses import dataclass


@dataclass(frozen=True, slots=True)
class RetryDelays:
    """An exponential backoff that starts at first_s and doubles up to max_s."""

    first_s: float = 0.05
    max_s: float = 5.0

    def delay_after(self, failures: int) -> float:
        """Return the delay after `failures` (at least 1) consecutive failures."""
        # max_s applies long before 2^20 times first_s; a larger power could overflow.
        return float(min(self.max_s, self.first_s * 2 ** min(failures - 1, 20)))
