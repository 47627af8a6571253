"""The bad data that a model has trained on since an alarm began (docs/design/replicas.md#guard)."""

from __future__ import annotations

from dataclasses import dataclass, replace
from typing import TYPE_CHECKING, Any, Self

if TYPE_CHECKING:
    from collections.abc import Mapping

    from trilith.ps.store.manifest import Skips


@dataclass(frozen=True, slots=True)
class Incident:
    """The effect of a hold's alarms on the model. The defaults describe a model that may be published.

    is_tainted: Whether the model has trained on data that raised an alarm, and no rollback has removed that data.
    has_bad_records: Whether the records themselves were anomalous, and not only the model's predictions of them.
    earlier_skips: The ranges that the job skipped when the model became tainted, or None until they are recorded.
    """

    is_tainted: bool = False
    has_bad_records: bool = False
    earlier_skips: Skips | None = None

    def tainted(self, *, has_bad_records: bool) -> Self:
        """Return the incident after the model has trained on further data that raised an alarm."""
        has_bad_records |= self.has_bad_records
        return replace(self, is_tainted=True, has_bad_records=has_bad_records)

    @classmethod
    def from_dict(cls, state: Mapping[str, Any]) -> Self:
        """Restore a result of dataclasses.asdict(). Raises KeyError, TypeError or ValueError if it is invalid."""
        skips = state["earlier_skips"]
        if skips is not None:
            skips = {
                partition: tuple((begin, end) for begin, end in ranges)
                for partition, ranges in dict(skips).items()
            }
        return cls(bool(state["is_tainted"]), bool(state["has_bad_records"]), skips)
