"""Give the store's recent examples the values that a changed job computes from their records.

The stored examples are prepared, so they cannot show an edit of the preparation, such as another `date_format`.
They have no offsets either, so each is matched with a record of the source by the values that the edit leaves alone.
"""

from __future__ import annotations

from dataclasses import dataclass, replace
from typing import TYPE_CHECKING, NamedTuple

import numpy as np

from trilith.base.errors import TrilithError
from trilith.model.assembly.assemble import concat_batches
from trilith.model.features.categorical import Categorical, IdSequence

if TYPE_CHECKING:
    from collections.abc import Collection, Sequence

    from trilith.base.arrays import I64, U64
    from trilith.job.model_spec import ModelSpec
    from trilith.model.batch import Batch
    from trilith.model.features import FeatureLayout, FeatureSpec
    from trilith.model.features.feature import Feature
    from trilith.model.recent_examples import RecentExamples
    from trilith.ps.store.manifest import Manifest

# Fewer matches would show only a very large rise. A small sample needs matches for half of its examples instead.
_LEAST_MATCHES = 256
# More IDs would rarely tell further examples apart, and would slow the matching for a wide job.
_MOST_KEY_FEATURES = 16


@dataclass(frozen=True, slots=True)
class RereadExamples:
    """Stored examples and their records. Row i of both is the same example.

    records: The records, as the changed job prepares them.
    features: The features whose values come from `records`.
    """

    examples: RecentExamples
    records: Batch
    features: frozenset[str]

    def with_new_values(self, batch: Batch, layout: FeatureLayout) -> Batch:
        """Return a batch of `examples` in which the edited features have the changed job's values."""
        columns = dict(batch.columns)
        numbers = batch.dense.copy()
        for name in self.features:
            if name in columns:
                columns[name] = self.records.columns[name]
            else:
                span = layout.dense_slices[name]
                numbers[:, span] = self.records.dense[:, span]
        return replace(batch, columns=columns, dense=numbers)


class Matches(NamedTuple):
    """Pairs of rows with equal keys: row examples[i] matches row records[i]. `examples` ascends."""

    examples: I64
    records: I64


def reread_examples(
    spec: ModelSpec, manifest: Manifest, examples: RecentExamples, edited: Collection[str]
) -> RereadExamples | None:
    """Find the records of the stored examples in the job's source. Return None if too few are found.

    edited: The features whose values may have changed. Those that come from stored state keep their stored values.
    """
    features = spec.examples.features
    affected = _affected_features(features, edited)
    if not affected or spec.builder is None:
        return None

    try:
        batches = spec.builder.reread_last_records(spec, manifest)
    except TrilithError:
        # The review then warns about the edit. A run reports the error itself when it reads its source.
        return None
    if not batches:
        return None

    records = concat_batches(batches)
    matches = _match_records(examples, records, features, affected)
    if len(matches.examples) < min(_LEAST_MATCHES, examples.size / 2):
        return None

    columns = {name: column.take(matches.records) for name, column in records.columns.items()}
    matched_records = records.with_rows(matches.records, columns, spans=())
    return RereadExamples(examples.take(matches.examples), matched_records, affected)


def match_unique_keys(example_keys: U64, record_keys: U64) -> Matches:
    """Match the rows of two uint64[n, k] arrays, but only those whose key occurs exactly once in each."""
    keys = np.concatenate([example_keys, record_keys])
    distinct_keys, groups = np.unique(keys, axis=0, return_inverse=True)
    example_groups, record_groups = np.split(groups.ravel(), [len(example_keys)])

    examples_in_group = np.bincount(example_groups, minlength=len(distinct_keys))
    records_in_group = np.bincount(record_groups, minlength=len(distinct_keys))
    is_unambiguous = (examples_in_group == 1) & (records_in_group == 1)

    record_of_group = np.zeros(len(distinct_keys), np.int64)
    record_of_group[record_groups] = np.arange(len(record_keys))
    example_rows = np.flatnonzero(is_unambiguous[example_groups])
    return Matches(example_rows, record_of_group[example_groups[example_rows]])


def _affected_features(features: FeatureSpec, edited: Collection[str]) -> frozenset[str]:
    """Return the features that were edited or depend on an edited one, if a record alone determines their values."""
    stateful = {feature.name for feature in features.features if feature.is_stateful}
    return frozenset(
        feature.name
        for feature in features.features
        if not _inputs(feature).isdisjoint(edited) and _inputs(feature).isdisjoint(stateful)
    )


def _inputs(feature: Feature) -> set[str]:
    """Return a feature's name, and the names of those whose values or keys determine its values."""
    names = {feature.name, *feature.member_names}
    if isinstance(feature, IdSequence) and feature.aligned_with:
        names.add(feature.aligned_with)
    return names


def _match_records(
    examples: RecentExamples, records: Batch, features: FeatureSpec, affected: frozenset[str]
) -> Matches:
    """Match the examples with records by their event time and their unaffected categorical features."""
    key_features = [
        feature.name
        for feature in features.features
        if isinstance(feature, Categorical)
        and not feature.is_stateful
        and feature.name in examples.ids
        and feature.name not in affected
    ][:_MOST_KEY_FEATURES]

    stored = examples.batch(features.layout)
    return match_unique_keys(_keys(stored, key_features), _keys(records, key_features))


def _keys(batch: Batch, names: Sequence[str]) -> U64:
    """Return each example's event time, followed by its IDs: uint64[size, 1 + len(names)]."""
    ids = [batch.columns[name].fids for name in names]
    return np.column_stack([batch.event_ts_us.view(np.uint64), *ids])
