"""The interface of readers, which turn one file into chunks of raw columns."""

from __future__ import annotations

from typing import TYPE_CHECKING, Protocol

if TYPE_CHECKING:
    from collections.abc import Iterator, Sequence

    from trilith.ingest.sources.file_access.files import DataFile
    from trilith.ingest.stream.events import EventChunk


class Reader(Protocol):
    """A reader for one file format. It knows nothing about features or other files.

    Columns have the file's natural types, which may differ between chunks.
    """

    def read(self, file: DataFile, begin: int) -> Iterator[EventChunk]:
        """Yield chunks from record `begin` to the end of the file, in order and without gaps.

        - Spans and rejected records use the partition name file.partition.
        - A rejection's reason is one of a few fixed strings, without record values, so that reasons can be counted.
        - A selected column that the file lacks is null, and an empty file yields nothing.
        - The file is opened once, with file.open().

        Raises ingest.errors.SourceError, with the offset reached, if the file cannot be read to its end. Earlier
        chunks stay valid.
        """
        ...

    def head(self, file: DataFile) -> EventChunk | None:
        """Return at least a file's first PREVIEWED_RECORDS records cheaply, or None if it is empty.

        Raises SourceError if the file cannot be read. The default returns the first chunk.
        """
        return next(self.read(file, 0), None)

    def columns(self, file: DataFile) -> Sequence[str]:
        """Return a file's selectable column names, or none if it is empty. Raises SourceError."""
        ...
