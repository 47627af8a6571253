"""Find the job keys of a checkpoint whose release did not record them in its description."""

from __future__ import annotations

import json
from dataclasses import replace
from typing import TYPE_CHECKING

from trilith.base.errors import CorruptFileError, FileMissingError
from trilith.job.recipe.provenance import Provenance
from trilith.ps.store.catalog import CheckpointCatalog
from trilith.ps.store.records.definition import read_definition

if TYPE_CHECKING:
    from trilith.ps.store.description import ModelDescription
    from trilith.ps.store.location import Location
    from trilith.ps.store.manifest import Manifest


def with_stored_keys(
    location: Location, manifest: Manifest, job: ModelDescription
) -> ModelDescription:
    """Return a checkpoint's description, with the keys of the store's latest run if it has none. Raises StoreError."""
    description = manifest.description
    if description.definition or not job.definition:
        return description

    # The latest run may not have written an older checkpoint.
    newest = CheckpointCatalog(location).take_inventory().newest_manifest
    if newest is None or newest.at != manifest.at:
        return description
    try:
        keys = json.loads(read_definition(location).text)
    except FileMissingError, CorruptFileError:
        return description

    # The job's folder may have moved, and these keys have only the absolute paths of a base model.
    base_paths = Provenance.decode(job.definition).base_paths
    provenance = Provenance(keys, digests={}, scheme="", base_paths=base_paths)
    return replace(description, definition=provenance.encode())
