"""Check which features a job's servers may return embeddings of."""

from __future__ import annotations

from typing import TYPE_CHECKING

from trilith.job.schema.problems import did_you_mean
from trilith.model.deleted_ids import computed_slot_source
from trilith.model.features import ValueFeature

if TYPE_CHECKING:
    from trilith.job.schema.job_file import LoadedJob
    from trilith.model.features import FeatureSpec


def check_lookup_features(job: LoadedJob, spec: FeatureSpec) -> None:
    """Reject a serve.lookup that names a feature without raw IDs, or that would expose unlisted or deleted IDs."""
    listed = job.settings.serve.lookup
    slots = {f.name: f.slot for f in spec.fid_features if isinstance(f, ValueFeature)}
    for name in listed:
        if name not in slots:
            allowed = sorted(slots)
            job.reject(
                ("serve", "lookup"),
                f"found {name}, which is not a categorical, multi-valued or sequence "
                f"feature{did_you_mean(name, allowed)}; allowed: {', '.join(allowed) or 'none'}",
            )

        for owner in spec.slot_owners(slots[name]):
            if owner not in listed:
                job.reject(
                    ("serve", "lookup"),
                    f"found {name}, whose lookups would also return the embeddings of {owner}, "
                    f"because both have slot {slots[name]}; list both, or give each its own slot",
                )

        if source := computed_slot_source(spec, slots[name]):
            job.reject(
                ("serve", "lookup"),
                f"found {name}, which has IDs that are computed from those of {source}, so lookups "
                f"could not hide them after a deletion; remove it, or put the column into the data",
            )
