"""Write predictions atomically as CSV, JSON Lines or Parquet, depending on the file name."""

from __future__ import annotations

import json
import re
import sys
from contextlib import contextmanager
from pathlib import Path
from typing import TYPE_CHECKING, Any, Protocol

import pyarrow as pa
import pyarrow.parquet as pq

from trilith.base.terminal_text import unescaped
from trilith.cluster.errors import RunError
from trilith.tools.replacing import atomic_replace

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator, Mapping, Sequence
    from typing import TextIO

    Rows = Mapping[str, Sequence[Any]]

STANDARD_OUTPUT = "-"
# Text that a spreadsheet may evaluate. Some skip leading blanks, and some accept the full-width signs.
_FORMULA = re.compile(r"[\t\r\n]|\s*[=+\-@\uff1d\uff0b\uff0d\uff20]")
_NEGATIVE_NUMBER = re.compile(r"-(?:[0-9]+(?:\.[0-9]*)?|\.[0-9]+)(?:[eE][+-]?[0-9]+)?")
# Spreadsheets also split at semicolons and tabs, which the csv module would not quote.
_NEEDS_QUOTES = re.compile(r'[",;\t\r\n]')


class PredictionWriter(Protocol):
    """Writes rows that all have the same columns."""

    def write(self, rows: Rows) -> None:
        """Append rows."""
        ...


class _CsvWriter:
    def __init__(self, file: TextIO, columns: Sequence[str]) -> None:
        self._file = file
        self.write({name: [name] for name in columns})

    def write(self, rows: Rows) -> None:
        lines = zip(*(map(_format_csv_field, values) for values in rows.values()), strict=True)
        self._file.writelines(",".join(cells) + "\n" for cells in lines)


def _format_csv_field(value: object) -> str:
    """Return a value as a CSV field. Text that looks like a formula gets a leading apostrophe."""
    if not isinstance(value, str):
        return "" if value is None else str(value)
    if _FORMULA.match(value) and not _NEGATIVE_NUMBER.fullmatch(value):
        value = f"'{value}"
    return '"' + value.replace('"', '""') + '"' if _NEEDS_QUOTES.search(value) else value


class _JsonLinesWriter:
    def __init__(self, file: TextIO, columns: Sequence[str]) -> None:
        self._file = file
        self._columns = columns

    def write(self, rows: Rows) -> None:
        for values in zip(*rows.values(), strict=True):
            record = dict(zip(self._columns, values, strict=True))
            self._file.write(json.dumps(record, ensure_ascii=False) + "\n")


class _ParquetWriter:
    def __init__(self, path: Path, columns: Mapping[str, pa.DataType]) -> None:
        self._schema = pa.schema(dict(columns))
        self._writer = pq.ParquetWriter(path, self._schema)

    def write(self, rows: Rows) -> None:
        arrays = [pa.array(rows[field.name], field.type) for field in self._schema]
        self._writer.write_batch(pa.RecordBatch.from_arrays(arrays, schema=self._schema))

    def close(self) -> None:
        self._writer.close()


_TEXT: dict[str, Callable[[TextIO, Sequence[str]], PredictionWriter]] = {
    ".csv": _CsvWriter,
    ".jsonl": _JsonLinesWriter,
    ".ndjson": _JsonLinesWriter,
}
SUFFIXES = (*_TEXT, ".parquet")


@contextmanager
def open_predictions(name: str, columns: Mapping[str, pa.DataType]) -> Iterator[PredictionWriter]:
    """Yield a writer whose file appears atomically once it is complete. Raises RunError on write errors.

    `name` ends with one of SUFFIXES, or is "-" for CSV on standard output.
    """
    if name == STANDARD_OUTPUT:
        # A program that reads the CSV needs the exact IDs.
        yield _CsvWriter(sys.stdout if sys.stdout.isatty() else unescaped(sys.stdout), [*columns])
        sys.stdout.flush()
        return
    path = Path(name)
    try:
        with atomic_replace(path) as unfinished:
            if path.suffix == ".parquet":
                writer = _ParquetWriter(unfinished, columns)
                yield writer
                writer.close()
            else:
                with unfinished.open("w", encoding="utf-8", newline="") as file:
                    yield _TEXT[path.suffix](file, [*columns])
    except OSError as error:
        raise RunError(f"{name} could not be written: {error.strerror or error}") from error
