"""Validate a job's calibration section, and resolve its segments."""

from __future__ import annotations

from typing import TYPE_CHECKING

import numpy as np
import pyarrow as pa

from trilith.job.schema.problems import did_you_mean
from trilith.model.features import Categorical
from trilith.model.features.rows import InputRows
from trilith.model.stages.platt import PlattScaling

if TYPE_CHECKING:
    from trilith.job.schema.job_file import LoadedJob
    from trilith.model.features import FeatureSpec


def resolve_calibration(job: LoadedJob, features: FeatureSpec) -> PlattScaling | None:
    """Return the settings of the calibration stage, if the job has one. Raises JobFileError."""
    section = job.settings.calibration
    if section is None:
        return None
    has_feature = section.by is not None
    if has_feature != bool(section.values):
        job.reject(
            ("calibration",),
            "calibration needs both `by` and `values` to calibrate per segment; set both, or neither",
        )
    if section.by is None:
        return PlattScaling(memory=section.memory)

    categoricals = {
        feature.name: feature for feature in features.features if isinstance(feature, Categorical)
    }
    feature = categoricals.get(section.by)
    if feature is None:
        job.reject(
            ("calibration", "by"),
            f"found {section.by}, which is not a categorical "
            f"feature{did_you_mean(section.by, sorted(categoricals))}",
        )

    fids: set[int] = set()
    for value in section.values:
        column = pa.RecordBatch.from_pydict({feature.column: [value]})
        rows = InputRows(column, np.zeros(1, np.int64), features.missing)
        fids.update(feature.extract(rows, {}).fids.tolist())
    if len(fids) < len(section.values):
        job.reject(("calibration", "values"), "this list has a value twice; remove one")
    return PlattScaling(section.by, tuple(sorted(fids)), section.memory)
