"""Iceberg tables, read through pyiceberg: data files, deletes, columns and snapshots."""

from __future__ import annotations

import re
import struct
from collections import defaultdict
from contextlib import suppress
from dataclasses import replace
from functools import partial
from typing import TYPE_CHECKING, Any
from urllib.parse import urlparse

import numpy as np
import pyarrow as pa
import pyarrow.compute as pc
import pyarrow.parquet as pq

from trilith.base.clock import SystemClock
from trilith.ingest.errors import SourceSpecError
from trilith.ingest.sources.file_access.files import resolve_filesystem
from trilith.ingest.sources.file_access.table_logs import ICEBERG_LOG
from trilith.ingest.sources.tables.columns import child_fields
from trilith.ingest.sources.tables.iceberg_versions import decode_metadata
from trilith.ingest.sources.tables.lake_table import (
    Column,
    Commit,
    LakeTable,
    TableFile,
    TableFolder,
)
from trilith.ingest.sources.tables.row_values import has_bounds

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence

    from trilith.base.arrays import I64
    from trilith.ingest.sources.file_access.constant_columns import Constants
    from trilith.ingest.sources.tables.lake_table import Bounds

# With this FileIO the library finds servers and credentials as our own file systems do.
_FSSPEC = {"py-io-impl": "pyiceberg.io.fsspec.FsspecFileIO"}
_STORAGE = re.compile(r"(s3|client|gcs|adls)\.")
_RENEW_US = 300_000_000  # temporary AWS credentials last at least 15 minutes


def open_from_metadata(filesystem: Any, path: str) -> LakeTable:
    """Open the version of a table that a metadata file describes.

    Raises ImportError without the library, SourceSpecError for unsupported tables, and the library's errors.
    """
    from pyiceberg.table.metadata import TableMetadataUtil

    metadata = TableMetadataUtil.parse_raw(decode_metadata(filesystem.cat_file(path)))
    root, _, parent = path.rpartition("/")[0].rpartition("/")
    copy = TableFolder(filesystem, root) if parent == ICEBERG_LOG else None
    return _IcebergTableAdapter(metadata, copy).current_snapshot()


def open_in_catalog(identifier: str, properties: Mapping[str, str]) -> LakeTable:
    """Open the current version of a table. Raises as open_from_metadata() does."""
    table = _load_from_catalog(identifier, properties)
    location = table.metadata.location.rstrip("/")
    folder = None
    is_object_store = re.match(r"(?!file|hdfs)\w+://", location)
    if is_object_store and any(map(_STORAGE.match, table.io.properties)):
        filesystem = _CatalogFileSystem(table, partial(_load_from_catalog, identifier, properties))
        folder = TableFolder(filesystem, filesystem._strip_protocol(location))  # noqa: SLF001
    return _IcebergTableAdapter(table.metadata, folder).current_snapshot()


def _load_from_catalog(identifier: str, properties: Mapping[str, str]) -> Any:
    from pyiceberg.catalog import load_catalog
    from pyiceberg.exceptions import NoSuchNamespaceError, NoSuchTableError

    settings = {**_FSSPEC, "init_catalog_tables": "false", **properties}
    with load_catalog(settings.pop("name", None), **settings) as catalog:
        try:
            return catalog.load_table(identifier)
        except (NoSuchNamespaceError, NoSuchTableError) as error:
            raise SourceSpecError(
                f"catalog {catalog.name} has no such table. Set source.path to NAMESPACE.TABLE, and check the "
                "catalog's name"
            ) from error


class _CatalogFileSystem:
    """The fsspec file system that a catalog configures for a table. Vended credentials are renewed."""

    def __init__(self, table: Any, load: Callable[[], Any]) -> None:
        self._load = load
        self._url = urlparse(table.metadata.location)
        self._configure_from_table(table)

    def __getattr__(self, name: str) -> Any:
        if name.startswith("__"):  # pickle looks for hooks before it restores the attributes
            raise AttributeError(name)
        if self._is_vended and SystemClock().now_us() >= self._renew_us:
            self._configure_from_table(self._load())
        return getattr(self._io.get_fs(self._url.scheme, self._url.hostname), name)

    def _configure_from_table(self, table: Any) -> None:
        from pyiceberg.io.fsspec import FsspecFileIO

        of_table = table.io.properties
        of_catalog = table.catalog.properties
        # Credentials are vended if the catalog issued them for this table, so that they differ from its own.
        self._is_vended = any(
            of_table[key] != of_catalog.get(key) for key in of_table if _STORAGE.match(key)
        )
        self._io = FsspecFileIO(of_table)
        self._renew_us = SystemClock().now_us() + _RENEW_US


class _IcebergTableAdapter:
    """An adapter from pyiceberg's table metadata to LakeTable. It also serves as pyiceberg's FileIO.

    copy: The folder in which the metadata was found. Files are looked up there first, because the metadata of
        a copied or moved table still has the original paths.
    """

    def __init__(self, metadata: Any, copy: TableFolder | None) -> None:
        from pyiceberg.io.pyarrow import schema_to_pyarrow

        self._metadata = metadata
        self._schema = metadata.schema()
        self._to_arrow: Any = partial(schema_to_pyarrow, include_field_ids=False)
        self._original_location = f"{metadata.location.rstrip('/')}/"
        # Hadoop writes local paths as file:/path.
        self._folder = copy or TableFolder(
            *resolve_filesystem(re.sub("^file:/+", "/", self._original_location[:-1]))
        )
        self._subfolder_exists: dict[str, bool] = {}

    def new_input(self, location: str) -> Any:
        from pyiceberg.io.fsspec import FsspecInputFile

        _, path, filesystem = self._resolve_path(location)
        return FsspecInputFile(path, filesystem)

    def current_snapshot(self) -> LakeTable:
        from pyiceberg.table import DataScan

        io: Any = self
        try:
            tasks = list(DataScan(self._metadata, io).plan_files())
        except ValueError as error:
            if "equality deletes" not in str(error):
                raise
            raise SourceSpecError(
                "the table has equality delete files, which are not supported. Apply them with "
                "rewrite_data_files, and remove the dangling deletes"
            ) from error

        deletes = {file.file_path: file for task in tasks for file in task.delete_files}
        formats = {
            file.file_format.name for file in (*(task.file for task in tasks), *deletes.values())
        }
        if other := formats - {"PARQUET", "PUFFIN"}:
            raise SourceSpecError(
                f"the table has files in the format {', '.join(other)}; rewrite them as Parquet"
            )

        files = {task.file.file_path: self._to_table_file(task.file) for task in tasks}
        names = {url: file.partition for url, file in files.items()}
        return LakeTable(
            sorted(files.values(), key=lambda file: file.path),
            self._table_columns(),
            deleted_positions(self, deletes.values(), names),
            self._iter_commits,
            self._folder.files,
        )

    def _resolve_path(self, url: str) -> tuple[str, str, Any]:
        """Return a file's partition name, path and file system, preferring the table's present folder.

        `url` is the location that the metadata records, which is out of date if the table was copied or moved.
        """
        folder = self._folder
        as_recorded = self._folder.locate(url)
        _, recorded_path, _ = as_recorded
        name = url.removeprefix(self._original_location)
        here = f"{folder.root}/{name}"
        # This is the top-level folder, such as "data" for "data/day=1/a.parquet", or "" if there is none.
        subfolder = name.rpartition("/")[0].partition("/")[0]
        is_outside_table = name == url
        if is_outside_table or recorded_path == here:
            return as_recorded

        # The first file of each subfolder decides whether that subfolder was copied with the table.
        if subfolder not in self._subfolder_exists:
            self._subfolder_exists[subfolder] = folder.filesystem.exists(here)
        if self._subfolder_exists[subfolder]:
            return name, here, folder.filesystem
        return as_recorded

    def _to_table_file(self, file: Any) -> TableFile:
        return TableFile(
            *self._resolve_path(file.file_path),
            records=file.record_count,
            constants=self._partition_constants(file),
            bounds=partial(self._column_bounds, file.lower_bounds, file.upper_bounds),
            layout=file.spec_id,
        )

    def _partition_constants(self, file: Any) -> Constants:
        """Return a data file's identity partition values, which the file itself may not contain as columns."""
        from pyiceberg.transforms import IdentityTransform

        constants = {}
        for index, field in enumerate(self._metadata.specs()[file.spec_id].fields):
            name = self._schema.find_column_name(field.source_id)
            if name is not None and isinstance(field.transform, IdentityTransform):
                kind = self._to_arrow(self._schema.find_type(field.source_id))
                constants[name] = pa.scalar(file.partition[index], kind)
        return constants

    def _column_bounds(
        self, lower: Mapping[int, bytes] | None, upper: Mapping[int, bytes] | None
    ) -> Bounds:
        from pyiceberg.conversions import from_bytes

        bounds = {}
        for field in self._schema.fields:
            kind = self._to_arrow(field.field_type)
            stored = [(side or {}).get(field.field_id) for side in (lower, upper)]
            if has_bounds(kind):
                # Omit the column if a bound is missing (the unpacking raises ValueError), or if its type was promoted
                # and the bounds still have their earlier width (struct.error).
                with suppress(struct.error, ValueError):
                    low, high = (from_bytes(field.field_type, value) for value in stored if value)
                    bounds[field.name] = (
                        pa.scalar(low, kind).as_py(),
                        pa.scalar(high, kind).as_py(),
                    )
        return bounds

    def _table_columns(self) -> Sequence[Column]:
        """Return the columns, each with its names in data files that have no field IDs.

        An empty tuple of names means that such files lack the column. None means that its name is unknown, so that
        reading it from such a file is an error.
        """
        from pyiceberg.schema import index_by_id, index_name_by_id

        mapping = self._metadata.name_mapping()
        stored: dict[int, Sequence[str]] = {}
        if mapping is not None:
            fields = list(mapping.root)
            for field in fields:
                stored[field.field_id] = field.names
                fields += field.fields  # the loop also visits nested fields
            return [
                self._to_column(field, defaultdict(tuple, stored)) for field in self._schema.fields
            ]

        # Without a name mapping, a name identifies a column only if the two have always belonged together.
        # Both sets hold pairs of a field ID and its full name.
        all_pairs = {
            pair for schema in self._metadata.schemas for pair in index_name_by_id(schema).items()
        }
        current_names = index_name_by_id(self._schema)
        former_pairs = all_pairs - {*current_names.items()}
        former_ids = {field_id for field_id, _ in former_pairs}
        former_names = {name for _, name in former_pairs}

        names_by_id: dict[int, Sequence[str] | None] = {}
        for field_id, field in index_by_id(self._schema).items():
            was_renamed = field_id in former_ids
            reuses_name = current_names.get(field_id) in former_names
            names_by_id[field_id] = None if was_renamed or reuses_name else [field.name]
        return [self._to_column(field, names_by_id) for field in self._schema.fields]

    def _to_column(self, field: Any, stored: Mapping[int, Sequence[str] | None]) -> Column:
        kind = field.field_type
        arrow = self._to_arrow(field.field_type)
        if pa.types.is_map(arrow):
            children = [kind.key_field, kind.value_field]
        elif pa.types.is_struct(arrow):
            children = kind.fields
        else:
            children = [kind.element_field] if child_fields(arrow) else []

        if children and field.initial_default is not None:
            raise SourceSpecError(
                f"the nested column {field.name} has a default value, which is not supported. Rewrite the table "
                "without it"
            )

        return Column(
            name=field.name,
            type=arrow,
            stored_names=stored[field.field_id],
            field_id=field.field_id,
            children=[self._to_column(child, stored) for child in children],
            default=field.initial_default,
        )

    def _iter_commits(self) -> Iterator[Commit]:
        """Yield the table's commits, newest first, merging a delete and an append from the same transaction.

        An overwrite can be two snapshots: a delete and then an append. The append is seen first here, so each
        commit that removes nothing is held in `append` until the next older snapshot shows whether the two belong
        together.
        """
        metadata_times_ms = [entry.timestamp_ms for entry in self._metadata.metadata_log]
        append: Commit | None = None
        append_ms = 0
        for snapshot in self._iter_snapshots():
            try:
                commit = self._snapshot_to_commit(snapshot)
            except FileNotFoundError:  # it has expired
                break

            # Merge the held append into this older commit, or yield it alone.
            if append is not None:
                is_delete = bool(commit.removed) and not commit.is_compaction
                if is_delete and _is_same_transaction(
                    snapshot.timestamp_ms, append_ms, metadata_times_ms
                ):
                    commit = Commit([*commit.added, *append.added], commit.removed)
                else:
                    yield append
                append = None

            if commit.removed:
                yield commit
            else:
                append = commit
                append_ms = snapshot.timestamp_ms
        if append is not None:
            yield append

    def _snapshot_to_commit(self, snapshot: Any) -> Commit:
        entries = [
            entry
            for manifest in snapshot.manifests(self)
            if manifest.added_snapshot_id == snapshot.snapshot_id
            and manifest.content.name == "DATA"
            for entry in manifest.fetch_manifest_entry(self, discard_deleted=False)
            if entry.snapshot_id == snapshot.snapshot_id
        ]

        added, removed = (
            [
                self._to_table_file(entry.data_file)
                for entry in entries
                if entry.status.name == status
            ]
            for status in ("ADDED", "DELETED")
        )

        commit = Commit(added, removed)
        operation = snapshot.summary.operation.value if snapshot.summary else None
        if operation in ("replace", "delete"):
            return replace(commit, inserted=0, updated=0, is_compaction=operation == "replace")
        return commit

    def _iter_snapshots(self) -> Iterator[Any]:
        """Yield the current snapshot and its ancestors. Expired ones are looked up in earlier metadata files.

        The snapshot with sequence number 1 is the table's first, so it has no parent to look for.
        """
        from pyiceberg.table.metadata import TableMetadataUtil

        known = {snapshot.snapshot_id: snapshot for snapshot in self._metadata.snapshots}
        earlier_files = [entry.metadata_file for entry in self._metadata.metadata_log]
        snapshot_id = self._metadata.current_snapshot_id
        while snapshot_id in known:
            yield known[snapshot_id]

            # Load earlier metadata files, newest first, until one has the parent.
            while (
                known[snapshot_id].parent_snapshot_id not in known
                and known[snapshot_id].sequence_number != 1
            ):
                try:
                    with self.new_input(earlier_files.pop()).open() as raw:
                        metadata = TableMetadataUtil.parse_raw(decode_metadata(raw.read()))
                except IndexError, FileNotFoundError:
                    return
                known |= {snapshot.snapshot_id: snapshot for snapshot in metadata.snapshots}
            snapshot_id = known[snapshot_id].parent_snapshot_id


def _is_same_transaction(older_ms: int, newer_ms: int, metadata_times_ms: Sequence[int]) -> bool:
    """Return whether one transaction wrote two consecutive snapshots, given the times of the earlier metadata files.

    A transaction writes one metadata file, so a file between two snapshots separates them. With files at the times
    10 and 20, snapshots at 18 and 19 belong together, but snapshots at 18 and 25 do not.
    """
    # If the older snapshot precedes all listed files, nothing shows where its transaction ended.
    if older_ms < min(metadata_times_ms, default=newer_ms):
        return False
    return not any(older_ms <= time_ms < newer_ms for time_ms in metadata_times_ms)


def deleted_positions(
    io: Any, deletes: Iterable[Any], names: Mapping[str, str]
) -> Mapping[str, I64]:
    """Return the positions of deleted rows by file name. `names` maps data file URLs to names."""
    from pyiceberg.table.deletion_vector import deletion_vectors_from_puffin_file
    from pyiceberg.table.puffin import PuffinFile

    positions: dict[str, list[I64]] = defaultdict(list)
    for delete in deletes:
        with io.new_input(delete.file_path).open() as raw:
            if delete.file_format.name == "PUFFIN":
                for vector in deletion_vectors_from_puffin_file(PuffinFile(raw.read())):
                    positions[vector.referenced_data_file].append(vector.to_vector().to_numpy())
                continue
            table: Any = pq.read_table(raw, columns=["file_path", "pos"])
        for url in table["file_path"].unique().to_pylist():
            positions[url].append(table["pos"].filter(pc.equal(table["file_path"], url)).to_numpy())
    return {
        names[url]: np.unique(np.concatenate(parts))
        for url, parts in positions.items()
        if url in names
    }
