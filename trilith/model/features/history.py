"""History features, which list the items that a user or other ID most recently acted on."""

from __future__ import annotations

from dataclasses import dataclass, replace
from typing import TYPE_CHECKING

import numpy as np

from trilith.base.section import Name, key, section
from trilith.model.batch import Batch, FidColumn
from trilith.model.columns.arrow import null_mask
from trilith.model.features.categorical import MultiValued
from trilith.model.features.enricher import Enriched, Enricher, Examples, served_column_name
from trilith.model.features.entries import (
    ENTRY_WIDTH,
    SequenceEntries,
    as_lists,
    fids_to_values,
    is_missing,
    latest_list_values,
)
from trilith.model.features.feature import (
    DEFAULT_TABLE,
    AnyPooling,
    FidFeature,
    require_single_id_feature,
)
from trilith.model.fids import IDENTITY_MASK, is_anonymous, slot_prefix
from trilith.ps.merge_rules import AppendLatest

if TYPE_CHECKING:
    from collections.abc import Mapping, Sequence
    from typing import Self

    from trilith.base.arrays import F32, U64
    from trilith.model.columns.arrow import Column
    from trilith.model.features.enricher import Keys, Pull
    from trilith.model.features.feature import Feature
    from trilith.model.features.rows import InputRows
    from trilith.model.features.spec import FeatureSpec

# An odd multiplier, so that each slot gets a distinct key pattern.
_PATTERN = 0x9E37_79B9_7F4B


@section
class History(FidFeature):
    """The items that a user most recently acted on, tracked from the stream. Requests need only the user ID.

    The items are IDs of the feature `of` and share its embeddings. An action is a positive (first) label.
    """

    kind = "history"
    reads = "values"
    has_many = True
    has_own_rows = False

    name: str
    of: Name = key("Name of the feature that identifies the item acted on.", "article")
    by: Name = key("Name of the feature that identifies who acted, such as the user.", "user")
    last: int = key(
        "Number of most recent items to keep in the history.", 20, ge=1, le=200, default=20
    )
    pooling: AnyPooling = key(
        "How to pool the history's embeddings, as for a multi-valued feature. `attention` weights each item "
        "by its relevance to the candidate and by its recency. With `negatives.draw`, new `fm` and `deepfm` "
        "models default to `mean`.",
        "attention",
        default="sqrtn",
    )
    slot: int = 0
    table: str = DEFAULT_TABLE

    @property
    def member_names(self) -> tuple[str, ...]:
        return (self.of, self.by)

    @property
    def is_stateful(self) -> bool:
        return True

    @property
    def target(self) -> str:
        return self.of

    @property
    def max_ids(self) -> int:
        return self.last

    def checkpointed_settings(self) -> dict[str, str]:
        """Return the settings that the trained weights depend on. The history length can change freely."""
        return {"pooling": self.pooling}

    def resolve(self, others: Mapping[str, Feature]) -> Self:
        item = require_single_id_feature(self, "a history", self.of, others)
        require_single_id_feature(self, "a history", self.by, others)
        return replace(self, slot=item.slot, table=item.table)

    def extract(self, rows: InputRows, done: Mapping[str, FidColumn]) -> FidColumn:
        """Return an empty column, which the Histories enricher later fills with each example's history."""
        del done
        return FidColumn.empty(rows.size)


@dataclass(frozen=True)
class Histories(Enricher):
    """The enricher that fills in each example's history features from stored state, and appends new actions."""

    features: tuple[History, ...]
    expires: bool = False

    table = "@histories"
    rule = AppendLatest()

    @classmethod
    def from_spec(cls, spec: FeatureSpec, *, expires: bool) -> Self:
        return cls(
            tuple(feature for feature in spec.features if isinstance(feature, History)), expires
        )

    @property
    def width(self) -> int:
        return ENTRY_WIDTH * max(feature.last for feature in self.features)

    @property
    def key_features(self) -> list[str]:
        return [feature.by for feature in self.features]

    @property
    def salted_keys(self) -> Sequence[tuple[str, np.uint64]]:
        return [(feature.by, _salt(feature)) for feature in self.features]

    def keys(self, examples: Examples) -> Keys:
        return examples.keys(self.salted_keys)

    def merged_history(self, feature: History, owners: U64, pull: Pull) -> FidColumn:
        """Return one example's history, with the latest items of all `owners`, which are IDs of `feature.by`."""
        keys = np.unique(owners[~is_anonymous(owners)]) ^ _salt(feature)
        row = np.zeros((1, self.width), np.float32)
        for stored in pull({self.table: keys})[self.table]:
            row = self.rule.merge(row, stored[None])

        # Read the merged row as the history of one example, which adds no item.
        zero = np.zeros(1, np.int64)
        examples = Examples(Batch(1, {}, np.empty((1, 0), np.float32), zero))
        nothing = SequenceEntries(np.zeros(1, np.bool_), zero)
        history = latest_list_values(examples, zero, nothing, row, np.zeros_like(row), feature.last)
        return replace(history, fids=history.fids | slot_prefix(feature.name, feature.slot))

    def fill(self, examples: Examples, keys: Keys, rows: F32, pull: Pull) -> Enriched:
        del pull
        size = examples.batch.size
        labels = examples.batch.labels
        updates = np.zeros_like(rows)
        acted = np.zeros(size, np.bool_) if labels is None else labels.reshape(size, -1)[:, 0] > 0

        for feature, places in zip(self.features, keys.places, strict=True):
            items = examples.columns[feature.of].fids
            entries = SequenceEntries(acted & ~is_missing(items), fids_to_values(items))
            # Two features may share rows, so each one reads a copy.
            histories = latest_list_values(
                examples, places, entries, rows.copy(), updates, feature.last
            )
            fids = histories.fids | slot_prefix(feature.name, feature.slot)
            examples.columns[feature.name] = replace(histories, fids=fids)
        return Enriched(keys.fids, rows, updates)

    def logged_columns(self, batch: Batch) -> Mapping[str, Column]:
        return {
            served_column_name(feature): as_lists(batch.columns[feature.name])
            for feature in self.features
        }

    def with_served_values(self, batch: Batch, rows: InputRows) -> Batch:
        columns = dict(batch.columns)
        for feature in self.features:
            name = served_column_name(feature)
            if rows.has_typed_column(name):
                served = MultiValued(feature.name, name, feature.slot).extract(rows, {})
                both = FidColumn.concatenate([served, columns[feature.name]])
                is_unlogged = null_mask(rows.column(feature.name, name))
                # In `both`, example i has its served history at i, and the batch's own at batch.size + i.
                chosen = np.arange(batch.size) + is_unlogged * batch.size
                # The model that served this may have had a longer history.
                columns[feature.name] = both.take(chosen, feature.last)
        return replace(batch, columns=columns)


def _salt(history: History) -> np.uint64:
    """Return the bits that are XORed into a user's ID, so that each item slot has its own history row."""
    return np.uint64(history.slot * _PATTERN & IDENTITY_MASK)
