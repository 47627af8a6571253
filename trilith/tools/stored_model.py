"""Load a job's model from its checkpoint store for inference.

Loading writes nothing and takes no lease, so it is safe while the job runs.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from trilith.base.errors import CorruptFileError, ForeignFileError, NoStoreError
from trilith.cluster.admin.offline.store import OfflineStore
from trilith.job.opening.checkpoint_model import read_model
from trilith.ps.store.names import LAST_GOOD
from trilith.ps.store.serving_record import read_serving_record

if TYPE_CHECKING:
    from collections.abc import Callable

    from trilith.base.clock import Clock
    from trilith.job.opening.checkpoint_model import StoredModel
    from trilith.job.plan import Plan
    from trilith.ps.store.location import Location
    from trilith.ps.store.manifest import Manifest
    from trilith.ps.store.rows import BucketRange
    from trilith.ps.store.serving_record import HeldModels


def load_stored_model(
    plan: Plan,
    checkpoint: str | None,
    clock: Clock,
    notify: Callable[[str], None],
    *,
    shared: bool = False,
    buckets: BucketRange | None = None,
    is_served: bool = False,
) -> StoredModel:
    """Load a checkpoint from the job's store. Needs memory for all weights plus one shard.

    checkpoint: A model version or a snapshot name. None means the newest checkpoint, or the last good one
        while the anomaly guard has paused publishing.
    notify: Receives warnings, such as about damaged files.
    shared: Keep the embeddings in shared memory.
    buckets: The range of feature ID hash buckets to load (default: all).
    is_served: Whether the default checkpoint also obeys an operator's pause of publishing.

    Raises NoStoreError, NoCheckpointError, IncompatibleModelError, StoreError.
    """
    if plan.store is None:
        raise NoStoreError("reading a model")
    if is_served and checkpoint is None:
        held = _held(OfflineStore.at(plan.store.url).location, notify)
        if held is not None and held.is_paused and held.checkpoint is not None:
            checkpoint = str(held.checkpoint.epoch)
            notify("publishing is paused, so its checkpoint is used; choose another with --epoch")
    location, manifest = stored_checkpoint(plan.store.url, checkpoint, notify)
    return read_model(plan, location, manifest, clock, notify, shared=shared, buckets=buckets)


def stored_checkpoint(
    url: str, checkpoint: str | None, notify: Callable[[str], None]
) -> tuple[Location, Manifest]:
    """Open a store and choose a checkpoint, as load_stored_model() describes. Raises StoreError."""
    store = OfflineStore.at(url)
    if checkpoint is None and store.is_held:
        checkpoint = LAST_GOOD
        notify(
            "the job's guard found anomalous data and paused publishing, so the last good checkpoint "
            "is used; choose another with --epoch"
        )
    return store.location, store.manifest(checkpoint)


def _held(location: Location, notify: Callable[[str], None]) -> HeldModels | None:
    try:
        return read_serving_record(location).held
    except (CorruptFileError, ForeignFileError) as error:
        notify(f"{error}; ignoring any pause of publishing")
        return None
