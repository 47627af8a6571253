"""The table that a folder is, and a source whose partitions are the files of one version of it."""

from __future__ import annotations

import logging
from typing import TYPE_CHECKING

from trilith.ps.redaction import printable_url, redacted, secrets_of
from trilith.worker.errors import CutShortError, SourceError, SourceSpecError
from trilith.worker.sources.files import located
from trilith.worker.sources.fingerprint import parse_name
from trilith.worker.sources.table_logs import DELTA, HUDI, newest_metadata, table_at
from trilith.worker.sources.tables.delta import open_delta
from trilith.worker.sources.tables.iceberg import open_iceberg

if TYPE_CHECKING:
    from collections.abc import Collection, Iterator, Sequence

    from trilith.worker.sources.files import DataFile
    from trilith.worker.sources.reader import Reader
    from trilith.worker.sources.tables.lake_table import LakeTable
    from trilith.worker.stream.events import EventChunk

logger = logging.getLogger(__name__)

# The folder of an Iceberg table's files, beside that of its log.
_DATA = "data"
# No file has as many records.
_BEYOND = 1 << 60


def open_table(url: str) -> LakeTable | None:
    """The newest version of the table at a path or URL; None: there is none.

    Raises SourceSpecError for a table that cannot be read, with what to install or to do.
    """
    filesystem, root = located(url)
    root = root.rstrip("/")
    try:
        kind = table_at(filesystem, root)
    except Exception:  # noqa: BLE001  # told by whoever lists the folder
        return None
    if kind is None:
        return None
    shown = f"{printable_url(url)} is {kind}, whose log says which of its files count"
    if kind == HUDI:
        raise SourceSpecError(
            f"{shown}, and nothing here reads it; write what is to be learned to plain Parquet files"
        )
    try:
        if kind == DELTA:
            return open_delta(url, filesystem, root)
        return open_iceberg(newest_metadata(filesystem, root) or "", filesystem, root)
    except ImportError as error:
        extra = "delta" if kind == DELTA else "iceberg"
        raise SourceSpecError(f"{shown}; to read it, pip install 'trilith[{extra}]'") from error
    except Exception as error:
        # The libraries raise errors of many kinds.
        told = redacted(str(error) or type(error).__name__, *secrets_of(url)).rstrip(".")
        raise SourceSpecError(
            f"{shown}, and it cannot be read: {told}. Mend the table, or copy the files that count to another folder"
        ) from error


def table_around(url: str, columns: Sequence[str]) -> LakeTable | None:
    """The Iceberg table whose folder `data` is at a URL, as SageMaker names its offline stores.

    None: there is none, or it cannot give these columns; a line says so then, since the folder holds more than its records.
    """
    folder, _, name = url.rstrip("/").rpartition("/")
    if name != _DATA or not folder:
        return None
    filesystem, root = located(folder)
    try:
        if newest_metadata(filesystem, root.rstrip("/")) is None:
            return None
    except Exception:  # noqa: BLE001  # whoever may read a folder need not be let into the one around it
        return None
    try:
        table = open_table(folder)
    except SourceSpecError as error:
        reason = str(error)
    else:
        lacking = [] if table is None else table.lacking(columns)
        if not lacking:
            return table
        reason = f"the table has no column {lacking[0]}"
    logger.warning(
        "%s is read as plain files, also those that were deleted from its table or rewritten: %s",
        printable_url(url),
        reason,
    )
    return None


class TableSource:
    """A Source over files that are known by their names: a table never uses one twice, and may hold the same records twice.

    For any thread.
    """

    def __init__(self, files: Sequence[DataFile], reader: Reader) -> None:
        self.reader = reader
        self._by_name = {file.partition: file for file in files}
        self._files = dict(self._by_name)
        self._known: dict[str, str] = {}
        self._has_told = False

    def partitions(self) -> Sequence[str]:
        """One partition a file."""
        return list(self._files)

    def recognise(self, known: Collection[str]) -> list[str]:
        """Who read the folder as plain files knows their content as well."""
        own = {**self._known, **{self._own(parse_name(name)[0]): name for name in known}}
        self._known = own
        self._files = {own.get(name, name): file for name, file in self._by_name.items()}
        gone = own.keys() - self._by_name.keys()
        if not gone or self._has_told or own.keys() >= self._by_name.keys():
            return []
        self._has_told = True
        note = (
            f"{len(gone)} files of the table that were learned from are gone, and others have come: where the table was "
            "compacted, or records were updated, what these hold is learned again"
        )
        return [note]

    def records(self, partition: str) -> int:
        try:
            next(self.read(partition, _BEYOND), None)
        except CutShortError as error:
            return error.records
        return _BEYOND

    def preview(self, partition: str) -> Iterator[EventChunk]:
        head = self.reader.head(self._file(partition, 0))
        if head is not None:
            yield head.renamed(partition)

    def read(self, partition: str, begin: int) -> Iterator[EventChunk]:
        for chunk in self.reader.read(self._file(partition, begin), begin):
            yield chunk if chunk.span.partition == partition else chunk.renamed(partition)

    def _own(self, name: str) -> str:
        """What a file is called here that was read in the folder `data`, or where the table was copied from."""
        within = name.rpartition(f"/{_DATA}/")[2]
        names = (name, f"{_DATA}/{name}", f"{_DATA}/{within}")
        return next((one for one in names if one in self._by_name), name)

    def _file(self, partition: str, begin: int) -> DataFile:
        if partition not in self._files:
            self.recognise([*self._files, partition])
        if partition not in self._files:
            raise SourceError(
                partition, begin, "the table has no such file any more; what was left of it is lost"
            )
        return self._files[partition]
