"""The join specification: labels, their attribution windows, and when examples are written."""

from __future__ import annotations

from dataclasses import dataclass
from typing import TYPE_CHECKING, Literal

import numpy as np

from trilith.ingest.errors import JoinSpecError

if TYPE_CHECKING:
    from trilith.base.arrays import I64, U32

# The columns by which impressions and actions are joined.
REQUEST = "request_id"
ITEM = "item"
ACTION = "action"
VALUE = "value"
TIME = "event_ts_us"
# The columns that mark a correction, weight an example, and hold the impression's model score.
CORRECTS = "corrects"
WEIGHT = "weight"
SCORE = "score"
# The action by which a client reports that it did not use a response, unless a label has this action.
UNUSED = "unused"
# The action by which a client reports what it showed, unless a label has this action, and its list of items.
REPORT = "shown_items"
ITEMS = "items"
# An impression with a value in this column waits for a report: its position in the server's slate, or -1.
PLANNED = "position_before_report"
# The columns that a report changes.
POSITION = "position"
PROPENSITY = "propensity"
# The columns of an impression that the joiner itself reads.
JOIN_FIELDS = frozenset({REQUEST, ITEM, TIME, WEIGHT, SCORE, PLANNED, POSITION, PROPENSITY})
# The cap on a correction's weight, however confident the model was.
MOST_WEIGHT = 100.0

Policy = Literal["wait", "drop", "fake_negatives", "two_windows"]
Keep = Literal["occurred", "first", "last", "largest"]

# A client retries or hedges a request within seconds, because a user is waiting for the response.
LONGEST_RETRY_US = 10_000_000

# An entry's bit masks have one bit per label.
_MOST_LABELS = 32


@dataclass(frozen=True, slots=True)
class LabelSpec:
    """A label column whose value the joiner derives from actions.

    action, window_us: The action that counts, and for how long after the impression it counts.
    keep: "occurred" gives 1 or 0. The others give the first, last or largest action value, or null.
    delay: Whether to add the column NAME_delay_us with the time from impression to action.
    ignores_value: Whether an "occurred" label also counts an action whose value is 0 or less.
    defaults_to_zero: Whether an example has 0 instead of null for a value without an action.
    is_deferred: Whether the example leaves this label out, and a record of its own follows when it is final.
    given: The labels on which a deferred label depends. It waits for their windows too, and has no record
        if neither its own action nor all of theirs occurred.
    """

    name: str
    action: str
    window_us: int
    keep: Keep = "occurred"
    delay: bool = False
    ignores_value: bool = False
    defaults_to_zero: bool = False
    is_deferred: bool = False
    given: tuple[str, ...] = ()

    @property
    def columns(self) -> tuple[str, ...]:
        return (self.name, f"{self.name}_delay_us") if self.delay else (self.name,)


@dataclass(frozen=True, slots=True)
class JoinSpec:
    """The labels that a joiner computes and its policy for delayed feedback.

    - wait: Write the example when the longest window ends, apart from those of deferred labels.
    - drop: Write the example `first_us` after its impression. Later labels are lost.
    - fake_negatives: Write the example immediately with labels of 0, and again for each label that arrives
      (Ktena et al. 2019). Training must weight the examples accordingly.
    - two_windows: Write the example after `first_us`, and again after the longest window if a label changed.

    If an impression has the model's prediction p in its "score" column, the rewritten example gets the
    "weight" 1 / (1 - p). The earlier negative moved the logit by -p, so both move it by 1 - p, like one
    positive.

    first_us: The first window, which only the policies drop and two_windows have.
    remember_us: How long after its windows, in event time, an impression is accepted and deduplicated.
    tallied: If set, the impression columns of extra records that only update statistics. One is written
        when an impression arrives, and one per action: on arrival for "occurred" labels, and otherwise with
        the example. Each has the event time of its impression or action.
    late_us: How long after the windows an action for an "occurred" label still gets such a record.
    longest_retry_us: An upper limit on retry_us.
    """

    labels: tuple[LabelSpec, ...]
    policy: Policy = "wait"
    first_us: int | None = None
    remember_us: int = 3_600_000_000
    tallied: frozenset[str] | None = None
    late_us: int = 0
    longest_retry_us: int = LONGEST_RETRY_US

    def __post_init__(self) -> None:
        if not 1 <= len(self.labels) <= _MOST_LABELS:
            raise JoinSpecError(f"found {len(self.labels)} labels; define 1 to {_MOST_LABELS}")
        columns = [column for label in self.labels for column in label.columns]
        for name in columns:
            if columns.count(name) > 1 or name in (REQUEST, ITEM, TIME, CORRECTS, WEIGHT):
                raise JoinSpecError(f"two output columns are named {name!r}; rename the label")

        for label in self.labels:
            if label.window_us <= 0:
                raise JoinSpecError(f"the window of label {label.name!r} must be positive")
            if self.policy == "fake_negatives" and label.keep != "occurred":
                raise JoinSpecError(
                    f"label {label.name!r} keeps an action's value, which the fake_negatives policy "
                    "does not support; choose another policy, or set keep to occurred"
                )

        needs_first_window = self.policy in ("drop", "two_windows")
        if needs_first_window != (self.first_us is not None):
            advice = (
                "needs a first window" if needs_first_window else "has no first window; remove it"
            )
            raise JoinSpecError(f"policy {self.policy} {advice}")
        if self.first_us is not None and not 0 < self.first_us < self.longest_window_us:
            raise JoinSpecError(
                "first_window must be longer than 0 and shorter than the longest label window"
            )

        if self.late_us and (self.emits_corrections or self.tallied is None):
            raise JoinSpecError(
                "late_window needs the policy wait or drop, serve.impressions, and a model that counts "
                "actions at once, such as a feed; leave it out"
            )
        if self.remember_us <= 0:
            raise JoinSpecError(
                "the join setting remember must be positive, because it is how long impressions are "
                "kept to detect duplicates"
            )

    @property
    def longest_window_us(self) -> int:
        return max(label.window_us for label in self.labels)

    @property
    def retry_us(self) -> int:
        """The time within which impressions with the same request ID and item are attempts of one request.

        It is also the tolerance for the clocks of their senders, and for the order in which records arrive.
        """
        shortest_window_us = min(label.window_us for label in self.labels)
        return max(1, min(self.longest_retry_us, shortest_window_us, self.close_delay_us))

    @property
    def close_delay_us(self) -> int:
        """The delay in microseconds after an impression by which its example and late labels are written."""
        if self.policy == "drop":
            return self.first_us or 0
        return self.longest_window_us

    @property
    def keep_delay_us(self) -> int:
        """The time after an impression until which its columns are kept for actions."""
        return self.close_delay_us + self.late_us

    @property
    def write_delay_us(self) -> int | None:
        """The time after an impression at which its example is written, or None for immediately."""
        if self.policy == "fake_negatives":
            return None
        if self.first_us is not None:
            return self.first_us
        return max(label.window_us for label in self.labels if not label.is_deferred)

    @property
    def deferred_delays_us(self) -> dict[int, int]:
        """The time after an impression at which each deferred label is written, by the label's index."""
        return {
            index: self._deferred_delay_us(label)
            for index, label in enumerate(self.labels)
            if label.is_deferred
        }

    @property
    def output_delays_us(self) -> set[int]:
        """The times after an impression at which the watermark can make a record with its columns due."""
        if self.write_delay_us is None:
            return set()
        delays_us = {self.write_delay_us, *self.deferred_delays_us.values()}
        return delays_us | {self.close_delay_us} if self.emits_corrections else delays_us

    def _deferred_delay_us(self, label: LabelSpec) -> int:
        """Return the delay of a label that waits for the example, its own window and the windows of `given`."""
        if self.first_us is not None:
            return self.first_us
        windows_us = {other.name: other.window_us for other in self.labels}
        awaited_us = [windows_us[name] for name in label.given]
        return max(self.write_delay_us or 0, label.window_us, *awaited_us)

    def next_delays_us(self, reported: U32) -> I64:
        """Return the delay after each written impression at which the joiner must process it again.

        That is the delay of its earliest unwritten deferred label, and at most keep_delay_us.

        reported: For each impression, a bit mask in which bit i is set if deferred label i was written.
        """
        delays_us = np.full(len(reported), self.keep_delay_us)
        for index, delay_us in self.deferred_delays_us.items():
            is_unwritten = ((reported >> index) & 1) == 0
            np.minimum(delays_us, delay_us, out=delays_us, where=is_unwritten)
        return delays_us

    @property
    def emits_corrections(self) -> bool:
        """Whether an example may be written again with corrected labels when a late action arrives."""
        return self.policy in ("fake_negatives", "two_windows")
