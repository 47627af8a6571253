"""Keep the readers of a store away from a model that the guard holds back (docs/design/replicas.md#guard)."""

from __future__ import annotations

from typing import TYPE_CHECKING, NamedTuple

from trilith.base.errors import CorruptFileError, NoCheckpointError
from trilith.base.redaction import redact_url
from trilith.ps.store.catalog import CheckpointCatalog
from trilith.ps.store.lifecycle.snapshots import is_publishing_paused
from trilith.ps.store.names import LAST_GOOD
from trilith.ps.store.records.verdict import GuardVerdict, read_verdict

if TYPE_CHECKING:
    from collections.abc import Callable

    from trilith.ps.block.block import Cursor
    from trilith.ps.store.location import Location


class StoreHold(NamedTuple):
    """An alarm of the guard about a store's own model. `last_good` is None if no checkpoint is known to be good."""

    last_good: Cursor | None


def read_store_hold(location: Location) -> StoreHold | None:
    """Return the hold of the store's own model, or None if that model may be published. Raises StoreError."""
    if not _readable_verdict(location).holds_model:
        return None
    snapshots = CheckpointCatalog(location).snapshots()
    good = (snapshot.manifest.at for snapshot in snapshots if snapshot.name == LAST_GOOD)
    return StoreHold(next(good, None))


def default_version(location: Location, notify: Callable[[str], None]) -> str | None:
    """Return the snapshot that replaces the newest checkpoint during a hold, or None. Raises StoreError.

    Raises NoCheckpointError if the guard holds the model back, and no checkpoint is known to be good.
    """
    verdict = _readable_verdict(location)
    if is_publishing_paused(location) and not verdict.is_accepted:
        notify(
            "the job's guard found anomalous data and paused publishing, so the last good checkpoint "
            "is used; to use another, give its epoch"
        )
        return LAST_GOOD

    if verdict.holds_model:
        raise NoCheckpointError(
            f"the guard found anomalous data, and no checkpoint of store {redact_url(location.url)} is "
            "known to be good; give the epoch of a checkpoint, or accept the data with ps-admin resume "
            "publishing while the job runs"
        )
    return None


def warn_if_held(location: Location, at: Cursor, warn: Callable[[str], None]) -> None:
    """Warn if a checkpoint that the user has chosen is later than the last good one. Raises StoreError."""
    hold = read_store_hold(location)
    if hold is not None and (hold.last_good is None or at.epoch > hold.last_good.epoch):
        warn(
            f"checkpoint {at.epoch} may have trained on the anomalous data that the guard has found"
        )


def _readable_verdict(location: Location) -> GuardVerdict:
    try:
        return read_verdict(location) or GuardVerdict()
    except CorruptFileError:  # ps-admin verify reports it, and the guard's next verdict replaces it
        return GuardVerdict()
