"""Build the errors for a request that cannot be scored."""

from __future__ import annotations

from typing import TYPE_CHECKING

from trilith.model.columns.computed import SUBJECT as COMPUTED
from trilith.model.columns.values import format_scalar
from trilith.serving.errors import FeatureValueError, NonFiniteOutputError

if TYPE_CHECKING:
    import pyarrow as pa

    from trilith.model.features.spec import Extracted
    from trilith.serving.replica.freshness import ModelVersion


def non_finite_error(version: ModelVersion) -> NonFiniteOutputError:
    return NonFiniteOutputError(
        f"the model's output is NaN or infinite at {version}; roll back to an earlier model version"
    )


def invalid_candidate_error(
    extracted: Extracted, candidates: pa.RecordBatch, context: pa.RecordBatch
) -> FeatureValueError:
    """Return the error for the first rejected candidate."""
    candidate = min(extracted.rejections)
    rejection = extracted.rejections[candidate]
    is_in_context = rejection.column in context.schema.names
    if is_in_context:
        value = context.column(rejection.column)[0]
    else:
        value = candidates.column(rejection.column)[candidate]

    if rejection.feature == COMPUTED:
        reason = f"raised {format_scalar(value)}"
    elif value.is_valid:
        reason = f"{rejection.problem}; {format_scalar(value)} was sent"
    else:
        reason = f"{rejection.problem}"
    return FeatureValueError(rejection.column, reason, None if is_in_context else candidate)
