"""Assemble raw columns into a training batch of features, labels and event times, and list the bad rows.

A catalog update is a record that sets an ID's attributes and is not an example. That ID's feature is the owner of the
attributes. A listing is a recommender's record that only lists an item. Readers do not raise for an invalid value. They
record it in InputRows.rejections, and the rejected rows are dropped at the end.
"""

from __future__ import annotations

from dataclasses import dataclass, field, replace
from typing import TYPE_CHECKING

import numpy as np
import pyarrow as pa

from trilith.model.assembly.catalog_updates import CLEARED, UpdateRule, read_cleared
from trilith.model.assembly.event_time import OffsetClock
from trilith.model.batch import Batch, FidColumn
from trilith.model.columns.arrow import is_list, null_mask, to_simplest_type, to_string_list
from trilith.model.columns.values import as_strings, format_scalar
from trilith.model.features.categorical import Categorical, MultiValued
from trilith.model.features.entries import is_missing
from trilith.model.features.rows import InputRows
from trilith.model.features.slates import DRAWN_SLATE
from trilith.model.fid_columns import PackedColumns
from trilith.model.fids import is_anonymous, missing_fid, slot_prefix
from trilith.model.record_kinds import Kind, is_kind

if TYPE_CHECKING:
    from collections.abc import Collection, Mapping, Sequence

    import numpy.typing as npt

    from trilith.base.arrays import F64, I64, U8, Bool
    from trilith.model.assembly.checks import ColumnCheckSection
    from trilith.model.assembly.event_time import EventTimeSpec
    from trilith.model.assembly.explode import ExplodeSpec
    from trilith.model.assembly.impressions import ReadsImpressions
    from trilith.model.assembly.served_scores import ServedScores
    from trilith.model.batch import Impressions
    from trilith.model.calibration import NegativeSampling
    from trilith.model.features import Feature, FeatureSpec, ValueFeature
    from trilith.model.features.availability import Availability
    from trilith.model.features.rows import Rejection
    from trilith.model.labeling.heads import HeadLabels
    from trilith.model.labeling.labels import LabelSpec
    from trilith.model.labeling.sample_weights import WeightSpec
    from trilith.ps.stream import Spans


@dataclass(frozen=True, slots=True)
class BadRow:
    """An input row that was rejected from the batch.

    reason: One of a few fixed strings, so that rejections can be counted by reason.
    value: The invalid value, formatted for display.
    """

    row: int
    reason: str
    value: str


@dataclass(frozen=True, slots=True)
class AssembledBatch:
    """A training batch of the valid rows, and the list of rejected rows, both in input order.

    numbers: The values of the numeric columns whose per-ID averages are tracked, or None.
    notes: Warnings about the batch's values, which reject no row.
    """

    batch: Batch
    bad_rows: Sequence[BadRow]
    numbers: F64 | None = None
    notes: Collection[str] = ()


@dataclass(frozen=True, slots=True)
class ExampleSpec:
    """The specification for turning raw columns into training examples.

    explode: Splits a record with item lists into one example per item.
    named: The features whose original ID strings are stored.
    checks: Checks on raw columns. Rows that fail a check are excluded from training.
    served: Reads the predictions that were served, if the examples have them.
    impressions: Reads each record's position and click, if the job has rules for selecting the items of a slate.
    """

    features: FeatureSpec
    label: LabelSpec | HeadLabels
    event_time: EventTimeSpec | OffsetClock
    explode: ExplodeSpec | None = None
    named: tuple[ValueFeature, ...] = ()
    weight: WeightSpec | None = None
    sampling: NegativeSampling | None = None
    checks: Mapping[str, ColumnCheckSection] = field(default_factory=dict)
    served: ServedScores | None = None
    impressions: ReadsImpressions | None = None
    encodings: Mapping[str, str] = field(default_factory=dict)  # see ModelRecipe.labels
    availability: Availability | None = None

    @property
    def output_names(self) -> tuple[str, ...]:
        """The names of the model's outputs: "probability", "prediction", or one name per label."""
        loss = self.label.loss
        if loss.heads:
            return tuple(f"prediction_{name}" for name in loss.heads)
        return ("prediction",) if loss.of_numbers else ("probability",)

    @property
    def columns(self) -> tuple[str, ...]:
        """The distinct names of the required raw columns."""
        return tuple(dict.fromkeys(self._required_column_uses))

    @property
    def id_columns(self) -> frozenset[str]:
        """The raw columns whose only use is to become the feature IDs of categorical features."""
        if self.explode or self.features.computed:
            return frozenset()
        # All features count as one use. A feature that needs the raw value adds a second, which excludes its columns.
        uses = [*self._required_column_uses, *self.optional_columns]
        for feature in self.features.features:
            needs_raw_value = (
                type(feature) is not Categorical or feature.attribute_of or feature in self.named
            )
            if needs_raw_value:
                uses += feature.columns
        hashable = self.label.hashable_columns(self.features.columns)
        return frozenset(name for name in hashable if uses.count(name) == 1)

    @property
    def _required_column_uses(self) -> list[str]:
        """The required raw columns, with a name repeated for each use. All features together count as one use."""
        if self.explode is None:
            uses = [*self.features.columns, *self.label.columns]
            if self.weight is not None:
                uses.append(self.weight.column)
            uses += self.checks
            uses += self.features.averaged_columns
        else:
            uses = [*self.explode.columns]

        statistics = self.features.statistics
        needs_slates = statistics.has_slate_statistics if statistics else self.features.is_stateful
        if needs_slates:
            uses += self.label.required_slate_columns(self._slate_columns)
        if not isinstance(self.event_time, OffsetClock):
            uses.append(self.event_time.column)
        return uses

    @property
    def optional_columns(self) -> tuple[str, ...]:
        """The names of the raw columns that are read if the source has them."""
        names = [*self.features.logged_column_names, *self._slate_columns]
        if self.served is not None:
            names += self.served.columns
        if self.impressions is not None:
            names += self.impressions.columns
        names += self.label.optional_columns
        if self.features.recommended and any(f.attribute_of for f in self.features.features):
            names.append(CLEARED)
        return tuple(names)

    @property
    def _slate_columns(self) -> list[str]:
        return [name for name in self.features.slate_columns if name != DRAWN_SLATE]

    def assemble(
        self,
        columns: pa.RecordBatch,
        event_ts_us: I64,
        spans: Spans = (),
        kinds: U8 | None = None,
    ) -> AssembledBatch:
        """Build a training batch from n raw rows, and report rows with invalid values as bad rows.

        event_ts_us: int64[n]. spans: The stream offsets that the batch covers, including records without
            examples. kinds: The records' kinds, or None if all are examples.
        Raises FeatureError if a column is missing or has the wrong type.
        """
        raw = columns
        columns, _ = self.features.with_computed_columns(raw)
        rows = InputRows(columns, event_ts_us, self.features.missing)
        rows.encodings = self.encodings

        labels = self.label.extract(rows)
        weights = self.label.read_weights(self.weight, rows, labels) if self.weight else None
        for name, check in self.checks.items():
            check.apply(name, rows)

        statistics = self.features.statistics
        numbers = None
        if statistics is not None and statistics.numbers:
            numbers = statistics.read_averaged_columns(rows)

        extracted = self.features.extract(columns, event_ts_us)
        ids = extracted.columns
        clicks = self.label.clicks(rows)
        kinds = self.label.classify(kinds, labels, clicks)
        has_events = self.label.has_events
        if has_events and kinds is not None:
            ids = self._mark_cleared_lists(ids, rows, is_kind(kinds, Kind.LISTING))
        impressions = None if self.impressions is None else self.impressions.extract(rows, clicks)

        # If a row has both kinds of rejection, the one in `rows` replaces that of its features.
        rejections = {**extracted.rejections}
        if rejections and has_events and self.features.computed:
            rejections = self._spare_listings(rejections, raw, columns, event_ts_us)
        rejections |= rows.rejections
        if self.availability is not None:
            self.availability.read(rows)  # only to warn about unknown values, in rows.notes

        batch = Batch(
            size=extracted.size,
            columns=ids,
            dense=extracted.dense,
            event_ts_us=event_ts_us,
            labels=labels,
            spans=spans,
            weights=weights,
            exact=self.features.unrounded_numerics(rows),
            served=None if self.served is None else self.served.extract(columns, labels, spans),
            impressions=impressions,
            cleared=read_cleared(rows, self.features.features),
            kinds=kinds,
        )
        return replace(_drop_rejected(batch, numbers, rejections, columns), notes=rows.notes)

    def _spare_listings(
        self,
        rejections: dict[int, Rejection],
        raw: pa.RecordBatch,
        columns: pa.RecordBatch,
        event_ts_us: I64,
    ) -> dict[int, Rejection]:
        """Return the rejections, but reject a listing only for errors in its item's ID and attributes.

        A record that only lists an item lacks the inputs of other features, so their computed columns may fail.

        raw, columns: The records without and with their computed columns.
        """
        rule = self.unskipped_rule
        if rule is None:
            return rejections

        is_listing = rule.matches(raw)
        kept = {row: rejection for row, rejection in rejections.items() if not is_listing[row]}

        spec = self.features
        item_features = (f for f in spec.features if spec.recommended in (f.name, f.attribute_of))
        kept |= spec.restricted_to(item_features).extract(columns, event_ts_us).rejections
        return kept

    @property
    def catalog_update_rule(self) -> UpdateRule | None:
        """The test for catalog updates, or None if the job can have none."""
        return self._update_rule(
            self.label.example_columns, self.label.update_key(self.features.recommended)
        )

    @property
    def unskipped_rule(self) -> UpdateRule | None:
        """The test for the catalog updates that are still applied when a rollback skips a range of the stream.

        It also matches a recommender's listings. catalog_update_rule does not, because training reads them as events.
        """
        return self._update_rule(self.label.label_columns, self.features.recommended)

    def _update_rule(self, labels: Sequence[str], item: str | None) -> UpdateRule | None:
        """Return the test for records with no value in the columns `labels`, or None if no record can be an update.

        item: The feature whose ID is an update even without attributes, if any.
        """
        spec = self.features
        has_attributes = spec.is_stateful and any(f.attribute_of for f in spec.input_features)
        if self.explode is not None or not (has_attributes or item):
            return None
        computed = {column.name: column.of for column in spec.computed}
        return UpdateRule.from_features(spec.input_features, labels, computed, spec.missing, item)

    def assemble_updates(self, columns: pa.RecordBatch, event_ts_us: I64) -> AssembledBatch:
        """Build a batch of catalog updates, with labels of 0. Only IDs and attributes can make a row bad."""
        spec = self.features
        size = columns.num_rows
        columns, _ = spec.with_computed_columns(columns)
        rows = InputRows(columns, event_ts_us, spec.missing)

        owners = {spec.recommended, *(feature.attribute_of for feature in spec.features)}
        update_spec = spec.restricted_to(_updatable_features(spec, owners))
        # An update may omit attributes, so a check rejects only the values that are present.
        for name in self.checks.keys() & update_spec.columns:
            checked = rows.isolated_view()
            self.checks[name].apply(name, checked)
            for row, rejection in checked.rejections.items():
                if not rejection.is_missing:
                    rows.rejections[row] = rejection

        # The batch needs all features, but only the rejections of `update_spec` count below.
        extracted = spec.extract(columns, event_ts_us)
        ids = self._mark_cleared_lists(extracted.columns, rows, is_update=np.ones(size, np.bool_))
        for feature in update_spec.fid_features:
            if feature.name in owners:
                fids = ids[feature.name].fids
                is_placeholder = is_anonymous(fids) & ~is_missing(fids)
                problem = "is a placeholder, whose attributes cannot be stored"
                rows.reject(is_placeholder, feature.name, feature.columns[0], problem)

        heads = len(self.label.loss.heads)
        batch = Batch(
            size=size,
            columns=ids,
            dense=extracted.dense,
            event_ts_us=event_ts_us,
            labels=np.zeros((size, heads) if heads else size, np.float32),
            weights=None if self.weight is None else np.zeros(size, np.float32),
            exact=spec.unrounded_numerics(rows),
            impressions=None if self.impressions is None else self.impressions.blank_values(size),
            cleared=read_cleared(rows, spec.features),
            kinds=np.full(size, Kind.CATALOG_UPDATE, np.uint8),
        )

        rejections = {**rows.rejections, **update_spec.extract(columns, event_ts_us).rejections}
        numbers = np.full((size, len(spec.averaged_columns)), np.nan)
        if self.availability is not None:
            self.availability.read(rows)  # only to warn about unknown values, in rows.notes
        assembled = _drop_rejected(
            batch, numbers if spec.averaged_columns else None, rejections, columns
        )
        return replace(assembled, notes=rows.notes)

    def _mark_cleared_lists(
        self, columns: Mapping[str, FidColumn], rows: InputRows, is_update: Bool
    ) -> Mapping[str, FidColumn]:
        """Return `columns` with the missing-value ID in place of each empty list in a catalog update.

        That ID clears the stored attribute (model.features.attribute_lists).
        """
        marked = dict(columns)
        for feature in self.features.features:
            if isinstance(feature, MultiValued) and feature.attribute_of and is_update.any():
                column = marked[feature.name]
                is_cleared = is_update & (column.lengths == 0) & _list_row_mask(rows, feature)
                marks = np.full(rows.size, missing_fid(slot_prefix(feature.name, feature.slot)))
                marked[feature.name] = column.with_rows_replaced(is_cleared, FidColumn(marks))
        return marked


def _updatable_features(spec: FeatureSpec, owners: Collection[str | None]) -> list[Feature]:
    """Return the features of a catalog update: the `owners` that have a column, and their attributes."""
    relevant = [f for f in spec.features if f.attribute_of or (f.name in owners and f.columns)]
    names = {feature.name for feature in relevant}
    return [f for f in relevant if f.attribute_of is None or f.attribute_of in names]


def _list_row_mask(rows: InputRows, feature: MultiValued) -> Bool:
    """Return which rows hold a list, even an empty one, as opposed to a missing value."""
    column = to_simplest_type(rows.column(feature.name, feature.column))
    if is_list(column.type):
        return ~null_mask(column)
    return np.array([text == "[]" for text in to_string_list(as_strings(column)[0])], np.bool_)


def _drop_rejected(
    batch: Batch, numbers: F64 | None, rejections: Mapping[int, Rejection], columns: pa.RecordBatch
) -> AssembledBatch:
    """Separate the rejected rows of a batch from the others."""
    if not rejections:
        return AssembledBatch(batch, (), numbers)

    # A row may be rejected because an optional column is absent, so that column may not exist.
    rejected_columns = {rejection.column for rejection in rejections.values()}
    for name in rejected_columns - {*columns.schema.names}:
        columns = columns.append_column(name, pa.nulls(columns.num_rows))
    bad_rows = [
        BadRow(row, why.reason, format_scalar(columns.column(why.column)[row]))
        for row, why in sorted(rejections.items())
    ]

    good = np.ones(batch.size, np.bool_)
    good[[bad.row for bad in bad_rows]] = False
    numbers = None if numbers is None else numbers[good]
    return AssembledBatch(select_rows(batch, np.flatnonzero(good)), bad_rows, numbers)


def select_rows(batch: Batch, rows: I64) -> Batch:
    """Return a new batch of the given rows (int64[k]), in that order. Batch-level metadata is kept."""
    columns = batch.columns
    if isinstance(columns, PackedColumns):
        return batch.with_rows(rows, columns.take(rows), batch.spans)
    return batch.with_rows(
        rows, {name: ids.take(rows) for name, ids in columns.items()}, batch.spans
    )


def concat_batches(batches: Sequence[Batch]) -> Batch:
    """Concatenate one or more batches with the same features. Batch-level fields come from the first."""
    first = batches[0]
    sizes = [batch.size for batch in batches]
    columns = {
        name: FidColumn.concatenate([batch.columns[name] for batch in batches])
        for name in first.columns
    }

    hashes = None
    if first.hashes is not None:
        hashes = _concat_with_zeros([batch.hashes for batch in batches], sizes)

    kinds = None
    if any(batch.kinds is not None for batch in batches):
        kinds = np.concatenate([batch.record_kinds for batch in batches])

    return replace(
        first,
        size=sum(sizes),
        columns=columns,
        dense=np.concatenate([batch.dense for batch in batches]),
        event_ts_us=np.concatenate([batch.event_ts_us for batch in batches]),
        labels=_concat_present([batch.labels for batch in batches]),
        weights=_concat_present([batch.weights for batch in batches]),
        exact=_concat_if_complete([batch.exact for batch in batches]),
        served=_concat_if_complete([batch.served for batch in batches]),
        cleared=_concat_with_zeros([batch.cleared for batch in batches], sizes),
        impressions=_concat_impressions(batches),
        hashes=hashes,
        kinds=kinds,
    )


def _concat_present[Scalar: np.generic](
    parts: Sequence[npt.NDArray[Scalar] | None],
) -> npt.NDArray[Scalar] | None:
    """Concatenate the parts that are not None. Return None if all are."""
    present = [part for part in parts if part is not None]
    return np.concatenate(present) if present else None


def _concat_if_complete[Scalar: np.generic](
    parts: Sequence[npt.NDArray[Scalar] | None],
) -> npt.NDArray[Scalar] | None:
    """Concatenate the parts, or return None if any is None."""
    present = [part for part in parts if part is not None]
    return np.concatenate(present) if len(present) == len(parts) else None


def _concat_with_zeros[Scalar: np.generic](
    parts: Sequence[npt.NDArray[Scalar] | None], sizes: Sequence[int]
) -> npt.NDArray[Scalar] | None:
    """Concatenate the parts, with zeros in place of those that are None. Return None if all are."""
    dtypes = [part.dtype for part in parts if part is not None]
    if not dtypes:
        return None
    filled = [
        np.zeros(size, dtypes[0]) if part is None else part
        for part, size in zip(parts, sizes, strict=True)
    ]
    return np.concatenate(filled)


def _concat_impressions(batches: Sequence[Batch]) -> Impressions | None:
    """Concatenate the batches' impressions, or return None if any batch has none."""
    parts = [batch.impressions for batch in batches if batch.impressions is not None]
    if len(parts) < len(batches):
        return None
    return replace(parts[0], values=np.concatenate([part.values for part in parts]))
