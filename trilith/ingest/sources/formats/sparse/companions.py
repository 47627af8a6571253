"""Read the files that LightGBM and XGBoost keep beside a data file, such as train.txt.query and train.txt.weight."""

from __future__ import annotations

from dataclasses import dataclass
from pathlib import PurePosixPath
from typing import TYPE_CHECKING, Any

import numpy as np
import pyarrow as pa

from trilith.ingest.arrow import join_strings
from trilith.ingest.errors import SourceError
from trilith.ingest.sources.formats.sparse.column_names import FILE_WEIGHT
from trilith.ingest.sources.text.records import Framing, RecordScanner
from trilith.ingest.stream.events import DEFAULT_CHUNK_ROWS

if TYPE_CHECKING:
    from collections.abc import Collection

    from trilith.base.arrays import F64, I64
    from trilith.ingest.sources.file_access.files import DataFile

# The column that each kind of file supplies. A .query or .group file lists the number of lines of each slate.
_COLUMN_OF_SUFFIX = {".query": "qid", ".group": "qid", ".weight": FILE_WEIGHT}
# The other companions are not read. They hold display positions, another model's initial scores, and binary copies
# of the data.
_UNREAD_SUFFIXES = (".position", ".init", ".base_margin", ".bin", ".buffer", ".cache")
COMPANION_SUFFIXES = (*_COLUMN_OF_SUFFIX, *_UNREAD_SUFFIXES)
# Far above any real slate, and small enough that the sum of the sizes cannot overflow.
_LARGEST_SLATE = 1e9


@dataclass(frozen=True)
class Companion:
    """The content of one companion file. Its lines count the data's lines other than blank lines and comments.

    numbers: Each line's weight, or for the column `qid` the line number at which each slate ends.
    """

    data: DataFile
    file: DataFile
    column: str
    numbers: F64

    @property
    def line_count(self) -> int:
        if self.column == FILE_WEIGHT:
            return len(self.numbers)
        return int(self.numbers.max(initial=0))

    def read(self, lines: I64) -> Any:
        """Return the column's values for these line numbers, which must be below `line_count`."""
        if self.column == FILE_WEIGHT:
            return pa.array(self.numbers[lines])
        # Each file numbers its slates from 0, so the ID includes the file's name.
        slates: Any = pa.array(self.numbers.searchsorted(lines, "right")).cast(pa.string())
        return join_strings(self.data.partition, slates, separator=":")

    def check_line_count(self, lines: int, offset: int, *, has_ended: bool) -> None:
        """Raise SourceError at `offset` if the data's `lines` so far show that the two files do not match."""
        is_too_short = self.line_count < lines
        is_too_long = has_ended and self.line_count > lines
        if is_too_short or is_too_long:
            raise SourceError(
                self.data.partition,
                offset,
                f"{self.file} describes {self.line_count:,} lines, but {self.data} has "
                f"{'more' if is_too_short else f'{lines:,}'}; write both files again",
            )


def find_companions(data: DataFile) -> dict[str, DataFile]:
    """Return the companion files of a data file, by the column that they supply."""
    path = PurePosixPath(data.path)
    names = [path.name, path.stem] if data.codec else [path.name]

    companions: dict[str, DataFile] = {}
    for suffix, column in _COLUMN_OF_SUFFIX.items():
        for name in names:
            if file := data.find_sibling(name + suffix):
                companions.setdefault(column, file)
    return companions


def read_companions(data: DataFile, columns: Collection[str]) -> list[Companion]:
    """Read the companion files that supply any of these columns. Raises SourceError."""
    if set(columns).isdisjoint(_COLUMN_OF_SUFFIX.values()):
        return []
    files = find_companions(data)
    return [_read_companion(data, files[column], column) for column in files if column in columns]


def _read_companion(data: DataFile, file: DataFile, column: str) -> Companion:
    meaning = "a weight" if column == FILE_WEIGHT else "the size of a slate"
    error = SourceError(
        data.partition, 0, f"each line of {file} must have only {meaning}; fix or remove that file"
    )

    parts = [np.empty(0)]
    with RecordScanner(file, Framing()) as records:
        for text in records.read(0, DEFAULT_CHUNK_ROWS):
            try:
                parts.append(np.array(text.data.splitlines(), np.float64))
            except ValueError:
                raise error from None
            if text.rejected:
                raise error
    numbers = np.concatenate(parts)
    if column == FILE_WEIGHT:
        return Companion(data, file, column, numbers)

    are_sizes = (numbers >= 0) & (numbers <= _LARGEST_SLATE) & (numbers == np.floor(numbers))
    if not are_sizes.all():
        raise error
    return Companion(data, file, column, numbers.cumsum())
