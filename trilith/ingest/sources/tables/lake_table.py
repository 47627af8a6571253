"""A version of a Delta or Iceberg table and its history, independent of the format."""

from __future__ import annotations

from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Any

import pyarrow as pa

from trilith.ingest.sources.file_access.files import DataFile, resolve_filesystem
from trilith.ingest.sources.nested.stored_columns import find_column

if TYPE_CHECKING:
    from collections.abc import Callable, Hashable, Iterator, Mapping, Sequence

    from trilith.base.arrays import I64
    from trilith.ingest.sources.file_access.constant_columns import Constants

    # The lowest and the highest value that a top-level column can have in a file.
    Bounds = Mapping[str, tuple[Any, Any]]


@dataclass(frozen=True, slots=True)
class Column:
    """A column or nested field of a Delta or Iceberg table.

    stored_names: The column's names in data files without field IDs, or None if they are unknown.
    field_id: The column's ID in data files with field IDs, or None to match by name only.
    children: The fields of a struct, the element of a list, or the key and value of a map.
    default: The value to use for files that lack the column.
    """

    name: str
    type: Any
    stored_names: Sequence[str] | None
    field_id: int | None = None
    children: Sequence[Column] = ()
    default: Any = None
    ignores_case: bool = False


@dataclass(frozen=True, slots=True)
class TableFile(DataFile):
    """A data file as the table's log describes it. `partition` is its path relative to the table's folder.

    records: its number of rows, including deleted ones; None if the log omits it.
    constants: its partition values, by column name.
    bounds: returns its column statistics.
    layout: identifies the partitioning that the file was written with.
    """

    records: int | None = None
    constants: Constants = field(default_factory=dict, compare=False)
    bounds: Callable[[], Bounds] = field(default=dict, compare=False)
    layout: Hashable = None


@dataclass(frozen=True, slots=True)
class Commit:
    """The data files that one transaction added and removed.

    inserted, updated: how many rows of the added files are new, and how many changed; None if the log omits it.
    is_compaction: whether the added files hold all rows of the removed files and no others.
    """

    added: Sequence[TableFile]
    removed: Sequence[TableFile]
    inserted: int | None = None
    updated: int | None = None
    is_compaction: bool = False

    @property
    def is_copy_only(self) -> bool:
        """Whether the commit only moves existing rows to new files, without inserting or changing any."""
        return self.inserted == 0 and self.updated == 0

    @property
    def is_update_only(self) -> bool:
        """Whether the commit changes rows and inserts none."""
        return self.inserted == 0 and self.updated != 0


@dataclass(frozen=True, slots=True)
class LakeTable:
    """One version of a table.

    files: its data files.
    deleted: by file name, the positions of deleted rows, ascending.
    commits: yields the commits that led to this version, newest first, as far as the log retains them.
    stored_files: lists the table's folder, including files that the log no longer mentions.
    oldest_files: returns the files of the oldest retained version, if commits do not describe removed files in full.
    """

    files: Sequence[TableFile]
    columns: Sequence[Column]
    deleted: Mapping[str, I64]
    commits: Callable[[], Iterator[Commit]]
    stored_files: Callable[[], Sequence[TableFile]]
    oldest_files: Callable[[], Sequence[TableFile]] = tuple

    @property
    def schema(self) -> pa.Schema:
        return pa.schema([(column.name, column.type) for column in self.columns])

    def missing_columns(self, names: Sequence[str]) -> list[str]:
        """Return the names in `names` that are neither columns of the table nor possible nested fields."""
        schema = self.schema
        return [name for name in names if find_column(schema, name) is None]


@dataclass(frozen=True, slots=True)
class TableFolder:
    """The folder of a table in its file system."""

    filesystem: Any
    root: str

    def locate(self, url: str) -> tuple[str, str, Any]:
        """Return the name, the path and the file system of a file that a log refers to by URL."""
        scheme, is_remote, _ = url.replace("file://", "", 1).partition("://")
        url_protocol = scheme if is_remote else "file"
        folder_protocols = self.filesystem.protocol
        if isinstance(folder_protocols, str):
            folder_protocols = [folder_protocols]

        filesystem = self.filesystem
        if url_protocol not in folder_protocols:
            filesystem, _ = resolve_filesystem(url if is_remote else "/")
        path: str = filesystem._strip_protocol(url)  # noqa: SLF001
        return path.removeprefix(f"{self.root}/"), path, filesystem

    def files(self) -> list[TableFile]:
        """List all files in the folder."""
        self.filesystem.invalidate_cache()
        return [
            TableFile(path.removeprefix(f"{self.root}/"), path, self.filesystem)
            for path in self.filesystem.find(self.root)
        ]
