"""Name the causes for which a server rejects requests, and count the recent rejections."""

from __future__ import annotations

import re
from collections import Counter, deque
from dataclasses import dataclass, field
from typing import TYPE_CHECKING

from trilith.serving.errors import (
    BadRequestError,
    FeatureValueError,
    UnknownFeatureError,
    WrongModelError,
)

if TYPE_CHECKING:
    from collections.abc import Mapping

    from trilith.serving.server.request_counts import RequestCounts

# Clients choose the names in a cause, and each cause is a Prometheus series, so their number and length are limited.
_MOST_CAUSES = 64
_LONGEST_CAUSE = 120
# The parts of a message that differ between requests, and that may hold a user's data.
_VALUES = re.compile(r"'[^']*'|\"[^\"]*\"|\d[\d,.]*")

_RECENT_S = 30.0
_SAMPLE_S = 1.0


class CauseNames:
    """Gives each rejection a cause from a limited set. Thread-safe, although threads may exceed the limit by a few."""

    def __init__(self) -> None:
        self._known: set[str] = set()

    def of(self, error: BadRequestError | WrongModelError) -> str:
        """Return the cause of an error. Once there are many causes, a new one gets only its general name."""
        match error:
            case UnknownFeatureError():
                general = "an unknown feature"
                cause = f"the unknown feature {error.feature!r}"
            case FeatureValueError():
                general = "a missing or invalid feature value"
                cause = f"a missing or invalid value of the feature {error.feature!r}"
            case WrongModelError():
                general = "an unknown model"
                cause = f"the unknown model {error.requested!r}"
            case _:
                general = "an invalid request"
                statement = _VALUES.sub("…", str(error)).partition(";")[0]
                cause = f"an invalid request ({statement})"

        cause = cause[:_LONGEST_CAUSE]
        if cause not in self._known and len(self._known) >= _MOST_CAUSES:
            return general
        self._known.add(cause)
        return cause


@dataclass(frozen=True, slots=True)
class RecentRejections:
    """The Predict, Recommend and Lookup requests of about the last half minute, and the rejected ones by cause."""

    calls: int = 0
    by_cause: Mapping[str, int] = field(default_factory=dict)


class RejectionWindow:
    """Turns a server's total counts into its recent rejections. Any thread may call update()."""

    def __init__(self) -> None:
        # Earlier totals with their times, oldest first. Appending drops those from before the window.
        self._samples: deque[tuple[float, RequestCounts]] = deque(maxlen=int(_RECENT_S / _SAMPLE_S))

    def update(self, totals: RequestCounts, now_s: float) -> RecentRejections:
        """Record the totals, and return the rejections since the oldest sample. Call this every second or more often."""
        if not self._samples or now_s - self._samples[-1][0] >= _SAMPLE_S:
            self._samples.append((now_s, totals))
        recent = totals.since(self._samples[0][1])

        # Requests that are rejected before they reach a model have a status but no cause.
        by_cause = Counter(recent.rejected)
        with_cause = by_cause.total()
        unknown_models = recent.by_code.get("NOT_FOUND", 0)
        invalid = recent.by_code.get("INVALID_ARGUMENT", 0)
        by_cause["a malformed request"] += invalid + unknown_models - with_cause
        by_cause["a missing or wrong token"] += recent.by_code.get("UNAUTHENTICATED", 0)
        return RecentRejections(recent.calls, dict(+by_cause))
