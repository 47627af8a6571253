"""Remove deleted IDs from the original IDs that Model.save() writes beside its store (docs/design/library.md#model).

The names here are those of the saved folder, which api.saved_folder describes.
"""

from __future__ import annotations

import io
import json
from typing import TYPE_CHECKING, Any
from urllib.parse import quote

import numpy as np
import pyarrow as pa
import pyarrow.parquet as pq
import xxhash

from trilith.base.errors import StoreError
from trilith.model.deleted_ids import deleted_record_mask
from trilith.model.fids import IDENTITY_BITS, IDENTITY_MASK
from trilith.ps.store.backends.local import LocalLocation
from trilith.ps.store.reading.deleted_rows import stored_deleted_fids

if TYPE_CHECKING:
    from collections.abc import Mapping
    from pathlib import Path

    from trilith.base.arrays import U64
    from trilith.ps.features import Features
    from trilith.ps.store.location import Location

JOB = "job.yaml"
STORE = "store"
IDS = "ids"
MANIFEST = "saved.json"
# The start of a saved job file.
MARK = "# Written by Model.save()"


def ids_file_name(feature: str) -> str:
    return f"{IDS}/{quote(feature, safe=' ')}.parquet"


def deleted_identities(features: Features | None, ids: Mapping[str, U64]) -> dict[str, U64]:
    """Return the sorted deleted identities of each feature that has any, given those of each column."""
    fids = stored_deleted_fids(features, ids)
    slots = fids >> np.uint64(IDENTITY_BITS)
    return {
        feature.name: fids[slots == feature.slot] & np.uint64(IDENTITY_MASK)
        for feature in features or ()
        if feature.slot is not None and feature.slot in slots
    }


def without_identities(values: Any, identities: U64) -> Any:
    """Return an Arrow array of original IDs without those that have one of these sorted identities."""
    records = pa.RecordBatch.from_arrays([values], names=["id"])
    return values.filter(pa.array(~deleted_record_mask(records, {"id": identities})))


def erase_saved_ids(store: Location, features: Features | None, ids: Mapping[str, U64]) -> None:
    """Rewrite the files of original IDs without the deleted ones, if Model.save() has written this store.

    The caller must hold the store's lease, which excludes a save. Raises StoreError.
    """
    if not isinstance(store, LocalLocation):
        return
    # Either the folder `store` or the path that leads to it may be a symbolic link.
    path = store.path if store.path.name == STORE else store.path.resolve()
    if path.name != STORE:
        return
    folder = path.parent

    try:
        for feature, identities in deleted_identities(features, ids).items():
            name = ids_file_name(feature)
            if (folder / name).is_file():
                _erase_from_file(folder, name, identities)
    except (OSError, ValueError, TypeError) as error:
        raise StoreError(
            f"cannot remove the deleted IDs from {folder / IDS}: {error}; repair or delete that "
            "folder, and repeat the deletion"
        ) from error


def _erase_from_file(folder: Path, name: str, identities: U64) -> None:
    """Rewrite one file of IDs if save() wrote it, and keep the manifest's hash of it up to date."""
    manifest = folder / MANIFEST
    if manifest.exists():
        listed = json.loads(manifest.read_text())
        is_saved = any(listed_name == name for listed_name, _ in listed)
    else:  # release cf08d55 wrote no manifest
        listed = []
        is_saved = (folder / JOB).is_file() and MARK.encode() in (folder / JOB).read_bytes()
    if not is_saved:
        return

    old = (folder / name).read_bytes()
    table = pq.read_table(pa.BufferReader(old))
    if table.column_names != ["id"]:  # the user has replaced the file
        return
    kept = without_identities(table.column(0).combine_chunks(), identities)
    if len(kept) == len(table):
        return

    buffer = io.BytesIO()
    pq.write_table(pa.table({"id": kept}), buffer)
    new = buffer.getvalue()
    # The manifest lists both hashes, so that either version belongs to save() after a crash.
    if [name, xxhash.xxh3_64_hexdigest(old)] in listed:
        listed.append([name, xxhash.xxh3_64_hexdigest(new)])
        _replace_file(manifest, json.dumps(sorted(listed)).encode())
    _replace_file(folder / name, new)


def _replace_file(path: Path, content: bytes) -> None:
    staged = path.with_name(f".erasing-{path.name}")
    staged.write_bytes(content)
    staged.chmod(path.stat().st_mode)
    staged.replace(path)
