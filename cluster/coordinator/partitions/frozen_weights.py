"""Find the records that a job's model contains in weights which no rollback changes: its warm start and its base model."""

from __future__ import annotations

from typing import TYPE_CHECKING

from trilith.ps.store.removals.clean import describe_ranges
from trilith.ps.store.removals.skips import SkipHistory

if TYPE_CHECKING:
    from trilith.job.plan import Plan
    from trilith.ps.store.manifest import Manifest, Skips


def reason_records_would_stay(plan: Plan, target: Manifest, skips: Skips) -> str | None:
    """Return why a rollback to `target` cannot remove these records, or None if it can. Raises StoreError."""
    no_skips = SkipHistory(offsets_per_record=plan.source.offsets_per_record)
    history = no_skips.with_skipped(skips, now_us=1, partitions=target.positions)
    if inherited := history.inherited_by(target):
        return (
            f"the model that this job started from had trained on {describe_ranges(inherited)}; roll that "
            "model's job back, and start from it again with init_from and a new store"
        )

    bases = None if plan.builder is None else plan.builder.bases
    if bases is not None and (trained := bases.trained_skips(history)):
        return (
            f"the base model has trained on {describe_ranges(trained)}; first roll job {bases.spec.name} "
            "back, and create a snapshot of it"
        )
    return None
