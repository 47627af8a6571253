"""Keep a job from training in a store that holds the model of another job."""

from __future__ import annotations

import json
from typing import TYPE_CHECKING

from trilith.base.errors import CorruptFileError, FileMissingError, SpecError
from trilith.base.redaction import redact_url
from trilith.ps.store.records.definition import read_definition

if TYPE_CHECKING:
    from trilith.ps.store.location import Location

# The name of a trilith.Model that comes from no job.
UNNAMED_MODEL = "model"


def store_owner(location: Location) -> str | None:
    """Return the name of the job that last trained in a store, or None if any job may. Raises StoreError.

    An exported snapshot, a saved Model without a job, and a store of the first releases have no owner.
    """
    try:
        name = json.loads(read_definition(location).text).get("job")
    except FileMissingError, CorruptFileError:
        return None
    return None if name in (None, UNNAMED_MODEL) else str(name)


def check_store_owner(location: Location, job: str) -> None:
    """Raise SpecError if a store belongs to a job with another name. Raises StoreError."""
    owner = store_owner(location)
    if owner is not None and owner != job:
        raise SpecError(
            f"store {redact_url(location.url)} holds the model of the job {owner}, not of {job}. Give "
            f"{job} its own store.url; with init_from, it can start from this model. If you have "
            "renamed the job, run it once with --accept-change"
        )
