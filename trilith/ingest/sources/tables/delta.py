"""Delta tables. The deltalake library loads a version, and earlier commits are read from the log."""

from __future__ import annotations

import json
import os
import re
from contextlib import suppress
from dataclasses import replace
from datetime import timedelta
from functools import partial
from typing import TYPE_CHECKING, Any
from urllib.parse import unquote

import numpy as np
import pyarrow as pa

from trilith.ingest.errors import SourceSpecError
from trilith.ingest.sources.file_access.constant_columns import hive_partition_values
from trilith.ingest.sources.file_access.table_logs import DELTA_LOG
from trilith.ingest.sources.tables.columns import child_fields
from trilith.ingest.sources.tables.lake_table import Column, Commit, LakeTable, TableFile
from trilith.ingest.sources.tables.row_values import has_bounds

if TYPE_CHECKING:
    from collections.abc import Iterator, Mapping, Sequence

    from trilith.base.arrays import I64
    from trilith.ingest.sources.file_access.constant_columns import Constants
    from trilith.ingest.sources.tables.lake_table import Bounds, TableFolder

# The reader features that this module and the library implement together.
_KNOWN_FEATURES = frozenset(
    [
        "columnMapping",
        "deletionVectors",
        "timestampNtz",
        "typeWidening",
        "typeWidening-preview",
        "v2Checkpoint",
        "vacuumProtocolCheck",
    ]
)
_MAPPING = "delta.columnMapping"
_ABSOLUTE = re.compile(r"/|[A-Za-z][A-Za-z0-9+.-]*:/")
_CHECKPOINT = re.compile(r"/([0-9]{20})\.checkpoint\.[^/]*$")
_COMMITS_AT_ONCE = 32
# Statistics truncate timestamps to milliseconds.
_TRUNCATION = timedelta(milliseconds=1)


def open_delta(url: str, folder: TableFolder) -> LakeTable:
    """Open the newest version of a table.

    Raises ImportError without the library, SourceSpecError for unsupported tables, and the library's errors.
    """
    return _DeltaTableAdapter(url, folder).current_snapshot()


class _DeltaTableAdapter:
    def __init__(self, url: str, folder: TableFolder) -> None:
        from deltalake import DeltaTable

        # The library does not allow a plain HTTP endpoint by itself.
        is_plain = os.environ.get("AWS_ENDPOINT_URL", "").startswith("http://")
        options = {"AWS_ALLOW_HTTP": "true"} if is_plain else None
        self._load: Any = partial(DeltaTable, url, storage_options=options)
        table: Any = self._load()
        self._table = table
        self._folder = folder

        unknown = set(table.protocol().reader_features or ()) - _KNOWN_FEATURES
        if unknown:
            raise SourceSpecError(
                f"the table uses {', '.join(sorted(unknown))}, which is not supported; export the rows "
                "to plain Parquet files"
            )

        mode = table.metadata().configuration.get(f"{_MAPPING}.mode", "none").lower()
        schema: Any = pa.schema(table.schema().to_arrow())
        fields = json.loads(table.schema().to_json())["fields"]
        self._columns = [
            _to_column(field, arrow, mode) for field, arrow in zip(fields, schema, strict=True)
        ]
        # Partition values and statistics are logged under physical names.
        self._by_physical_name = {
            name: column for column in self._columns for name in column.stored_names or ()
        }

    def current_snapshot(self) -> LakeTable:
        actions: Any = pa.table(self._table.get_add_actions())
        return LakeTable(
            files=sorted(self._table_files(actions), key=lambda file: file.path),
            columns=self._columns,
            deleted=self._deleted_rows(actions),
            commits=self._iter_commits,
            stored_files=self._stored_files,
            oldest_files=self._oldest_files,
        )

    def _resolve_path(self, logged: str) -> tuple[str, str, Any]:
        """Resolve a path of the log: a URI that is relative to the table, or absolute, as in a shallow clone.

        Returns the file's partition name, its path and its file system.
        """
        path = unquote(logged)
        if _ABSOLUTE.match(logged):
            return self._folder.locate(path)
        return path, f"{self._folder.root}/{path}", self._folder.filesystem

    def _table_files(self, actions: Any) -> list[TableFile]:
        names = [
            name for name in ("path", "num_records", "partition") if name in actions.schema.names
        ]
        types = {column.name: column.type for column in self._columns}

        files = []
        for action in actions.select(names).to_pylist():
            values = action.get("partition") or {}
            constants = {
                name: pa.scalar(value, types[name])
                for name, value in values.items()
                if name in types
            }
            files.append(
                TableFile(*self._resolve_path(action["path"]), action.get("num_records"), constants)
            )
        return files

    def _deleted_rows(self, actions: Any) -> Mapping[str, I64]:
        """Return the rows that deletion vectors remove, by partition name."""
        if "deletion_vector" not in actions.schema.names:
            return {}

        # The library names the file of each vector by its URL.
        base = self._table.table_uri
        partitions_by_url = {}
        for path in actions["path"].filter(actions["deletion_vector"].is_valid()).to_pylist():
            partition, _, _ = self._resolve_path(path)
            url = path if _ABSOLUTE.match(path) else base + path
            partitions_by_url[_normalize_url(url)] = partition
        if not partitions_by_url:
            return {}

        deleted = {}
        vectors: Any = pa.RecordBatchReader.from_stream(self._table.deletion_vectors())
        for batch in vectors:
            for uri, kept in zip(
                batch["filepath"].to_pylist(), batch["selection_vector"], strict=True
            ):
                is_kept = kept.values.to_numpy(zero_copy_only=False)
                partition = partitions_by_url.get(_normalize_url(uri), "")
                deleted[partition] = np.flatnonzero(~is_kept).astype(np.int64)

        missing = sorted(set(partitions_by_url.values()) - deleted.keys())
        if missing:
            raise SourceSpecError(
                f"the deletion vector of {missing[0]} was not found. Apply it with REORG TABLE ... APPLY (PURGE)"
            )
        return deleted

    def _stored_files(self) -> Sequence[TableFile]:
        """List all files in the table's folder, with the partition values that their paths contain."""
        return [
            replace(
                file, constants=self._partition_constants(hive_partition_values(file.partition))
            )
            for file in self._folder.files()
        ]

    def _oldest_files(self) -> Sequence[TableFile]:
        """Return the table's files at the log's oldest checkpoint, or none if it has no checkpoint."""
        paths = self._folder.filesystem.ls(f"{self._folder.root}/{DELTA_LOG}", detail=False)
        versions = [int(match[1]) for match in map(_CHECKPOINT.search, paths) if match]
        if not versions:
            return ()
        return self._table_files(pa.table(self._load(version=min(versions)).get_add_actions()))

    def _iter_commits(self) -> Iterator[Commit]:
        """Yield the commits from the current version down to version 0, or until one has expired."""
        for newest in range(self._table.version(), -1, -_COMMITS_AT_ONCE):
            versions = range(newest, max(-1, newest - _COMMITS_AT_ONCE), -1)
            paths = [f"{self._folder.root}/{DELTA_LOG}/{version:020}.json" for version in versions]
            # Object stores fetch these concurrently.
            for content in self._folder.filesystem.cat_ranges(paths, None, None, on_error="return"):
                if isinstance(content, FileNotFoundError):  # it has expired
                    return
                if isinstance(content, Exception):
                    raise content
                yield self._parse_commit(
                    [json.loads(line) for line in content.splitlines() if line.strip()]
                )

    def _parse_commit(self, actions: Sequence[Any]) -> Commit:
        adds = _file_actions(actions, "add")
        removes = _file_actions(actions, "remove")
        is_compaction = not any(
            action["dataChange"] for action in (*adds.values(), *removes.values())
        )
        if is_compaction and not removes:  # only the metadata of files changed
            return Commit((), ())

        # A file that gets another deletion vector is removed and added again.
        added = [
            self._to_table_file(action) for path, action in adds.items() if path not in removes
        ]
        removed = [
            self._to_table_file(action) for path, action in removes.items() if path not in adds
        ]

        info: Any = next(
            (action["commitInfo"] for action in actions if action.get("commitInfo")), {}
        )
        inserted, updated = (0, 0) if is_compaction else _row_counts(info)
        return Commit(added, removed, inserted, updated, is_compaction)

    def _to_table_file(self, action: Any) -> TableFile:
        stats = json.loads(action.get("stats") or "{}")
        values = action.get("partitionValues")
        # A remove action may omit the partition values. With `records` unknown, CommitHistory.with_stats() then
        # looks up the metadata with which the file was added.
        return TableFile(
            *self._resolve_path(action["path"]),
            records=stats.get("numRecords") if values is not None else None,
            constants=self._partition_constants(values or {}),
            bounds=partial(self._column_bounds, action.get("stats")),
            layout=frozenset(values or ()),
        )

    def _partition_constants(self, values: Mapping[str, str | None]) -> Constants:
        constants = {}
        for name, text in values.items():
            column = self._by_physical_name.get(name)
            if column is not None:
                with suppress(pa.ArrowException):  # the column had another type then
                    constants[column.name] = _parse_log_value(text or None, column.type)
        return constants

    def _column_bounds(self, stats: str | None) -> Bounds:
        logged = json.loads(stats or "{}")
        bounds = {}
        for name, column in self._by_physical_name.items():
            values = [(logged.get(side) or {}).get(name) for side in ("minValues", "maxValues")]
            if has_bounds(column.type) and None not in values:
                with suppress(pa.ArrowException, OverflowError):
                    low, high = (
                        _parse_log_value(str(value), column.type).as_py() for value in values
                    )
                    if pa.types.is_timestamp(column.type):
                        low -= _TRUNCATION
                        high += _TRUNCATION
                    bounds[column.name] = low, high
        return bounds


def _file_actions(actions: Sequence[Any], kind: str) -> dict[str, Any]:
    """Return a commit's actions of the kind "add" or "remove", by path."""
    return {unquote(action[kind]["path"]): action[kind] for action in actions if action.get(kind)}


def _to_column(field: Any, arrow: Any, mode: str) -> Column:
    """Combine a field of Delta's JSON schema with its Arrow field. `mode` is the column mapping mode."""
    kind = field["type"]
    metadata = field.get("metadata") or {}
    children: Sequence[Any] = []
    if isinstance(kind, dict):
        # A struct lists its fields. A list or a map gives only the types of its parts.
        parts = (part for part in ("elementType", "keyType", "valueType") if part in kind)
        children = kind.get("fields") or [{"name": part, "type": kind[part]} for part in parts]

    name = field["name"]
    return Column(
        name=name,
        type=arrow.type,
        stored_names=[name if mode == "none" else metadata.get(f"{_MAPPING}.physicalName", name)],
        field_id=metadata.get(f"{_MAPPING}.id") if mode == "id" else None,
        children=[
            _to_column(*pair, mode) for pair in zip(children, child_fields(arrow.type), strict=True)
        ],
        ignores_case=True,
    )


def _row_counts(info: Any) -> tuple[int | None, int | None]:
    """Return how many rows a commit inserted and updated, if its optional commitInfo has that."""
    # Spark writes numUpdatedRows, and delta-rs writes num_updated_rows.
    metrics = {
        name.replace("_", "").lower(): int(value)
        for name, value in (info.get("operationMetrics") or {}).items()
        if str(value).isdecimal()
    }
    match info.get("operation"):
        case "DELETE":
            return 0, 0
        case "UPDATE":
            return 0, metrics.get("numupdatedrows")
        case "MERGE":
            return metrics.get("numtargetrowsinserted"), metrics.get("numtargetrowsupdated")
    return None, None


def _parse_log_value(text: str | None, kind: Any) -> Any:
    """Parse a partition value or a statistic. A timestamp without a zone is in UTC."""
    value = pa.scalar(text, pa.string())
    if pa.types.is_timestamp(kind):
        with suppress(pa.ArrowInvalid):
            return value.cast(pa.timestamp(kind.unit)).cast(kind)
    return value.cast(kind)


def _normalize_url(url: str) -> str:
    return re.sub(r"^(file:)?/+", "/", unquote(url))
