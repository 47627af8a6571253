"""Choose the notes to show, so that the user reads about each problem once.

The values of a column may look suspicious and still be right, so such a warning cannot always be resolved. `trilith init`
therefore records the warnings that it has shown as comments in the job file, and training does not repeat those.
"""

from __future__ import annotations

from dataclasses import replace
from typing import TYPE_CHECKING

from trilith.job.data_notes.note import Note, NoteKind

if TYPE_CHECKING:
    from collections.abc import Iterable

    from trilith.job.schema.job_file import LoadedJob

# Notes with one of these kinds and the same details have the same remedy, so one of them explains all.
_ABOUT_VALUES = frozenset(
    {
        NoteKind.SPACES_AROUND_IDS,
        NoteKind.COMBINING_ACCENTS,
        NoteKind.FORMATTED_NUMBERS,
        NoteKind.INVISIBLE_CHARACTER,
        NoteKind.MERGING_IDS,
        NoteKind.BASKETS,
        NoteKind.ROUNDED_IDS,
        NoteKind.PLACEHOLDERS,
        NoteKind.UNDECLARED_ATTRIBUTE,
        NoteKind.POSSIBLE_LEAK,
    }
)
# These formats hold prepared features under numbers. A feature that predicts the label well is their purpose.
PREPARED_FORMATS = ("libsvm", "libffm")


def relevant_notes(notes: Iterable[Note], job: LoadedJob) -> list[Note]:
    """Return the notes that apply to the job's file format."""
    is_prepared = job.settings.source.format in PREPARED_FORMATS
    return [note for note in notes if not (is_prepared and note.kind is NoteKind.POSSIBLE_LEAK)]


def merge_columns(notes: Iterable[Note]) -> list[Note]:
    """Merge the notes about one problem of several columns into the first, which then lists the other columns."""
    groups: dict[object, list[Note]] = {}
    for note in notes:
        key = (note.kind, frozenset(note.details)) if _is_about_values(note) else note
        groups.setdefault(key, []).append(note)

    merged = []
    for first, *others in groups.values():
        columns = dict.fromkeys(str(note.column) for note in others if note.column != first.column)
        suffix = f". These columns have the same problem: {', '.join(columns)}" if columns else ""
        merged.append(replace(first, text=first.text + suffix))
    return merged


def shown_comments(notes: Iterable[Note]) -> list[str]:
    """Return the lines of a job file that record which of the notes need not be shown again."""
    lines = (line for note in notes if _is_about_values(note) for line in _comment_lines(note))
    return [*dict.fromkeys(lines)]


def without_shown(notes: Iterable[Note], job: LoadedJob) -> list[Note]:
    """Return the notes that the job file does not record as shown with all their details."""
    comments = set(job.document.comments)
    return [note for note in notes if not comments.issuperset(_comment_lines(note))]


def _is_about_values(note: Note) -> bool:
    return note.kind in _ABOUT_VALUES and note.column is not None


def _comment_lines(note: Note) -> list[str]:
    problem = note.kind.name.lower().replace("_", " ")
    line = f"# Already reported: {problem} in {note.column!r}"
    return [f"{line} ({detail!r})" for detail in note.details] or [line]
