"""Open a file other than the job's source, reusing the source's settings if the format is the same."""

from __future__ import annotations

from functools import cache
from typing import TYPE_CHECKING, Any

from pydantic import TypeAdapter

from trilith.ingest.errors import SourceSpecError
from trilith.ingest.sources.checks.missing_columns import find_missing_columns
from trilith.ingest.sources.datasets.movielens import open_movielens, open_movietweetings
from trilith.ingest.sources.datasets.synthetic import ClickStreamSpec, WideStreamSpec
from trilith.ingest.sources.file_access.constant_columns import ConstantColumnsReader
from trilith.ingest.sources.file_access.files import find_files
from trilith.ingest.sources.file_access.fingerprint import read_blocks
from trilith.job.opening.formats import FILE_FORMATS, FORMATS, ReadOptions, make_reader
from trilith.job.schema.columns import interpreted_columns, number_columns
from trilith.job.schema.live_sources import KafkaSourceSection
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

    from trilith.ingest.sources.file_access.files import DataFile
    from trilith.ingest.sources.file_access.reader import Reader
    from trilith.job.schema.job_file import LoadedJob

_DELIMITED_FORMATS = frozenset({"csv", "tsv", "criteo", "avazu", "movielens", "movietweetings"})


def all_columns_reader(file: DataFile, kind: str | None = None) -> Reader:
    """Return a reader for all of a file's columns. Raises SourceSpecError if its format is unknown.

    kind: The file format, or None to infer it from the content and the extension.
    """
    kind = kind or detect_format(file)
    if kind not in FORMATS:
        raise _unknown_format_error(file)
    section = _with_multiline_values(source_section(format=kind, path=file.path))
    return make_reader(section, ReadOptions(are_final=True))


def detect_format(file: DataFile) -> str | None:
    """Detect a file's format from its first bytes, or else from its extension. Return None if it is unknown."""
    return format_by_signature(file) or format_by_suffix(file)


def format_by_signature(file: DataFile) -> str | None:
    head = next(read_blocks(file), b"")
    for name, entry in FILE_FORMATS.items():
        if entry.signature is not None and entry.signature(head):
            return name
    return None


def format_by_suffix(file: DataFile) -> str | None:
    names = {suffix: name for name, entry in FILE_FORMATS.items() for suffix in entry.suffixes}
    return next((names[suffix] for suffix in reversed(file.suffixes) if suffix in names), None)


def source_section(**keys: object) -> Any:
    """Return the source section with these keys, and the defaults of its format for all others."""
    return _section_adapter().validate_python(keys)


@cache  # building it is slow, and a command may open many files
def _section_adapter() -> TypeAdapter[Any]:
    return TypeAdapter(SourceSection)


def _with_multiline_values(section: Any) -> Any:
    """Let quoted values span several lines. This requires reading from the beginning, which these files allow."""
    if isinstance(section, CsvSource | TsvSource) and len(section.delimiter) == 1 and section.quote:
        return section.model_copy(update={"newlines_in_values": True})
    return section


def _unknown_format_error(file: DataFile) -> SourceSpecError:
    return SourceSpecError(
        f"cannot infer the format of {file}; use one of the extensions "
        f"{', '.join(FILE_FORMATS[name].suffixes[0] for name in FORMATS)}, or give --format if the command has it"
    )


class JobDataFile:
    """One file of records, such as the input of `trilith score`. It is read with the job's source settings if they fit."""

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
        self._section = _with_multiline_values(self._source_section(job, kind))

    def reader(self, columns: Sequence[str]) -> Reader:
        """Return a reader for these columns that keeps the record order."""
        section = self._section
        if isinstance(section, MovieLensSource | MovieTweetingsSource):
            is_movielens = isinstance(section, MovieLensSource)
            opened = open_movielens if is_movielens else open_movietweetings
            return opened(self._path, order_by=None).reader
        used = interpreted_columns(self._job)
        numbers = number_columns(self._job)
        options = ReadOptions(
            list(columns), numbers, sorted(used), are_final=True, used=used, is_scoring=True
        )
        reader = make_reader(section, options)
        return ConstantColumnsReader(reader, list(columns))

    def columns(self) -> Sequence[str]:
        return self.reader(()).columns(self.file)

    def has_column(self, column: str) -> bool:
        """Return whether the file has a column. In JSON Lines, a column counts even if the first records lack it."""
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
        """Return the job's source section, or a default section if the file has another format.

        A file of unknown format is taken to have the job's format, unless the job's source is synthetic.
        """
        section = job.settings.source
        file_format = kind or detect_format(self.file)
        if file_format is None:
            if isinstance(section, ClickStreamSpec | WideStreamSpec):
                raise _unknown_format_error(self.file)
            return section

        # Any delimited file may be named .csv, and only the job knows its delimiter, header and encoding.
        seems_delimited = kind is None and file_format in {*_DELIMITED_FORMATS, "libsvm", "libffm"}
        are_both_delimited = seems_delimited and section.format in _DELIMITED_FORMATS
        if file_format == section.format or are_both_delimited:
            return section
        if file_format == "jsonl" and isinstance(section, KafkaSourceSection):
            return source_section(format="jsonl", path=self._path, envelope=section.envelope)
        return source_section(format=file_format, path=self._path)
