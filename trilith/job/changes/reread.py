"""Give the store's recent examples the values that a changed job computes from their records.

The stored examples are prepared, so they cannot show an edit of the preparation, such as another `date_format`.
"""

from __future__ import annotations

from dataclasses import dataclass, replace
from typing import TYPE_CHECKING, NamedTuple

import numpy as np

from trilith.base.errors import OperationalError, TrilithError
from trilith.ingest.sources.ordering.passes import positions_in_all_passes
from trilith.job.record_search import RecordSearch
from trilith.model.assembly.assemble import concat_batches, select_rows
from trilith.model.assembly.event_time import OffsetClock
from trilith.model.batch import Batch
from trilith.model.errors import FeatureError
from trilith.model.features.categorical import IdSequence

if TYPE_CHECKING:
    from collections.abc import Collection, Sequence

    from trilith.job.changes.edits import Edits
    from trilith.job.model_spec import ModelSpec
    from trilith.job.plan import SourceSearcher
    from trilith.job.record_search import Matches, RawRows
    from trilith.model.features import FeatureLayout, FeatureSpec
    from trilith.model.features.feature import Feature
    from trilith.model.recent_examples import RecentExamples
    from trilith.ps.store.manifest import Manifest

# An edit may make this share of the examples invalid without consent, as it may raise a loss by that share.
_ALLOWED_INVALID_SHARE = 0.01


class RereadError(OperationalError):
    """The records of the recent examples were not found. The message gives the reason."""


class InvalidExamples(NamedTuple):
    """The examples whose records the changed job rejects. `reason` is that of the first one."""

    rejected: int
    total: int
    reason: str

    @property
    def are_many(self) -> bool:
        return self.rejected > _ALLOWED_INVALID_SHARE * self.total

    def __str__(self) -> str:
        return f"the change makes {self.rejected:,} of {self.total:,} recent examples invalid ({self.reason})"


@dataclass(frozen=True, slots=True)
class RereadExamples:
    """Stored examples and their records, as far as these are still valid. Row i of both is the same example.

    records: The records, as the changed job prepares them, or None if none is valid.
    features: The features whose values come from `records`.
    changed: Those of them whose values differ from the stored ones.
    """

    examples: RecentExamples
    records: Batch | None
    features: frozenset[str]
    invalid: InvalidExamples | None
    changed: frozenset[str]

    def with_new_values(self, batch: Batch, layout: FeatureLayout) -> Batch:
        """Return a batch of `examples` in which the edited features have the changed job's values."""
        if self.records is None:
            return batch

        columns = dict(batch.columns)
        numbers = batch.dense.copy()
        for name in self.features:
            if name in columns:
                columns[name] = self.records.columns[name]
            else:
                span = layout.dense_slices[name]
                numbers[:, span] = self.records.dense[:, span]
        return replace(batch, columns=columns, dense=numbers)


def reread_examples(
    spec: ModelSpec,
    manifest: Manifest,
    examples: RecentExamples,
    edits: Edits,
    search_source: SourceSearcher | None,
) -> RereadExamples:
    """Prepare the records of the stored examples again. Raises RereadError if too few are found.

    Features that come from stored state keep their stored values.
    """
    if search_source is None:
        raise RereadError("the model has no source; load it from its job file")

    features = spec.examples.features
    affected = _affected_features(features, edits.revalued_features)
    # If the event times must be the same, they are part of the key, so that every match confirms it.
    has_same_times = edits.needs_same_times or not edits.has_other_times
    is_timed = has_same_times and _has_repeatable_times(spec, manifest)
    must_confirm_times = edits.has_other_times and edits.needs_same_times
    if must_confirm_times and not is_timed:
        raise RereadError("the event times only count the records of several partitions")
    search = RecordSearch(examples, features, affected, is_timed=is_timed)

    problem = ""
    try:
        search_source(spec, manifest, search)
    except TrilithError as error:  # the records that were read before it may suffice
        problem = " ".join(str(error).split())

    matches = search.matcher.matches()
    if must_confirm_times and not (problem or search.is_complete):
        raise RereadError("they are gone, or they have other event times")
    if matches is None or (must_confirm_times and not search.is_complete):
        raise RereadError(problem or _describe_mismatch(search))
    return _prepare_matches(features, examples, search.kept, matches, affected)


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


def _has_repeatable_times(spec: ModelSpec, manifest: Manifest) -> bool:
    """Return whether a record's time follows from its partition alone. A synthetic time counts all partitions."""
    if not isinstance(spec.examples.event_time, OffsetClock):
        return True
    offsets = positions_in_all_passes(manifest.positions, passes=1)
    return sum(offset > 0 for offset in offsets.values()) == 1


def _describe_mismatch(search: RecordSearch) -> str:
    if search.is_complete:
        return "too many records are equal in their event time and their unedited features"
    return "they are not among the last records that the checkpoint has trained on"


def _prepare_matches(
    features: FeatureSpec,
    examples: RecentExamples,
    kept: Sequence[RawRows],
    matches: Matches,
    affected: frozenset[str],
) -> RereadExamples:
    total = len(matches.examples)
    try:
        records, reasons = _extract_features(features, kept)
    except FeatureError as error:  # this error fails every batch and every request
        invalid_batch = InvalidExamples(total, total, str(error))
        return RereadExamples(examples.tail(0), None, affected, invalid_batch, affected)

    is_invalid = np.isin(matches.records, list(reasons))
    invalid = None
    if is_invalid.any():
        first = int(matches.records[is_invalid][0])
        invalid = InvalidExamples(int(is_invalid.sum()), total, reasons[first])

    valid_examples = examples.take(matches.examples[~is_invalid])
    if is_invalid.all():
        return RereadExamples(valid_examples, None, affected, invalid, affected)

    valid_records = select_rows(records, matches.records[~is_invalid])
    stored = valid_examples.batch(features.layout)
    changed = frozenset(
        name for name in affected if not _are_equal(name, stored, valid_records, features.layout)
    )
    return RereadExamples(valid_examples, valid_records, affected, invalid, changed)


def _are_equal(name: str, stored: Batch, records: Batch, layout: FeatureLayout) -> bool:
    """Return whether a feature has the same values in both batches."""
    if (span := layout.dense_slices.get(name)) is not None:
        return np.allclose(stored.dense[:, span], records.dense[:, span], equal_nan=True)

    before = stored.columns[name]
    after = records.columns[name]
    has_same_ids = np.array_equal(before.fids, after.fids)
    if not (has_same_ids and np.array_equal(before.lengths, after.lengths)):
        return False
    return (
        before.weights is None
        or after.weights is None
        or np.allclose(before.weights, after.weights)
    )


def _extract_features(
    features: FeatureSpec, pieces: Sequence[RawRows]
) -> tuple[Batch, dict[int, str]]:
    """Return the features of all rows, and the reason for each invalid row. Raises FeatureError."""
    batches = []
    reasons: dict[int, str] = {}
    first = 0
    for piece in pieces:
        columns, _ = features.with_computed_columns(piece.columns)
        values = features.extract(columns, piece.event_ts_us)

        batches.append(Batch(values.size, values.columns, values.dense, piece.event_ts_us))
        reasons |= {first + row: rejection.reason for row, rejection in values.rejections.items()}
        first += values.size
    return concat_batches(batches), reasons
