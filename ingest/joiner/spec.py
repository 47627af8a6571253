"""What a joiner makes of impressions and actions: labels, their windows, and when an example is written."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Literal

from trilith.ingest.errors import JoinSpecError

# The columns by which records of the loop are joined.
REQUEST, ITEM, ACTION, VALUE, TIME = "request_id", "item", "action", "value", "event_ts_us"
# Whether an example corrects one that was written before; what it counts, by the score of its impression.
CORRECTS, WEIGHT, SCORE = "corrects", "weight", "score"
# The action by which a client reports that it did not use a response, unless a label has this action.
UNUSED = "unused"
# A second example counts for no more than that, however sure the model was.
MOST_WEIGHT = 100.0

Policy = Literal["wait", "drop", "fake_negatives", "two_windows"]
Keep = Literal["occurred", "first", "last", "largest"]

# As many as a label has bits for in the state of an impression.
_MOST_LABELS = 32


@dataclass(frozen=True, slots=True)
class LabelSpec:
    """A column of the examples that actions decide.

    action: the actions that count. window_us: how long after its impression one counts. keep: "occurred":
    the label is 1 if there was one, else 0; otherwise the value of the first, the last or the largest,
    null if there was none. delay: whether the column NAME_delay_us says how long it took.
    """

    name: str
    action: str
    window_us: int
    keep: Keep = "occurred"
    delay: bool = False

    @property
    def columns(self) -> tuple[str, ...]:
        return (self.name, f"{self.name}_delay_us") if self.delay else (self.name,)


@dataclass(frozen=True, slots=True)
class JoinSpec:
    """How examples are made.

    policy, for labels that come late:
    - wait: an example is written when the longest window has ended, with all its labels.
    - drop: it is written first_us after its impression; labels that come later are lost.
    - fake_negatives: it is written at once with labels 0, and once more for each label that comes (Ktena
      et al. 2019). The learner has to weight for it.
    - two_windows: it is written first_us after its impression, and once more when the longest window has
      ended if a label has changed.

    Where an example may be written again, the column "weight" makes up for it if impressions have the model's
    "score" p: a positive counts 1 / (1 - p) times where it was a negative before, since the negative moved the
    logit by -p and the positive moves it by 1 - p, and together they are to move it by 1 - p.

    remember_us: how long after its example an impression is known, and how long an action waits for its
    impression, both in event time.

    tallied: with it, records that are only counted go with the examples: one when an impression comes, and one when an action on it
    comes for a label that says whether there was one; for others with the example. They have these columns of the impression, and
    the event time of what happened. None: there are none.
    """

    labels: tuple[LabelSpec, ...]
    policy: Policy = "wait"
    first_us: int | None = None
    remember_us: int = 3_600_000_000
    tallied: frozenset[str] | None = None

    def __post_init__(self) -> None:
        if not 1 <= len(self.labels) <= _MOST_LABELS:
            raise JoinSpecError(f"{len(self.labels)} labels; give 1 to {_MOST_LABELS}")
        made = [column for label in self.labels for column in label.columns]
        for name in made:
            if made.count(name) > 1 or name in (REQUEST, ITEM, TIME, CORRECTS, WEIGHT):
                raise JoinSpecError(f"column {name!r} is made twice; give the label another name")
        for label in self.labels:
            if label.window_us <= 0:
                raise JoinSpecError(f"the window of {label.name!r} is empty; give it some time")
            if self.policy == "fake_negatives" and label.keep != "occurred":
                raise JoinSpecError(
                    f"{label.name!r} keeps a value, which no fake negative stands for; choose another policy, "
                    "or let the label say whether the action occurred"
                )
        has_first = self.policy in ("drop", "two_windows")
        if has_first != (self.first_us is not None):
            advice = "needs a first window" if has_first else "has no first window; leave it out"
            raise JoinSpecError(f"policy {self.policy} {advice}")
        if self.first_us is not None and not 0 < self.first_us < self.longest_us:
            raise JoinSpecError(
                "the first window must be longer than 0 and shorter than the longest window of a label"
            )
        if self.remember_us <= 0:
            raise JoinSpecError("keys must be remembered for some time; else duplicates pass")

    @property
    def longest_us(self) -> int:
        return max(label.window_us for label in self.labels)

    @property
    def close_us(self) -> int:
        """How long after an impression nothing is written for it any more."""
        return self.longest_us if self.policy != "drop" else self.first_us or 0

    @property
    def write_us(self) -> int | None:
        """How long after an impression its example is written; None: at once, as it comes in."""
        if self.policy == "fake_negatives":
            return None
        return self.first_us if self.first_us is not None else self.longest_us

    @property
    def corrects(self) -> bool:
        """Whether an example may be written again."""
        return self.policy in ("fake_negatives", "two_windows")
