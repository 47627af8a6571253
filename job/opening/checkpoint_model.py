"""Load the model of one checkpoint for inference."""

from __future__ import annotations

from dataclasses import dataclass, replace
from typing import TYPE_CHECKING

from trilith.base.errors import (
    CorruptFileError,
    FileMissingError,
    IncompatibleModelError,
    NoCheckpointError,
)
from trilith.job.plan import TrainedModel, spread
from trilith.ps.dense import DenseStore
from trilith.ps.gradients import check_weights
from trilith.ps.store.catalog import CheckpointCatalog
from trilith.ps.store.compatibility import differences
from trilith.ps.store.description import describe
from trilith.ps.store.reset_filter import filter_for
from trilith.ps.store.restore import resliced_dense, taken_over
from trilith.ps.store.rows import ALL_BUCKETS
from trilith.ps.store.whole_shard import read_whole_shard
from trilith.serving.predict.predictor import Predictor
from trilith.serving.replica.evidence import keeps_evidence
from trilith.serving.replica.served_blocks import replica_of
from trilith.serving.replica.shard_set import owner_of
from trilith.serving.sharded.part import NO_BUCKETS

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator

    from trilith.base.clock import Clock
    from trilith.job.plan import Plan
    from trilith.ps.block.block import Block
    from trilith.ps.shard_spec import ShardSpec
    from trilith.ps.store.location import Location
    from trilith.ps.store.manifest import Manifest
    from trilith.ps.store.rows import BucketRange
    from trilith.serving.replica.replica import Replica
    from trilith.serving.replica.weights import WeightSource


@dataclass(frozen=True, slots=True)
class StoredModel:
    """A model loaded from a checkpoint: a serving replica with the weights, and the job's configuration."""

    plan: Plan
    manifest: Manifest
    replica: Replica

    def predictor(self, clock: Clock, weights: WeightSource | None = None) -> Predictor:
        """Return a predictor for this checkpoint. `weights` overrides the replica as the source of weights."""
        plan = self.plan
        return Predictor(
            plan.examples.features,
            plan.make_model,
            self.replica,
            clock,
            name=plan.name,
            weights=weights,
        )


def read_model(
    plan: Plan,
    location: Location,
    manifest: Manifest,
    clock: Clock,
    notify: Callable[[str], None],
    *,
    shared: bool = False,
    buckets: BucketRange | None = None,
) -> StoredModel:
    """Load a checkpoint into a new replica. See tools.stored_model for the arguments.

    Needs memory for all weights plus one shard. Raises NoCheckpointError, IncompatibleModelError, StoreError.
    """
    check_trained(location, manifest)
    plan = plan.fitted(TrainedModel(manifest.description, is_loaded=True))
    specs = specs_for(plan, location, manifest)
    # A replica that holds only some buckets serves rows and makes no predictions.
    make_model = plan.make_model if buckets in (None, NO_BUCKETS) else None
    replica = replica_of(specs, clock, make_model=make_model, shared=shared, buckets=buckets)
    load_checkpoint(replica, plan, location, manifest, notify, buckets or ALL_BUCKETS)
    return StoredModel(plan, manifest, replica)


def check_trained(location: Location, manifest: Manifest) -> None:
    """Raise NoCheckpointError if a checkpoint predates the first example."""
    if not manifest.holds_model:
        raise NoCheckpointError(
            f"checkpoint {manifest.at.epoch} of store {location.url} holds no model yet; "
            "train the job first"
        )


def load_checkpoint(
    replica: Replica,
    plan: Plan,
    location: Location,
    manifest: Manifest,
    notify: Callable[[str], None],
    buckets: BucketRange = ALL_BUCKETS,
) -> None:
    """Load a checkpoint's weights into a replica. `plan` is the job configuration from Plan.fitted()."""
    specs = specs_for(plan, location, manifest)
    damaged: set[str] = set()
    source = manifest
    while True:
        try:
            replica.reshard(_bases(location, source, specs, buckets), owner_of(len(specs)))
        except (CorruptFileError, FileMissingError) as error:
            damaged.add(error.name)
            other = CheckpointCatalog(location).chain_without(manifest, damaged)
            if other is None:
                raise
            notify(f"{error}; restoring from other files")
            source = other
        else:
            return


def specs_for(plan: Plan, location: Location, manifest: Manifest) -> tuple[ShardSpec, ...]:
    """Return the job's shard specs for the checkpoint's shard count. Raises IncompatibleModelError."""
    specs = plan.shards
    if len(specs) != len(manifest.shards):
        specs = spread(specs, len(manifest.shards))
    found = differences(manifest.description, describe(specs))
    if found:
        raise IncompatibleModelError(location.url, found)
    return specs


def _bases(
    location: Location, manifest: Manifest, specs: tuple[ShardSpec, ...], buckets: BucketRange
) -> Iterator[Block]:
    """Yield each shard's weights in order. Variables that the checkpoint lacks get their initial values."""
    reset_filter = filter_for(manifest, specs)
    resliced = resliced_dense(location, manifest, reset_filter)
    with_state = keeps_evidence(specs)
    for chain, spec in zip(
        sorted(manifest.shards, key=lambda chain: chain.shard), specs, strict=True
    ):
        read = read_whole_shard(location, manifest, chain, with_state=with_state, buckets=buckets)
        block = check_weights(spec, taken_over(read, spec, reset_filter, resliced))
        begun = DenseStore([one for one in spec.dense if one.key not in block.dense], spec.seed)
        yield replace(block, dense={**block.dense, **begun.export()})
