"""Read the state of a served model's items: whether they are withdrawn, and their attributes."""

from __future__ import annotations

import json
from functools import partial
from typing import TYPE_CHECKING, Any

import numpy as np

from trilith.model.features import FidFeature
from trilith.model.features.attributes import attribute_times_us
from trilith.model.features.entries import fids_to_values
from trilith.model.fids import MISSING_IDENTITY, slot_prefix
from trilith.ps.state.names import decode_names
from trilith.ps.withdrawals import Cause
from trilith.recommend.serving.factors import (
    NO_VALUE,
    build_item_batch,
    extract_item_attributes,
    filterable_features,
    rounding_error_key,
)
from trilith.recommend.serving.filters import availability_filters, filter_mask, filter_values
from trilith.recommend.serving.keeper import read_rows, recommendable_mask
from trilith.recommend.serving.pages import decode_page_token, encode_page_token
from trilith.serving import predict_pb2 as pb

if TYPE_CHECKING:
    from collections.abc import Callable, Sequence

    from trilith.base.arrays import F64, U64, Bool
    from trilith.model.features import Feature
    from trilith.recommend.serving.catalog import CatalogItems
    from trilith.serving.config import RecommendSettings
    from trilith.serving.predict.predictor import Predictor

# A page of IDs fits into gRPC's default message size, even with four bytes for each character.
_PAGE_ITEMS = 50_000
_PAGE_CHARACTERS = 900_000


def available_mask(predictor: Predictor, feature: Feature, fids: U64, in_model: Bool) -> Bool:
    """Return which items are available by the latest value of `feature`, in the model or in the withdrawals.

    in_model: Which items are available by the model's value.

    If the two values disagree, the newer one wins. If they also have the same time, the item is unavailable.
    """
    keys = Cause.UNAVAILABLE.keys(fids_to_values(fids))
    is_unavailable, listed_us = predictor.withdrawals.current.look_up(keys)

    mask = in_model.copy()
    # A negative time means that the list has no entry. The two masks have opposite meanings, so equal values
    # disagree.
    is_contradicted = (listed_us >= 0) & (is_unavailable == in_model)
    rows = np.flatnonzero(is_contradicted)
    if len(rows):
        # The lead is positive if the model's value is the newer one.
        lead_us = attribute_times_us(feature, fids[rows], predictor.pull) - listed_us[rows]
        mask[rows] = np.where(in_model[rows], lead_us > 0, lead_us < 0)
    return mask


class ServedItems:
    """The items of one served model. Thread-safe.

    original_values: Returns the strings of a feature's IDs, with "" for those that are not stored.
    """

    def __init__(self, predictor: Predictor, settings: RecommendSettings) -> None:
        """Raises SpecError if the model lacks the attribute `settings.available`."""
        self._predictor = predictor
        self._spec = predictor.spec
        features = filterable_features(self._spec)
        self.availability_filters = [
            rule._replace(overrule=partial(available_mask, predictor, features[rule.feature]))
            for rule in availability_filters(settings, self._spec)
        ]
        [self._item] = (f for f in self._spec.fid_features if f.name == self._spec.recommended)
        self.original_values: Callable[[FidFeature, U64], list[str]] = self._stored_names

    def add_availability_rule(self, settings: RecommendSettings) -> None:
        """Also apply a challenger's rule, to its model's values. Call this before serving. Raises SpecError."""
        excluded_values = {rule.feature: rule.none_of for rule in self.availability_filters}
        for rule in availability_filters(settings, self._spec):
            # The added rule has no `overrule` function, so it would keep out a restocked item until the model has
            # the new value. It therefore omits the values that an existing rule already excludes.
            none_of = np.setdiff1d(rule.none_of, excluded_values.get(rule.feature, ()))
            if len(none_of) or rule.feature not in excluded_values:
                self.availability_filters.append(rule._replace(none_of=none_of))

    def describe(self, names: Sequence[str]) -> list[pb.Item]:
        """Return the state and the attributes of one or more items. Raises NotReadyError."""
        predictor = self._predictor
        spec = self._spec
        item = self._item
        identities = filter_values(item, names, spec).astype(np.uint64)
        fids = identities | slot_prefix(item.name, item.slot)
        batch = build_item_batch(predictor, fids, np.full(spec.dense_width, np.nan, np.float32))
        stored = extract_item_attributes(predictor, batch)

        is_withdrawn = predictor.withdrawals.current.contains(fids_to_values(fids))
        is_available = filter_mask(self.availability_filters, stored, ~is_withdrawn, fids)
        # An item gets the state of the first condition that it meets.
        states = np.select(
            [is_withdrawn, ~is_available, recommendable_mask(fids, predictor.weights)],
            ["withdrawn", "unavailable", "available"],
            "unknown",
        )

        columns: dict[str, list[Any]] = {}
        for name, feature in filterable_features(spec).items():
            if isinstance(feature, FidFeature):
                columns.setdefault(feature.columns[0], self._strings(feature, stored[name]))
            elif name in stored:
                pairs = zip(stored[name].tolist(), stored[rounding_error_key(name)], strict=True)
                columns[feature.columns[0]] = [
                    _exact_number(number, error) for number, error in pairs
                ]

        records = (
            {key: values[row] for key, values in columns.items()} for row in range(len(fids))
        )
        return [
            pb.Item(item=name, state=state, attributes_json=json.dumps(record))
            for name, state, record in zip(names, states.tolist(), records, strict=True)
        ]

    def list_page(self, catalog: CatalogItems, page: str) -> pb.GetItemsResponse:
        """Return the IDs of the catalog's items that follow a page token. Raises BadRequestError."""
        # Pages are in the order of the items' identities, and a token holds the last one of its page.
        after = decode_page_token(page, most=1).max(initial=-1)  # -1 for the first page
        fids = catalog.fids[catalog.is_there & (fids_to_values(catalog.fids) > after)]
        remaining = len(fids)
        if remaining > _PAGE_ITEMS:
            fids = np.partition(fids, _PAGE_ITEMS)[:_PAGE_ITEMS]
        fids.sort()

        names = self._stored_names(self._item, fids)
        # The page ends before its names reach _PAGE_CHARACTERS in total.
        count = int(np.searchsorted(np.cumsum([*map(len, names)]), _PAGE_CHARACTERS))
        token = (
            encode_page_token(fids_to_values(fids[count - 1 : count])) if count < remaining else ""
        )
        return pb.GetItemsResponse(ids=filter(None, names[:count]), next_page=token)

    def _strings(self, feature: FidFeature, stored: F64) -> list[Any]:
        """Return each item's value or list of values. A value whose string is not stored is shown as its hash."""
        values = np.setdiff1d(stored, [NO_VALUE, MISSING_IDENTITY]).astype(np.uint64)
        names = self.original_values(feature, values | slot_prefix(feature.name, feature.slot))
        strings = {
            value: name or f"#{value:012x}"
            for value, name in zip(values.tolist(), names, strict=True)
        }
        if stored.ndim == 1:
            return [*map(strings.get, stored.tolist())]
        return [[strings[value] for value in row if value in strings] for row in stored.tolist()]

    def _stored_names(self, _: FidFeature, fids: U64) -> list[str]:
        return decode_names(fids, partial(read_rows, self._predictor.weights))[0]


def _exact_number(number: float, rounding_error: float) -> int | float | None:
    """Return a stored number, which is None if unknown, and an integer if float64 has rounded it."""
    if np.isnan(number):
        return None
    return int(number) + int(rounding_error) if rounding_error else number
