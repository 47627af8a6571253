"""The reasons for leaving a column out of a job's features."""

from __future__ import annotations

from dataclasses import dataclass
from enum import Enum, auto


class Exclusion(Enum):
    """The kind of reason for leaving out a column."""

    DROPPED = auto()  # by --drop
    LEAK = auto()
    ROW_ID = auto()
    SLATE_ID = auto()
    TIME = auto()
    EVENT_TYPE = auto()
    NOT_OF_ITEM = auto()  # it describes the user or the event, so it is no attribute
    UNINFORMATIVE = auto()
    UNREADABLE = auto()
    RESERVED_NAME = auto()


@dataclass(frozen=True, slots=True)
class ExcludedColumn:
    """A column that is not a feature. Code reads the `kind`; only users read the `reason`."""

    column: str
    kind: Exclusion
    reason: str

    @property
    def is_leak(self) -> bool:
        return self.kind is Exclusion.LEAK
