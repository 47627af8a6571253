"""Reject a change of the served models, or a deletion, after which a removal would not hold for all of them."""

from __future__ import annotations

from typing import TYPE_CHECKING

from trilith.base.errors import SpecError
from trilith.base.redaction import redact_url
from trilith.job.opening.removals import model_columns
from trilith.ps.deletions import NO_DELETIONS
from trilith.ps.store.catalog import CheckpointCatalog
from trilith.ps.store.opening import open_location
from trilith.ps.store.removals.clean import describe_trained, trained_skips, unclean_reason
from trilith.ps.store.removals.columns import ModelColumns
from trilith.ps.store.removals.notice import Notice, Removals
from trilith.ps.store.removals.stored import StoreBoard

if TYPE_CHECKING:
    from collections.abc import Mapping, Sequence

    from trilith.base.arrays import U64
    from trilith.cluster.coordinator.context import CoordinatorContext
    from trilith.ps.block.block import Cursor
    from trilith.ps.deletions import Deletions
    from trilith.ps.store.location import Location
    from trilith.ps.store.removals.skips import SkipHistory
    from trilith.serving.server.served_models import FollowedModel


def followed_columns(model: FollowedModel) -> ModelColumns:
    return ModelColumns.of(model.specs[0].features, model.features.recommended)


def withholding_reason(model: FollowedModel, history: SkipHistory) -> str | None:
    """Return why another job's model may not be served, or None if it may. Raises StoreError."""
    if model.shares_replica or not history.changes:
        return None
    return _unclean_reason_at(open_location(model.store), None, history)


def check_new_model(job: CoordinatorContext, model: FollowedModel) -> None:
    """Raise SpecError if serving another job's model would break a removal of either job. Raises StoreError."""
    notices = StoreBoard(open_location(model.store)).notices()
    theirs = Removals().with_notices(notices, model_columns(job.plan))
    history = job.skips.current.merged(theirs.skips)
    if reason := withholding_reason(model, history):
        raise SpecError(
            f"{model.name} cannot be served: {reason}; roll that job back to before those records, or start a "
            "new one with init_from this job's store"
        )

    # Adding a challenger must not roll back the live model.
    newest = job.store.newest
    if newest is not None and history is not job.skips.current:
        trained = trained_skips(job.store.require_store("adding a model").location, newest, history)
        if trained:
            raise SpecError(
                f"{model.name} cannot be served, because the ranges that its job has skipped would apply to this "
                f"job too, whose {describe_trained(newest, trained)}; first roll this job back with the same "
                "ranges, or lift them in that job with ps-admin restore --lift-skips"
            )
    _check_ids_reach(job, model, job.deletions.current.merged(theirs.deletions.ids))


def check_deletion_reaches(
    job: CoordinatorContext, models: Sequence[FollowedModel], ids: Mapping[str, U64]
) -> None:
    """Raise SpecError if one of the models may read these deleted IDs in a column to which they have not followed."""
    own_columns = model_columns(job.plan).names
    listed = job.deletions.current.ids
    of_other_models = {column: listed[column] for column in listed.keys() - own_columns}
    for model in models:
        _check_ids_reach(job, model, NO_DELETIONS.merged({**of_other_models, **ids}))


def check_may_get_traffic(job: CoordinatorContext, name: str, model: FollowedModel | None) -> None:
    """Raise SpecError if the replicas' version of a model has trained on skipped records. Raises StoreError.

    model: The served model of that name, or None if it is the job's own or is not being served.
    """
    publishing = job.publishing
    if not job.skips.current.changes:
        return
    if model is not None and not model.shares_replica:
        location = open_location(model.store)
        pinned = publishing.others.get(name)
    elif model is not None or name == job.plan.name:
        location = job.store.require_store("serving several models").location
        pinned = publishing.checkpoint
    else:
        return

    served = None if publishing.is_enabled else pinned
    if reason := _unclean_reason_at(location, served, job.skips.current):
        raise SpecError(f"{name} cannot get more traffic: {reason}")


def _unclean_reason_at(location: Location, at: Cursor | None, history: SkipHistory) -> str | None:
    """Judge a checkpoint, or the newest one if `at` is None."""
    catalog = CheckpointCatalog(location)
    manifest = catalog.newest_intact(warn=lambda _: None) if at is None else catalog.read(at)
    return unclean_reason(location, manifest, history)


def _check_ids_reach(job: CoordinatorContext, model: FollowedModel, deletions: Deletions) -> None:
    columns = followed_columns(model)
    notice = Notice(model_columns(job.plan), Removals(deletions))
    for column, successors in notice.unmatched_columns(columns).items():
        features = [name for name, read in columns.features if read in successors]
        raise SpecError(
            f"the deleted IDs of {column} do not reach the model {model.name}, which reads "
            f"{', '.join(features)} instead; run ps-admin forget {features[0]} ID... -t "
            f"{redact_url(model.store)}, or give that feature the name {column}"
        )
