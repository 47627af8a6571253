"""A reader: it turns one file of its format into chunks of raw columns."""

from __future__ import annotations

from typing import TYPE_CHECKING, Protocol

if TYPE_CHECKING:
    from collections.abc import Iterator, Sequence

    from trilith.ingest.sources.files import DataFile
    from trilith.ingest.stream.events import EventChunk


class Reader(Protocol):
    """Reads the files of one format; it knows nothing of features, other files or their order.

    Columns come in whatever type is natural to the file, which may differ from chunk to chunk.
    """

    def read(self, file: DataFile, begin: int) -> Iterator[EventChunk]:
        """Chunks from record begin to the end of the file, in order, without gaps.

        Spans and rejected records bear file.partition. The reason of a rejected record is of a kind:
        few distinct texts, without values of the record. A selected column that the file lacks is
        null. An empty file yields nothing.

        Raises ingest.errors.SourceError if the file cannot be read to its end, with the record up to
        which it was; chunks that were yielded before stay valid. The file is opened once, through
        file.open().
        """
        ...

    def head(self, file: DataFile) -> EventChunk | None:
        """The first PREVIEWED_RECORDS of a file, or more, as cheaply as can be; None: it has none.

        Raises SourceError if the file cannot be read.
        """
        ...

    def columns(self, file: DataFile) -> Sequence[str]:
        """The names by which columns of the file can be selected; none if it is empty.

        Raises SourceError if the file cannot be read.
        """
        ...
