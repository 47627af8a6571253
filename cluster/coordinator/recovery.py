"""Recovery: which checkpoint a job goes on from, and what is left of the job's processes then."""

from __future__ import annotations

from dataclasses import dataclass
from typing import TYPE_CHECKING

from trilith.cluster.coordinator.warm_start import fit_to_other
from trilith.job.plan import Learned
from trilith.model.features.vector import EncodedText
from trilith.ps.features import told_changes
from trilith.ps.store.catalog import Catalog
from trilith.ps.store.description import describe
from trilith.ps.store.opening import open_location
from trilith.ps.store.resume import Restorer, ResumeSpec

if TYPE_CHECKING:
    from collections.abc import Sequence

    from trilith.cluster.coordinator.checkpoint_store import CheckpointStore
    from trilith.cluster.coordinator.warm_start import WarmStart
    from trilith.job.plan import Plan
    from trilith.ps.shard_spec import ShardSpec
    from trilith.ps.store.manifest import Manifest, ShardChain


_BY_PLACE = (
    "this store does not know its features by name yet: they are taken by their place in the job file, "
    "which must list them as it did; from now on it knows them"
)


@dataclass(frozen=True, slots=True)
class Recovery:
    """What to go on from.

    specs: of as many shards as there are to be. manifest: the checkpoint, with `chains`; None: nothing
    was learned yet. newest: the highest epoch there ever was. is_new: the checkpoint is not simply the
    newest, so the store is told at once, and what processes hold is of no use.
    """

    specs: tuple[ShardSpec, ...]
    chains: Sequence[ShardChain] = ()
    manifest: Manifest | None = None
    newest: int = 0
    is_new: bool = False


@dataclass(frozen=True, slots=True)
class FittedPlan:
    """A plan as a store has learned its features. changes: what became of these, a line each.

    start: what a model begins with that has learned nothing yet; None: it has, or begins with nothing.
    """

    plan: Plan
    changes: tuple[str, ...] = ()
    start: WarmStart | None = None


def fit_plan(plan: Plan, catalog: Catalog, wanted: ResumeSpec) -> FittedPlan:
    """The plan for the checkpoint that a job goes on from, or a new model begins with.

    plan: as the job file has it. Raises NoCheckpointError, StoreUnavailableError, ForeignFileError,
    JobFileError.
    """
    stored = catalog.survey().newest
    if stored is None:
        if plan.init_from is None:
            return FittedPlan(plan)
        start = fit_to_other(plan, plan.init_from, wanted.reset)
        return FittedPlan(start.plan, start.told, start)
    if wanted.epoch is not None:
        stored = catalog.read_epoch(wanted.epoch)
    fitted = plan.fitted(Learned(stored.description, wanted.reset))
    before, now = stored.description.features, fitted.shards[0].features
    listed = plan.shards[0].features
    if now is None or listed is None:
        return FittedPlan(fitted)
    if before is None:
        return FittedPlan(fitted, (_BY_PLACE,))
    in_file = [one.name for one in listed]
    return FittedPlan(fitted, tuple(told_changes(before, now, in_file, wanted.reset)))


def with_pinned_encoders(plan: Plan) -> Plan:
    """Return the plan of a new model with the versions of its text encoders fixed, for all processes and later runs.

    Downloads the encoders if necessary. Raises JobFileError.
    """
    each = (one for one in plan.examples.features.dense if isinstance(one, EncodedText))
    texts = tuple(one.name for one in each if not (one.checksum or one.is_legacy))
    return plan.fitted(Learned(describe(plan.shards), texts)) if texts else plan


def check_plan(plan: Plan, wanted: ResumeSpec) -> FittedPlan:
    """fit_plan() for a job that does not run, without a lease; refuses what a start would refuse.

    Nothing of a model is read. Raises IncompatibleModelError, SpecError, and what fit_plan() raises.
    """
    if plan.store is None:
        return FittedPlan(plan)
    location = open_location(plan.store.url)
    catalog = Catalog(location)
    fitted = fit_plan(plan, catalog, wanted)
    restorer = Restorer(location, catalog, _say_nothing, plan.store.compact_after.memory_bytes)
    restorer.check(fitted.plan.shards, wanted)
    return fitted


def recover(
    plan: Plan,
    store: CheckpointStore,
    wanted: ResumeSpec,
    *,
    successor: bool,
    start: WarmStart | None = None,
    damaged: set[str] | None = None,
) -> Recovery:
    """Choose what to go on from.

    A successor goes on with the newest checkpoint and as many shards as that has: what was asked for
    at the start has been done, and shards may have been cut anew since. start: what a new model begins with, which
    is written to the store. damaged: files that cannot be
    read; a checkpoint that needs one of them is passed over. Raises IncompatibleModelError,
    NoCheckpointError, SpecError, StoreUnavailableError, ForeignFileError.
    """
    specs = plan.shards
    if start is not None:
        store.restoring().check(specs, wanted)
        begun = store.write_start(start)
        return Recovery(specs, begun.shards, begun, begun.at.epoch, is_new=True)
    with store.reading() as catalog:
        stored = catalog.survey().newest
    if successor:
        wanted = ResumeSpec()
        if stored is not None:
            specs = plan.shard_specs(len(stored.shards))
    chosen = store.restoring().choose(specs, wanted, damaged or set(), store.generation)
    manifest = chosen.manifest
    is_new = manifest is not None and (
        bool(damaged) or wanted.epoch is not None or chosen.is_rewritten
    )
    return Recovery(tuple(specs), chosen.chains, manifest, chosen.newest, is_new)


def _say_nothing(message: str) -> None:
    del message
