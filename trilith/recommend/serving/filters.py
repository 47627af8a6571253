"""The filters of a Recommend request, applied to the stored attributes of items.

Only the filter for availability has an `overrule` function (served_items.available_mask). The list of withdrawals may
know of a sell-out or a restock before the model's stored attribute does, so that function can change an item's result
either way.

An attribute is float64[items], or float64[items, any] if it has several values. It holds either numbers, with NaN for
an unknown one, or the 48-bit identities of IDs, which float64 represents exactly.
"""

from __future__ import annotations

import math
import re
from dataclasses import replace
from typing import TYPE_CHECKING, Any, NamedTuple

import numpy as np
import pyarrow as pa

from trilith.base.errors import SpecError
from trilith.model.features import FidFeature, MultiValued, Numeric
from trilith.model.features.availability import unavailable_values
from trilith.model.features.entries import fids_to_values
from trilith.model.features.exact_numbers import LEAST_ROUNDED, MOST_ROUNDED, read_exact_numbers
from trilith.model.features.rows import InputRows
from trilith.model.fids import MISSING_IDENTITY, text_identities
from trilith.recommend.serving.factors import filterable_features, rounding_error_key
from trilith.serving.errors import BadRequestError, FeatureValueError

if TYPE_CHECKING:
    from collections.abc import Callable, Mapping, Sequence

    from trilith.base.arrays import F64, U64, Bool
    from trilith.model.features import Feature, FeatureSpec
    from trilith.serving import predict_pb2 as pb
    from trilith.serving.config import RecommendSettings

    Values = np.ndarray[Any, Any]

# Each filter scans all items.
_MOST_FILTERS = 32
# From this many values on, a filter uses a binary search instead of comparing each item with all values.
_LEAST_SEARCHED = 10
# The attribute that marks the catalog items which the list of withdrawals has as restocked.
RESTOCKED = "\0restocked"
# Matches plain words and numbers, which a multi-valued feature reads unchanged.
_WORDS = re.compile(r"\w+(?:[ .:/-]\w+)*")


class AttributeFilter(NamedTuple):
    """A retrieval filter on one item attribute. Each condition is an array, which is empty if not set.

    `any_of` and `none_of` hold sorted values (NaN: unknown). `at_least` and `at_most` hold one bound each.
    Integers too large for float64 are stored as complex numbers, with the rounding error as imaginary part.
    `is_positive` requires a number that is above 0 or unknown. `overrule` takes the feature IDs of items and the mask
    of those that pass by their stored attribute, and returns the corrected mask.
    """

    feature: str
    any_of: Values
    none_of: Values
    at_least: Values
    at_most: Values
    is_positive: bool = False
    overrule: Callable[[U64, Bool], Bool] | None = None


def filter_mask(
    filters: Sequence[AttributeFilter],
    attributes: Mapping[str, F64],
    among: Bool,
    fids: U64 | None = None,
) -> Bool:
    """Return a mask of the items in `among` that pass all filters. An unknown number fails any bound.

    There are two ways to correct the filter for availability. With `fids`, its `overrule` function decides exactly.
    A search of the whole catalog instead has the attribute RESTOCKED, and counts all such items as available. That
    suffices, because its results are checked again.
    """
    for condition in filters:
        if condition.overrule is None:
            among = _apply_filter(condition, attributes, among)
            continue

        passing = _apply_filter(condition, attributes, among)
        if fids is not None:
            passing = condition.overrule(fids, passing)
        if RESTOCKED in attributes:
            passing = np.logical_or(passing, attributes[RESTOCKED])
        among = among & passing
    return among


def _apply_filter(condition: AttributeFilter, attributes: Mapping[str, F64], among: Bool) -> Bool:
    """Return a mask of the items in `among` whose stored attribute meets the condition."""
    values: Values = attributes[condition.feature]
    # _parse_filter() makes all four arrays complex or none. NumPy compares complex numbers by the real part first, so
    # the rounding error only breaks ties.
    has_large_integers = condition.any_of.dtype.kind == "c"
    if has_large_integers:
        values = values + 1j * attributes[rounding_error_key(condition.feature)]

    if len(condition.any_of):
        among = among & _is_in_sorted(values, condition.any_of)
    if len(condition.none_of):
        among = among & ~_is_in_sorted(values, condition.none_of)
    if condition.is_positive:
        among = among & ~(values <= 0)  # NaN passes
    with np.errstate(invalid="ignore"):  # of complex NaN
        if len(condition.at_least):
            among = among & (values >= condition.at_least)
        if len(condition.at_most):
            among = among & (values <= condition.at_most)
    return among


def _is_in_sorted(values: Values, ascending: Values) -> Bool:
    """Test membership by binary search for long lists, because np.isin() would sort all items.

    An item with several values is a member if any of them is.
    """
    is_member: Bool
    if len(ascending) < _LEAST_SEARCHED:
        is_member = np.logical_or.reduce(np.equal.outer(ascending, values))
    else:
        is_member = ascending.take(np.searchsorted(ascending, values), mode="clip") == values

    if values.ndim > 1:
        return np.asarray(is_member.any(axis=1))
    lists_unknown = np.isnan(ascending[-1])  # NaN sorts last, and equals nothing
    is_listed: Bool = is_member | np.isnan(values) if lists_unknown else is_member
    return is_listed


def parse_filters(messages: Sequence[pb.Filter], spec: FeatureSpec) -> list[AttributeFilter]:
    """Parse and validate a request's filters. Raises BadRequestError."""
    if not messages:
        return []
    if len(messages) > _MOST_FILTERS:
        raise BadRequestError(
            f"the request has {len(messages)} filters; send at most {_MOST_FILTERS}"
        )

    attributes = filterable_features(spec)
    allowed = [*attributes.values(), *(f for f in spec.features if f.name == spec.recommended)]
    # Requests refer to features by their column names.
    by_name = {f.columns[0]: f for f in allowed} | {f.name: f for f in allowed}
    for message in messages:
        if message.feature not in by_name:
            raise FeatureValueError(
                message.feature,
                "cannot be used in a filter; filters accept only the item, and categorical, multi_valued and numeric features that "
                f"set attribute_of: {spec.recommended} ({', '.join(attributes) or 'the job has none'})",
            )
    return [_parse_filter(message, by_name[message.feature], spec) for message in messages]


def availability_filters(settings: RecommendSettings, spec: FeatureSpec) -> list[AttributeFilter]:
    """Return the filter that serve.recommend.available adds to every request, if any. Raises SpecError."""
    if settings.available is None:
        return []
    feature = filterable_features(spec).get(settings.available)
    unset = np.empty(0)
    if feature is None:
        raise SpecError(
            f"the model would recommend unavailable items, because it lacks {settings.available}, which the "
            "serving job names in serve.recommend.available; add that attribute to its features"
        )

    if isinstance(feature, FidFeature):
        none_of = np.sort(filter_values(feature, unavailable_values(settings.unavailable), spec))
        return [AttributeFilter(feature.name, unset, none_of, unset, unset)]
    return [AttributeFilter(feature.name, unset, unset, unset, unset, is_positive=True)]


def _parse_filter(message: pb.Filter, feature: Feature, spec: FeatureSpec) -> AttributeFilter:
    # Each list holds one bound or none.
    least = [message.at_least] if message.HasField("at_least") else []
    most = [message.at_most] if message.HasField("at_most") else []
    if not (least or most or message.any_of or message.none_of):
        raise FeatureValueError(message.feature, "the filter is empty; give a value or remove it")
    bounds = least + most
    if bounds and (isinstance(feature, FidFeature) or any(map(math.isnan, bounds))):
        raise FeatureValueError(
            message.feature,
            "at_least and at_most work only on numeric features and must not be NaN; use any_of or "
            "none_of to list values instead",
        )

    any_of = np.sort(filter_values(feature, message.any_of, spec))
    none_of = np.sort(filter_values(feature, message.none_of, spec))
    at_least = _canonical_bounds(least, spec)
    at_most = _canonical_bounds(most, spec)
    if isinstance(feature, FidFeature):
        return AttributeFilter(feature.name, any_of, none_of, at_least, at_most)

    # Complex numbers are needed only in the range in which float64 rounds a 64-bit integer.
    magnitudes = np.abs(np.concatenate([any_of, none_of, at_least, at_most]).real)
    if ((magnitudes >= LEAST_ROUNDED) & (magnitudes <= MOST_ROUNDED)).any():
        return AttributeFilter(feature.name, any_of + 0j, none_of + 0j, at_least + 0j, at_most + 0j)
    return AttributeFilter(feature.name, any_of.real, none_of.real, at_least, at_most)


def _canonical_bounds(bounds: Sequence[float], spec: FeatureSpec) -> F64:
    """Return bounds in the form in which the job stores numbers, so that an equal value passes."""
    return np.array([float(spec.missing.canonical(str(bound))) for bound in bounds])


def filter_values(feature: Feature, texts: Sequence[str], spec: FeatureSpec) -> Values:
    """Convert filter strings to 48-bit IDs or numbers, as the catalog stores them. Raises FeatureValueError."""
    if not texts:
        return np.empty(0)
    if feature.reads == "id" or (isinstance(feature, MultiValued) and _are_words(feature, texts)):
        return text_identities(texts, spec.missing).astype(np.float64)

    columns = pa.RecordBatch.from_pydict({feature.columns[0]: [*texts]})
    rows = InputRows(columns, np.zeros(len(texts), np.int64), spec.missing)
    if isinstance(feature, MultiValued):
        # Each string is one value, as in a list, unless it holds the separator. A string without any value selects
        # the items that have none. Clearing `attribute_of` lifts the limit on the length of an attribute's list.
        extracted = replace(feature, attribute_of=None).extract(rows, {})
        missing = np.full(np.count_nonzero(extracted.lengths == 0), MISSING_IDENTITY)
        return np.append(fids_to_values(extracted.fids), missing).astype(np.float64)
    if isinstance(feature, FidFeature):
        return fids_to_values(feature.extract(rows, {}).fids).astype(np.float64)

    assert isinstance(feature, Numeric)  # noqa: S101  # no other kind is filterable
    unreadable = feature.numbers(rows).unreadable
    if unreadable is not None and unreadable.any():
        text = texts[int(unreadable.argmax())]
        raise FeatureValueError(feature.name, f"{text[:50]!r} in its filter is not a number")
    return read_exact_numbers(feature.raw_values(rows), spec.missing)


def _are_words(feature: MultiValued, texts: Sequence[str]) -> bool:
    """Return whether no string needs to be split, stripped or parsed as a list."""
    separator = feature.separator or "["  # no string that matches _WORDS contains a bracket
    return all(_WORDS.fullmatch(text) and separator not in text for text in texts)
