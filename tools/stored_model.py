"""A job's model as a checkpoint of its store has it: weights to predict with, and nothing to learn.

Nothing is written and no lease is taken, so it can be read beside a running job, any number of times.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from trilith.base.errors import NoStoreError
from trilith.cluster.admin.offline.store import OfflineStore
from trilith.job.checkpoint_model import read_model
from trilith.ps.store.names import LAST_GOOD

if TYPE_CHECKING:
    from collections.abc import Callable

    from trilith.base.clock import Clock
    from trilith.job.checkpoint_model import StoredModel
    from trilith.job.plan import Plan
    from trilith.ps.store.rows import BucketRange


def load_stored_model(
    plan: Plan,
    checkpoint: str | None,
    clock: Clock,
    say: Callable[[str], None],
    *,
    shared: bool = False,
    buckets: BucketRange | None = None,
) -> StoredModel:
    """Read a checkpoint of the plan's store. checkpoint: its epoch or a snapshot's name; None: the newest, or
    while the guard holds publishing, the last good one.

    say: told of damaged files that are got round. shared: keep the rows where other processes can map them. buckets:
    whose rows are read; None: all. Memory: the weights, and those of one shard once more.
    Raises NoStoreError, NoCheckpointError, IncompatibleModelError, StoreError.
    """
    if plan.store is None:
        raise NoStoreError("reading a model")
    store = OfflineStore.at(plan.store.url)
    if checkpoint is None and store.is_held:
        checkpoint = LAST_GOOD
        say(
            "the job's guard holds publishing, as its data were not as usual: this is the last good checkpoint; "
            "--epoch takes another"
        )
    manifest = store.manifest(checkpoint)
    return read_model(plan, store.location, manifest, clock, say, shared=shared, buckets=buckets)
