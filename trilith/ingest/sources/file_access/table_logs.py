"""Detection of folders that are Delta Lake, Iceberg, Hudi or Paimon tables, whose log lists the current files."""

from __future__ import annotations

from contextlib import suppress
from itertools import islice
from pathlib import PurePosixPath
from typing import TYPE_CHECKING, Any

if TYPE_CHECKING:
    from collections.abc import Iterable

DELTA = "a Delta table"
ICEBERG = "an Iceberg table"
HUDI = "a Hudi table"
PAIMON = "a Paimon table"
# The name of each format's log folder.
DELTA_LOG = "_delta_log"
ICEBERG_LOG = "metadata"
_HUDI_LOG = ".hoodie"
_PAIMON_FIRST_SCHEMA = "schema/schema-0"
ICEBERG_SUFFIXES = (".metadata.json", ".metadata.json.gz")
# The folder of an Iceberg table's data files, next to its log folder.
ICEBERG_DATA = "data"
# The number of folders that are checked for a table log when files match a pattern.
_MOST_FOLDERS = 32


def find_tables_by_log(paths: Iterable[str]) -> dict[str, str]:
    """Return the folder and format of each table whose log is among these files."""
    formats = {}
    for path in paths:
        if f"/{DELTA_LOG}/" in path:
            formats[path.partition(f"/{DELTA_LOG}/")[0]] = DELTA
        elif f"/{_HUDI_LOG}/" in path:
            formats[path.partition(f"/{_HUDI_LOG}/")[0]] = HUDI
        elif path.endswith(ICEBERG_SUFFIXES) and f"/{ICEBERG_LOG}/" in path:
            formats[path.rpartition(f"/{ICEBERG_LOG}/")[0]] = ICEBERG
    return formats


def table_format(filesystem: Any, folder: str) -> str | None:
    """Return the table format of a folder, or None if the folder is not a table."""
    if filesystem.isdir(f"{folder}/{DELTA_LOG}"):
        return DELTA
    if filesystem.isdir(f"{folder}/{_HUDI_LOG}"):
        return HUDI
    if filesystem.isfile(f"{folder}/{_PAIMON_FIRST_SCHEMA}"):
        return PAIMON
    return ICEBERG if list_metadata_files(filesystem, folder) else None


def find_parent_table(filesystem: Any, path: str) -> tuple[str, str] | None:
    """Return the folder and format of the table among whose data files a folder or a pattern lies, or None.

    A single file is no such part, because its path says exactly which rows to read.
    """
    if filesystem.isfile(path):
        return None
    folder = path
    while "/" in folder.lstrip("/"):
        folder, _, child = folder.rpartition("/")
        kind = None
        with suppress(Exception):  # permission to read a folder need not include its parents
            kind = table_format(filesystem, folder)

        # Iceberg and Delta keep their data in certain folders, so other folders beside these are not theirs.
        if kind == ICEBERG and child != ICEBERG_DATA:
            continue
        if kind == DELTA and "=" not in child:
            continue
        if kind is not None:
            return folder, kind
    return None


def list_metadata_files(filesystem: Any, folder: str) -> list[str]:
    """List the metadata files in the folder of an Iceberg table."""
    log = f"{folder}/{ICEBERG_LOG}"
    if not filesystem.isdir(log):
        return []
    return [path for path in filesystem.ls(log, detail=False) if path.endswith(ICEBERG_SUFFIXES)]


def find_enclosing_tables(filesystem: Any, paths: Iterable[str]) -> dict[str, str]:
    """Return the folder and format of each table that these pattern-matched files seem to belong to."""
    folders: dict[str, None] = {}
    for folder in dict.fromkeys(path.rpartition("/")[0] for path in paths):
        parts = PurePosixPath(folder).parts
        while parts and "=" in parts[-1]:  # a partition's folder, such as day=2024-01-01
            parts = parts[:-1]
        folders[str(PurePosixPath(*parts))] = None
        if parts[-1:] == (ICEBERG_DATA,):
            folders[str(PurePosixPath(*parts[:-1]))] = None

    kinds = {folder: table_format(filesystem, folder) for folder in islice(folders, _MOST_FOLDERS)}
    return {folder: kind for folder, kind in kinds.items() if kind is not None}
