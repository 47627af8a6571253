"""Choose the checkpoint that a reader of a store may use."""

from __future__ import annotations

from typing import TYPE_CHECKING

from trilith.base.errors import CorruptFileError, ForeignFileError
from trilith.ps.store.catalog import find_manifest
from trilith.ps.store.lifecycle.held_model import default_version, warn_if_held
from trilith.ps.store.records.serving_record import read_serving_record
from trilith.ps.store.removals.clean import choose_clean
from trilith.ps.store.removals.stored import read_removals

if TYPE_CHECKING:
    from collections.abc import Callable

    from trilith.ps.store.location import Location
    from trilith.ps.store.manifest import Manifest
    from trilith.ps.store.records.serving_record import HeldModels


def choose_checkpoint(
    location: Location,
    version: str | None,
    notify: Callable[[str], None],
    *,
    is_served: bool = False,
) -> Manifest:
    """Return a checkpoint that has trained on no skipped records. Raises NoCheckpointError, SpecError or StoreError.

    version: A model version or a snapshot name. None means the newest checkpoint, or the last good one while the
        anomaly guard has paused publishing.
    is_served: Whether the default checkpoint also obeys an operator's pause of publishing.
    """
    is_default = version is None

    if is_served and version is None:
        held = _read_held_models(location, notify)
        if held is not None and held.is_paused and held.checkpoint is not None:
            version = str(held.checkpoint.epoch)
            notify(
                "publishing is paused, so its checkpoint is used; to use another, give its epoch"
            )

    manifest = find_manifest(location, version or default_version(location, notify), notify)
    warn_if_held(location, manifest.at, notify)
    history = read_removals(location).skips
    return choose_clean(location, manifest, history, notify, is_default=is_default)


def _read_held_models(location: Location, notify: Callable[[str], None]) -> HeldModels | None:
    try:
        return read_serving_record(location).held
    except (CorruptFileError, ForeignFileError) as error:
        notify(f"{error}; ignoring any pause of publishing")
        return None
