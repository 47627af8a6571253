"""Open a file other than the job's source, reusing the source's settings if the format is the same."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

from pydantic import TypeAdapter

from trilith.ingest.errors import SourceSpecError
from trilith.ingest.sources import columnar
from trilith.ingest.sources.constant_columns import ConstantColumnsReader
from trilith.ingest.sources.delimited import DelimitedReader
from trilith.ingest.sources.delimited_text import DelimitedFormat
from trilith.ingest.sources.file_source import FileSource
from trilith.ingest.sources.files import find_files, is_tfrecord
from trilith.ingest.sources.fingerprint import read_head
from trilith.ingest.sources.jsonl import JsonLinesReader
from trilith.ingest.sources.last_line import LastLinePolicy
from trilith.ingest.sources.missing_columns import find_missing_columns
from trilith.ingest.sources.movielens import open_movielens, open_movietweetings
from trilith.ingest.sources.synthetic import ClickStreamSpec, WideStreamSpec
from trilith.ingest.sources.tfrecord import TfRecordReader
from trilith.job.opening.reader import make_reader
from trilith.job.schema.columns import number_columns, used_columns
from trilith.job.schema.problems import did_you_mean
from trilith.job.schema.sources import (
    CsvSource,
    MovieLensSource,
    MovieTweetingsSource,
    SourceSection,
    TsvSource,
)

if TYPE_CHECKING:
    from collections.abc import Sequence

    from trilith.ingest.sources.files import DataFile
    from trilith.ingest.sources.reader import Reader
    from trilith.job.schema.job_file import LoadedJob

FORMATS = ("csv", "tsv", "jsonl", "parquet", "arrow", "tfrecord")
_BY_SUFFIX = {
    **{f".{name}": name for name in FORMATS},
    ".ndjson": "jsonl",
    ".feather": "arrow",
    ".ipc": "arrow",
    ".arrows": "arrow",
}
_TEXT = frozenset({"csv", "tsv", "criteo", "avazu", "movielens", "movietweetings"})


def all_columns_reader(file: DataFile, kind: str | None = None) -> Reader:
    """Return a reader for all of a file's columns. Raises SourceSpecError if its format is unknown.

    kind: The file format, or None to infer it from the extension.
    """
    match kind or detect_format(file):
        case "csv" | "tsv" as name:
            layout = DelimitedFormat("," if name == "csv" else "\t", newlines_in_values=True)
            return DelimitedReader(layout, last_lines=LastLinePolicy(are_final=True))
        case "jsonl":
            return JsonLinesReader(last_lines=LastLinePolicy(are_final=True))
        case "parquet":
            return columnar.ParquetReader()
        case "arrow":
            return columnar.ArrowReader()
        case "tfrecord":
            return TfRecordReader(None)
    raise _unknown_format_error(file)


def detect_format(file: DataFile) -> str | None:
    if is_tfrecord(read_head(file)):
        return "tfrecord"
    suffixes = [suffix for suffix in file.suffixes if suffix in _BY_SUFFIX]
    return _BY_SUFFIX[suffixes[-1]] if suffixes else None


def _unknown_format_error(file: DataFile) -> SourceSpecError:
    return SourceSpecError(
        f"cannot infer the format of {file}; use one of the extensions "
        f"{', '.join(f'.{name}' for name in FORMATS)}, or give --format if the command has it"
    )


class JobDataFile:
    """One file of records, in the format of the job's source or in the format of its extension."""

    def __init__(self, job: LoadedJob, path: str, kind: str | None = None) -> None:
        """Open a path or URL. `kind` is one of FORMATS, or None to infer it from the name and the job.

        Raises SourceSpecError if the format is unknown or the path matches several files, or SourceError.
        """
        files = find_files(path)
        if len(files) != 1:
            raise SourceSpecError(f"{path} matches {len(files)} files; name one of them")
        self.file: DataFile = files[0]
        self._path = path
        self._job = job
        section: Any = self._source_section(job, kind)
        if (
            isinstance(section, CsvSource | TsvSource)
            and len(section.delimiter) == 1
            and section.quote
        ):
            # Reading never resumes in the middle of this file, so records may span several lines.
            section = section.model_copy(update={"newlines_in_values": True})
        self._section = section

    def reader(self, columns: Sequence[str]) -> Reader:
        """Return a reader for these columns that keeps the record order."""
        section = self._section
        if isinstance(section, MovieLensSource | MovieTweetingsSource):
            is_movielens = isinstance(section, MovieLensSource)
            opened = open_movielens if is_movielens else open_movietweetings
            source = opened(self._path, order_by=None)
            assert isinstance(source, FileSource)  # noqa: S101  # they are files
            return source.reader
        reader = make_reader(
            section,
            list(columns),
            numbers=number_columns(self._job),
            known=sorted(used_columns(self._job)),
            are_final=True,
        )
        return ConstantColumnsReader(reader, list(columns))

    def columns(self) -> Sequence[str]:
        return self.reader(()).columns(self.file)

    def has_column(self, column: str) -> bool:
        """Return whether the file has a column, which in JSON Lines may appear only in later records."""
        return not find_missing_columns([self.file], self.reader([column]), [column])[0]

    def check(self, wanted: Sequence[str]) -> None:
        """Raise SourceSpecError if the file lacks a column, which would otherwise be read as missing values."""
        missing, known = find_missing_columns([self.file], self.reader(wanted), wanted)
        if missing:
            raise SourceSpecError(
                f"{self.file} has no column {missing[0]}{did_you_mean(missing[0], known)}; there are "
                f"{', '.join(known)}"
            )

    def _source_section(self, job: LoadedJob, kind: str | None) -> Any:
        """Return the job's source section, or a default section if the file has another format."""
        own = job.settings.source
        reported = kind or detect_format(self.file)
        # Any delimited file may be named .csv, and only the job knows its delimiter, header and encoding.
        is_own = reported == own.format or (
            kind is None and reported in _TEXT and own.format in _TEXT
        )
        if is_own or (reported is None and not isinstance(own, ClickStreamSpec | WideStreamSpec)):
            return own
        if reported is None:
            raise _unknown_format_error(self.file)
        section: Any = TypeAdapter(SourceSection).validate_python(
            {"format": reported, "path": self._path}
        )
        return section
