"""Read a job's negatives section."""

from __future__ import annotations

from typing import TYPE_CHECKING

from trilith.model.calibration import NegativeSampling

if TYPE_CHECKING:
    from trilith.job.schema.job_file import LoadedJob


def resolve_negative_sampling(job: LoadedJob) -> NegativeSampling | None:
    """Return the negative sampling settings, or None if all negatives are kept."""
    section = job.settings.negatives
    if section is None or section.keep == 1:
        return None
    return NegativeSampling(section.keep, section.correction)
