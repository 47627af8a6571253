"""Load the model of one checkpoint for inference."""

from __future__ import annotations

from dataclasses import dataclass, replace
from functools import partial
from typing import TYPE_CHECKING

from trilith.base.errors import (
    CorruptFileError,
    FileMissingError,
    IncompatibleModelError,
    NoCheckpointError,
)
from trilith.job.plan import TrainedModel, spread
from trilith.ps.dense.store import DenseStore
from trilith.ps.shard.headers import check_weights
from trilith.ps.store.catalog import CheckpointCatalog
from trilith.ps.store.compatibility import differences
from trilith.ps.store.description import describe
from trilith.ps.store.reset_filter import filter_for
from trilith.ps.store.restore import resliced_dense, taken_over
from trilith.ps.store.rows import ALL_BUCKETS
from trilith.ps.store.whole_shard import read_shard_pieces
from trilith.serving.predict.predictor import Predictor
from trilith.serving.replica.served_blocks import replica_of
from trilith.serving.sharded.part import NO_BUCKETS

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator

    from trilith.base.clock import Clock
    from trilith.job.plan import Plan
    from trilith.ps.block.block import Block
    from trilith.ps.shard.spec import ShardSpec
    from trilith.ps.store.location import Location
    from trilith.ps.store.manifest import Manifest, ShardChain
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

    Raises NoCheckpointError, IncompatibleModelError or StoreError.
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
            replica.reshard(replica.verified(partial(_bases, location, source, specs, buckets)))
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
) -> list[Iterator[Block]]:
    """Return each shard's weights in pieces. Variables that the checkpoint lacks get their initial values."""
    reset_filter = filter_for(manifest, specs)
    resliced = resliced_dense(location, manifest, reset_filter)

    def pieces(chain: ShardChain, spec: ShardSpec) -> Iterator[Block]:
        for piece in read_shard_pieces(location, manifest, chain, buckets):
            yield check_weights(
                spec, taken_over(replace(piece, dense={}), spec, reset_filter, None)
            )
        head = check_weights(spec, taken_over(piece, spec, reset_filter, resliced))
        begun = DenseStore([one for one in spec.dense if one.key not in head.dense], spec.seed)
        yield replace(head, dense={**head.dense, **begun.export()})

    return list(map(pieces, sorted(manifest.shards, key=lambda chain: chain.shard), specs))
