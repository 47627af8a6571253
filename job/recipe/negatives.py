"""Validate a job's negatives section."""

from __future__ import annotations

from typing import TYPE_CHECKING

from trilith.model.calibration import NegativeSampling
from trilith.model.explode import LABEL

if TYPE_CHECKING:
    from trilith.job.schema.document import ErrorLocations
    from trilith.job.schema.job_file import LoadedJob


def sampling_of(job: LoadedJob) -> NegativeSampling | None:
    """Return the negative sampling settings, or None if all negatives are kept."""
    section = job.settings.negatives
    if section is None or section.keep == 1:
        return None
    return NegativeSampling(section.keep, section.correction)


def check_negatives(job: LoadedJob, errors: ErrorLocations) -> None:
    """Raise JobFileError if the job cannot downsample or generate negatives as configured."""
    section, label = job.settings.negatives, job.settings.label
    if section is None:
        return
    if job.settings.labels is not None:
        errors.reject(
            ("negatives",),
            "negatives cannot be combined with labels, because a negative for one label may be a "
            "positive for another; leave negatives out, or use a single label",
        )
    if section.keep < 1 and not job.settings.model.predicts:
        errors.reject(("negatives", "keep"), "negative sampling is for models that predict")
    if section.keep < 1 and label is not None and label.loss != "logistic":
        errors.reject(
            ("negatives", "keep"),
            f"found {section.keep:g}, but the loss {label.loss} depends on the number of negatives: "
            "leave keep out, or set label.loss to logistic",
        )
    if section.draw is None:
        return
    if job.settings.explode is not None:
        errors.reject(
            ("negatives", "draw"),
            "negatives.draw cannot be combined with explode, which already yields negatives; keep one "
            "of them",
        )
    if label is not None and label.column != LABEL:
        errors.reject(
            ("label", "column"),
            f"found {label.column}, but negatives.draw gives the column {LABEL}; leave label out",
        )
