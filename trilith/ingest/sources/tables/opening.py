"""Open the Delta or Iceberg table that a path or a catalog names."""

from __future__ import annotations

import json
from contextlib import contextmanager
from typing import TYPE_CHECKING, Any

import pyarrow.parquet as pq

from trilith.base.redaction import is_secret_name, redact_text, redact_url, url_secrets
from trilith.ingest.errors import SourceSpecError
from trilith.ingest.sources.file_access.files import resolve_filesystem
from trilith.ingest.sources.file_access.table_logs import (
    DELTA,
    ICEBERG,
    ICEBERG_DATA,
    ICEBERG_SUFFIXES,
    find_parent_table,
    table_format,
)
from trilith.ingest.sources.tables.columns import FIELD_ID
from trilith.ingest.sources.tables.delta import open_delta
from trilith.ingest.sources.tables.iceberg import open_from_metadata, open_in_catalog
from trilith.ingest.sources.tables.iceberg_versions import NAME_THE_VERSION, current_metadata_path
from trilith.ingest.sources.tables.lake_table import TableFolder

if TYPE_CHECKING:
    from collections.abc import Iterator, Mapping, Sequence

    from trilith.ingest.sources.tables.lake_table import LakeTable


def open_table(url: str) -> LakeTable | None:
    """Open the table in a folder, or the version in an Iceberg metadata file. Return None if the path is neither.

    An Iceberg table's folder `data` stands for the table. Raises SourceSpecError for a table that cannot be read,
    and for any other folder or pattern among a table's data files.
    """
    filesystem, root = resolve_filesystem(url)
    root = root.rstrip("/")
    is_metadata = root.endswith(ICEBERG_SUFFIXES)
    try:
        kind = ICEBERG if is_metadata else table_format(filesystem, root)
        lacks_metadata = kind is None and _holds_only_iceberg_data(filesystem, root)
        parent = None if kind else find_parent_table(filesystem, root)
    except Exception:  # noqa: BLE001  # reported when the folder is listed
        return None

    if parent is not None:
        folder, kind = parent
        if kind == ICEBERG and root == f"{folder}/{ICEBERG_DATA}":
            root = folder  # this folder has all of the table's files, and SageMaker's offline store names it
        elif kind in (DELTA, ICEBERG):
            folder = filesystem.unstrip_protocol(folder) if "://" in url else folder
            raise SourceSpecError(
                f"{redact_url(url)} is part of {kind}, and may include files that the table has deleted or "
                f"rewritten. Set source.path to the table's folder, {redact_url(folder)}"
            )
    if lacks_metadata:
        raise SourceSpecError(
            f"{redact_url(url)} holds the data files of an Iceberg table, but not the metadata that lists the current "
            f"ones. {NAME_THE_VERSION}. To read all files anyway, set source.path to its folder {ICEBERG_DATA}"
        )
    if kind is None:
        return None

    shown = f"{redact_url(url)} is {kind}"
    if kind not in (DELTA, ICEBERG):
        raise SourceSpecError(
            f"{shown}, which is not supported; export the training data to plain Parquet files"
        )
    with _translate_errors(shown, "delta" if kind == DELTA else "iceberg", url_secrets(url)):
        if kind == DELTA:
            return open_delta(url, TableFolder(filesystem, root))
        return open_from_metadata(
            filesystem, root if is_metadata else current_metadata_path(filesystem, root)
        )


def open_catalog_table(identifier: str, catalog: str | Mapping[str, str | bool | int]) -> LakeTable:
    """Open an Iceberg table through a catalog, given by its name or its properties. Raises SourceSpecError."""
    settings = {"name": catalog} if isinstance(catalog, str) else catalog
    properties = {
        name: value if isinstance(value, str) else json.dumps(value)
        for name, value in settings.items()
    }

    secrets = []
    for name, value in properties.items():
        if value and is_secret_name(name):
            secrets.append(value)
        else:
            secrets += url_secrets(value)

    with _translate_errors(
        f"{redact_url(identifier)} is {ICEBERG} in a catalog", "iceberg", secrets
    ):
        return open_in_catalog(identifier, properties)


@contextmanager
def _translate_errors(shown: str, extra: str, secrets: Sequence[str]) -> Iterator[None]:
    try:
        yield
    except ImportError as error:
        raise SourceSpecError(
            f"{shown}; to read it, install Trilith with the '{extra}' extra"
        ) from error
    except Exception as error:
        # The libraries raise errors of many kinds.
        reason = redact_text(str(error) or type(error).__name__, *secrets).rstrip(".")
        if not isinstance(error, SourceSpecError):
            reason += ". Check the source's settings and the table's files"
        raise SourceSpecError(f"{shown}, and it cannot be read: {reason}") from error


def _holds_only_iceberg_data(filesystem: Any, root: str) -> bool:
    data = f"{root}/{ICEBERG_DATA}"
    if not filesystem.isdir(data) or len(filesystem.ls(root, detail=False)) != 1:
        return False
    first = next((path for path in filesystem.find(data) if path.endswith(".parquet")), None)
    if first is None:
        return False
    with filesystem.open(first, "rb") as raw:
        fields: Any = pq.read_schema(raw)
    return all(FIELD_ID in (field.metadata or {}) for field in fields)
