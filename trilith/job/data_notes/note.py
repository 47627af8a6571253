"""A note about a job or its data. Code reads its kind and its column; only users read its text."""

from __future__ import annotations

from dataclasses import dataclass
from enum import Enum, auto
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from collections.abc import Hashable, Iterable, Sequence


class NoteKind(Enum):
    """The subject of a note."""

    # Problems with the IDs of a column.
    SPACES_AROUND_IDS = auto()
    COMBINING_ACCENTS = auto()
    FORMATTED_NUMBERS = auto()
    INVISIBLE_CHARACTER = auto()
    MERGING_IDS = auto()
    LONG_IDS = auto()
    BASKETS = auto()
    ROUNDED_IDS = auto()
    PLACEHOLDERS = auto()
    UNDECLARED_ATTRIBUTE = auto()

    # Problems with the label.
    READS_LABEL = auto()
    POSSIBLE_LEAK = auto()
    MISSING_LABEL = auto()
    UNEVEN_DELAYS = auto()

    # Problems with the records, or with the way that the job reads them.
    FILE_FORMAT = auto()
    LIST_SEPARATOR = auto()
    TIME_FORMAT = auto()
    TIME_ORDER = auto()
    DUPLICATE_EVENTS = auto()
    PARTITIONING = auto()
    SKIPPED_RECORDS = auto()
    SETTING = auto()

    # Only `trilith init` writes these.
    GUESS = auto()  # an inference that the user should check
    LIMITATION = auto()  # something that the drafted job cannot do
    IGNORED_KIND = auto()  # a --kind option that the column's role overrides
    TRIAL = auto()  # a finding from running the job on a sample


@dataclass(frozen=True, slots=True)
class Note:
    """A one-line message for the user.

    column: The column that it is about, if there is one.
    details: Distinguish problems of one kind in one column, such as two invisible characters. The main one is first.
    """

    kind: NoteKind
    text: str
    column: str | None = None
    details: tuple[str, ...] = ()

    @property
    def problem(self) -> Hashable:
        """A key that is equal for notes about the same problem, even if they quote different samples."""
        if self.column is None:
            return self
        return self.kind, self.column, self.details[:1]


def merge_notes(notes: Sequence[Note], more: Iterable[Note]) -> list[Note]:
    """Add the notes about another sample, except those whose problem is already reported."""
    reported = {note.problem for note in notes}
    return [*notes, *(note for note in more if note.problem not in reported)]
