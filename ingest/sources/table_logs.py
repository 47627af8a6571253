"""Folders that are tables of Delta Lake, Iceberg or Hudi: a log in them says which of their files count."""

from __future__ import annotations

from itertools import islice
from pathlib import PurePosixPath
from typing import TYPE_CHECKING, Any

if TYPE_CHECKING:
    from collections.abc import Iterable

DELTA, ICEBERG, HUDI = "a Delta table", "an Iceberg table", "a Hudi table"
# The folder of the log.
DELTA_LOG, _HUDI_LOG, ICEBERG_LOG = "_delta_log", ".hoodie", "metadata"
ICEBERG_SUFFIXES = (".metadata.json", ".metadata.json.gz")
# The folder of an Iceberg table's data files, beside that of its log.
ICEBERG_DATA = "data"
# In how many folders the files that match a pattern are looked at for a log.
_MOST_FOLDERS = 32


def tables_among(paths: Iterable[str]) -> dict[str, str]:
    """The folders of tables whose logs are among these files, with the kind of each."""
    found = {}
    for path in paths:
        if f"/{DELTA_LOG}/" in path:
            found[path.partition(f"/{DELTA_LOG}/")[0]] = DELTA
        elif f"/{_HUDI_LOG}/" in path:
            found[path.partition(f"/{_HUDI_LOG}/")[0]] = HUDI
        elif path.endswith(ICEBERG_SUFFIXES) and f"/{ICEBERG_LOG}/" in path:
            found[path.rpartition(f"/{ICEBERG_LOG}/")[0]] = ICEBERG
    return found


def table_at(filesystem: Any, folder: str) -> str | None:
    """The kind of the table that a folder is; None: it is none."""
    if filesystem.isdir(f"{folder}/{DELTA_LOG}"):
        return DELTA
    if filesystem.isdir(f"{folder}/{_HUDI_LOG}"):
        return HUDI
    return ICEBERG if metadata_files(filesystem, folder) else None


def metadata_files(filesystem: Any, folder: str) -> list[str]:
    """List the metadata files in the folder of an Iceberg table."""
    log = f"{folder}/{ICEBERG_LOG}"
    if not filesystem.isdir(log):
        return []
    return [path for path in filesystem.ls(log, detail=False) if path.endswith(ICEBERG_SUFFIXES)]


def tables_around(filesystem: Any, paths: Iterable[str]) -> dict[str, str]:
    """The tables that some files seem to be of, though only a pattern has found them, with the kind of each."""
    folders: dict[str, None] = {}
    for folder in dict.fromkeys(path.rpartition("/")[0] for path in paths):
        parts = PurePosixPath(folder).parts
        while parts and "=" in parts[-1]:
            parts = parts[:-1]
        folders[str(PurePosixPath(*parts))] = None
        if parts[-1:] == (ICEBERG_DATA,):
            folders[str(PurePosixPath(*parts[:-1]))] = None
    kinds = {folder: table_at(filesystem, folder) for folder in islice(folders, _MOST_FOLDERS)}
    return {folder: kind for folder, kind in kinds.items() if kind is not None}
