"""The filters of a request, as tests of what the stream keeps of items."""

from __future__ import annotations

import math
from typing import TYPE_CHECKING, NamedTuple

import numpy as np
import pyarrow as pa

from trilith.model.features import DenseFeature, FidFeature
from trilith.model.features.memories import identities
from trilith.model.features.rows import Rows
from trilith.serving.errors import BadRequestError, FeatureValueError
from trilith.serving.recommend.factors import attributes_of_items

if TYPE_CHECKING:
    from collections.abc import Mapping, Sequence

    from trilith.model.features import Feature, FeatureSpec
    from trilith.ps.arrays import F64, Bool
    from trilith.serving import predict_pb2 as pb

# Each goes through all items.
_MOST_FILTERS = 32


class Filter(NamedTuple):
    """Of one attribute, in the values of serving.recommend.factors.attributes_in(). What is empty or None asks nothing."""

    feature: str
    any_of: F64
    none_of: F64
    at_least: float | None
    at_most: float | None


def passes(filters: Sequence[Filter], attributes: Mapping[str, F64], among: Bool) -> Bool:
    """Which of some items, bool[n], pass all filters. A number that nobody knows lies within no bounds."""
    for one in filters:
        values = attributes[one.feature]
        if len(one.any_of):
            among = among & _is_in(values, one.any_of)
        if len(one.none_of):
            among = among & ~_is_in(values, one.none_of)
        if one.at_least is not None:
            among = among & (values >= one.at_least)
        if one.at_most is not None:
            among = among & (values <= one.at_most)
    return among


def _is_in(values: F64, ascending: F64) -> Bool:
    """Not np.isin() for many: it would sort all items."""
    if len(ascending) < 10:
        return np.isin(values, ascending)
    found: Bool = ascending.take(np.searchsorted(ascending, values), mode="clip") == values
    return found


def filters_of(messages: Sequence[pb.Filter], spec: FeatureSpec) -> list[Filter]:
    """Raises BadRequestError."""
    if len(messages) > _MOST_FILTERS:
        raise BadRequestError(f"there are {len(messages)} filters; send at most {_MOST_FILTERS}")
    known = attributes_of_items(spec)
    # Requests call features by their columns.
    by_name = {one.columns[0]: one for one in known.values()} | known
    for one in messages:
        if one.feature not in by_name:
            raise FeatureValueError(
                one.feature,
                f"is nothing to filter by; those are the categorical and numeric features with attribute_of: {spec.recommended} "
                f"({', '.join(known) or 'the job has none'})",
            )
    return [_filter(one, by_name[one.feature], spec) for one in messages]


def _filter(message: pb.Filter, feature: Feature, spec: FeatureSpec) -> Filter:
    least = message.at_least if message.HasField("at_least") else None
    most = message.at_most if message.HasField("at_most") else None
    if least is None and most is None and not message.any_of and not message.none_of:
        raise FeatureValueError(
            message.feature, "its filter names no value; give one, or leave it out"
        )

    def bound(given: float | None) -> float | None:
        if given is None:
            return None
        if isinstance(feature, FidFeature) or math.isnan(given):
            raise FeatureValueError(
                message.feature, "bounds are numbers, for a numeric feature; name values"
            )
        return given if math.isinf(given) else float(values_of(feature, [repr(given)], spec)[0])

    any_of, none_of = (
        np.sort(values_of(feature, one, spec)) for one in (message.any_of, message.none_of)
    )
    return Filter(feature.name, any_of, none_of, bound(least), bound(most))


def values_of(feature: Feature, texts: Sequence[str], spec: FeatureSpec) -> F64:
    """What a feature makes of values; of numbers it keeps the order. Raises FeatureValueError."""
    if not texts:
        return np.empty(0)
    columns = pa.RecordBatch.from_pydict({feature.columns[0]: [*texts]})
    rows = Rows(columns, np.zeros(len(texts), np.int64), spec.missing)
    if isinstance(feature, FidFeature):
        return identities(feature.extract(rows, {}).fids).astype(np.float64)
    assert isinstance(feature, DenseFeature)  # noqa: S101  # there are no others
    found = feature.extract(rows).astype(np.float64)
    for row, rejection in rows.rejections.items():
        raise FeatureValueError(
            feature.name, f"{texts[row][:50]!r} in its filter {rejection.problem}"
        )
    return found
