"""Read a model's spec and weights from a checkpoint store.

Reading writes nothing and takes no lease, so it is safe while the job runs.
"""

from __future__ import annotations

from dataclasses import dataclass, replace
from functools import partial
from typing import TYPE_CHECKING, Self

from trilith.base.errors import (
    CorruptFileError,
    FileMissingError,
    IncompatibleModelError,
    NoCheckpointError,
    NoStoreError,
)
from trilith.job.changes.review import Use, review_change
from trilith.job.model_spec import ModelSpec, TrainedModel, redistribute_shards
from trilith.job.opening.source_search import SourceSearch
from trilith.job.plan import JobConfig
from trilith.job.recipe.trained_before import spec_of_loaded_model
from trilith.ps.dense.store import DenseStore
from trilith.ps.shard.headers import check_weights_finite
from trilith.ps.store.catalog import CheckpointCatalog
from trilith.ps.store.changes.compatibility import find_incompatibilities
from trilith.ps.store.changes.reset_filter import build_reset_filter
from trilith.ps.store.description import describe_model
from trilith.ps.store.formats.rows import ALL_BUCKETS
from trilith.ps.store.lifecycle.choice import choose_checkpoint
from trilith.ps.store.opening import open_location
from trilith.ps.store.reading.restore import adapt_block, reslice_dense
from trilith.ps.store.reading.whole_shard import read_shard_pieces
from trilith.ps.store.removals.stored import read_removals
from trilith.serving.replica.served_blocks import build_replica
from trilith.serving.sharded.part import NO_BUCKETS

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator

    from trilith.base.clock import Clock
    from trilith.job.schema.job_file import LoadedJob
    from trilith.ps.block.block import Block
    from trilith.ps.shard.spec import ShardSpec
    from trilith.ps.store.formats.rows import BucketRange
    from trilith.ps.store.location import Location
    from trilith.ps.store.manifest import Manifest, ShardChain
    from trilith.serving.predict.predictor import Predictor
    from trilith.serving.replica.replica import Replica


@dataclass(frozen=True, slots=True)
class Checkpoint:
    """A stored model: its spec, and the files of its weights. `notify` receives warnings, as about damaged files.

    is_changed: Whether the spec differs from the one that wrote the checkpoint.
    """

    spec: ModelSpec
    location: Location
    manifest: Manifest
    notify: Callable[[str], None]
    is_changed: bool = False

    @classmethod
    def of(
        cls,
        spec: ModelSpec,
        location: Location,
        manifest: Manifest,
        notify: Callable[[str], None],
        source_job: LoadedJob | None = None,
    ) -> Self:
        """Fit a job's spec to a checkpoint.

        source_job: The whole job, if `spec` is no JobConfig. Checking a change may read that source.
        Raises NoCheckpointError if the checkpoint predates the first example, and IncompatibleModelError if the job
        would predict with untrained weights, or clearly worse than the stored model.
        """
        if not manifest.has_trained_model:
            raise NoCheckpointError(
                f"checkpoint {manifest.at.epoch} of store {location.url} holds no model yet; "
                "train the job first"
            )
        fitted = ModelSpec.of(spec).with_stored_model(
            TrainedModel(manifest.description, is_loaded=True)
        )
        fitted = spec_of_loaded_model(fitted, manifest)

        search_source = spec.search_source if isinstance(spec, JobConfig) else None
        if source_job is not None:
            search_source = SourceSearch(source_job)
        reviewed = JobConfig(**vars(fitted), search_source=search_source)

        review = review_change(reviewed, location, manifest, Use.READ, notify=notify)
        for message in review.messages:
            notify(message)
        return cls(fitted, location, review.apply_to(manifest, fitted), notify, review.is_changed)

    def shard_specs(self) -> tuple[ShardSpec, ...]:
        """Return the shard specs for the checkpoint's shard count. Raises IncompatibleModelError."""
        specs = self.spec.shards
        count = len(self.manifest.shards)
        specs = specs if len(specs) == count else redistribute_shards(specs, count)
        if problems := find_incompatibilities(self.manifest.description, describe_model(specs)):
            raise IncompatibleModelError(self.location.url, problems)
        return specs

    def predictor(self, clock: Clock) -> Predictor:
        """Read the weights, and return their predictor. Raises IncompatibleModelError or StoreError."""
        predictor = self.spec.predictor(self.read_replica(clock), clock)
        predictor.withdrawals.update(read_removals(self.location).withdrawals)
        return predictor

    def read_replica(
        self, clock: Clock, *, shared: bool = False, buckets: BucketRange | None = None
    ) -> Replica:
        """Read the weights into a new replica. This needs memory for all weights plus one shard.

        shared: Keep the embeddings in shared memory.
        buckets: The range of feature ID hash buckets to load (default: all).
        """
        # A replica that holds only some buckets serves rows and makes no predictions.
        make_model = self.spec.make_model if buckets in (None, NO_BUCKETS) else None
        specs = self.shard_specs()
        replica = build_replica(specs, clock, make_model=make_model, shared=shared, buckets=buckets)
        self.load_into(replica, buckets or ALL_BUCKETS)
        return replica

    def load_into(self, replica: Replica, buckets: BucketRange = ALL_BUCKETS) -> None:
        """Replace a replica's weights with those of the checkpoint."""
        location = self.location
        source = self.manifest
        specs = self.shard_specs()
        damaged: set[str] = set()
        replica.forget(self.spec.examples.features, read_removals(location).deletions)

        while True:
            try:
                replica.reshard(
                    replica.verify_snapshots(
                        partial(_read_weights, location, source, specs, buckets)
                    )
                )
            except (CorruptFileError, FileMissingError) as error:
                damaged.add(error.name)
                other = CheckpointCatalog(location).manifest_avoiding_damage(self.manifest, damaged)
                if other is None:
                    raise
                self.notify(f"{error}; restoring from other files")
                source = other
            else:
                return


def open_checkpoint(
    spec: ModelSpec,
    url: str | None,
    version: str | None,
    notify: Callable[[str], None],
    *,
    is_served: bool = False,
    source_job: LoadedJob | None = None,
) -> Checkpoint:
    """Choose a checkpoint of the store at `url`, and fit a job's spec to it. No weights are read yet.

    version: A model version or a snapshot name. None means the newest checkpoint, or the last good one
        while the anomaly guard has paused publishing. No checkpoint that has trained on skipped records is used.
    is_served: Whether the default checkpoint also obeys an operator's pause of publishing.
    source_job: See Checkpoint.of().

    Raises NoStoreError if `url` is None, and NoCheckpointError, SpecError or StoreError.
    """
    if url is None:
        raise NoStoreError("reading a model")
    location = open_location(url)
    manifest = choose_checkpoint(location, version, notify, is_served=is_served)
    return Checkpoint.of(spec, location, manifest, notify, source_job)


def _read_weights(
    location: Location, manifest: Manifest, specs: tuple[ShardSpec, ...], buckets: BucketRange
) -> list[Iterator[Block]]:
    """Return each shard's weights in pieces. Variables that the checkpoint lacks get their initial values."""
    reset_filter = build_reset_filter(manifest, specs)
    resliced = reslice_dense(location, manifest, reset_filter)

    def read_pieces(chain: ShardChain, spec: ShardSpec) -> Iterator[Block]:
        for piece in read_shard_pieces(location, manifest, chain, buckets):
            yield check_weights_finite(
                spec, adapt_block(replace(piece, dense={}), spec, reset_filter, None)
            )

        # The dense variables come last, from the final piece.
        head = check_weights_finite(spec, adapt_block(piece, spec, reset_filter, resliced))
        initial = DenseStore(
            [variable for variable in spec.dense if variable.key not in head.dense], spec.seed
        )
        yield replace(head, dense={**head.dense, **initial.export()})

    return list(
        map(
            read_pieces, sorted(manifest.shards, key=lambda chain: chain.shard), specs, strict=False
        )
    )
