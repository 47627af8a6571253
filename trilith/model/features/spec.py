"""The feature specification, which turns raw columns into model inputs in training and serving.

Extraction reads each feature from one of three inputs:
per_row: The n records, or the n candidates of a request.
once: The single row that all of them share, if there is one. Its results are repeated n times.
held: In inference, one row for each feature that has a fixed value (`in_requests`).

Similar features are first extracted together, into `grouped`. The rest are extracted one at a time.
"""

from __future__ import annotations

import hashlib
import json
from dataclasses import dataclass, field, replace
from functools import cached_property
from typing import TYPE_CHECKING, Any

import numpy as np
import pyarrow as pa

from trilith.base.reasons import Reason, ReasonCode
from trilith.model.columns.computed import SUBJECT, add_computed_columns
from trilith.model.columns.missing import USUAL_MISSING, MissingStrings
from trilith.model.errors import FeatureError
from trilith.model.features.categorical import IdSequence, MultiValued
from trilith.model.features.counted import CountingEnricher
from trilith.model.features.enricher import Enricher, Enrichment
from trilith.model.features.exact_numbers import Exact, read_exact_numbers
from trilith.model.features.feature import DenseFeature, FidFeature
from trilith.model.features.groups import FeatureGroups, GroupResults
from trilith.model.features.layout import FeatureLayout, FidField
from trilith.model.features.numeric import Numeric
from trilith.model.features.pair_counts import PairCounts
from trilith.model.features.rows import InputRows
from trilith.model.features.slates import slate_keys
from trilith.model.features.statistics import Statistics
from trilith.model.fid_columns import PackedColumns
from trilith.ps.features import FeatureDescription

if TYPE_CHECKING:
    from collections.abc import Iterable, Mapping

    from trilith.base.arrays import F32, I64, U64
    from trilith.model.batch import FidColumn
    from trilith.model.columns.computed import ComputedColumn
    from trilith.model.features.feature import Feature
    from trilith.model.features.rows import Rejection
    from trilith.model.selection import SelectionRules
    from trilith.model.value import ValueFormula
    from trilith.ps.features import Features

# Part of every fingerprint. Increment it if the same specification starts to produce different fids.
_RULES_VERSION = 1


@dataclass(frozen=True, slots=True)
class Extracted:
    """The features extracted from n raw rows. The caller owns the arrays.

    columns: Feature IDs by feature name, in specification order. dense: float32[n, dense_width].
    rejections: The reason for each rejected row. The values of such rows are placeholders.
    """

    size: int
    columns: Mapping[str, FidColumn]
    dense: F32
    rejections: Mapping[int, Rejection]


@dataclass(frozen=True)
class FeatureSpec:
    """A job's features in model order, with its missing-value markers and computed columns.

    Raises FeatureError if two features have the same name, a slot is in two tables, or a cross has a member
    that cannot be crossed.
    """

    # Pair counts and statistics come last, and have one dense input each.
    features: tuple[Feature, ...]
    missing: MissingStrings = USUAL_MISSING
    computed: tuple[ComputedColumn, ...] = ()
    # These fill in the stateful features after extract(), in this order.
    enrichers: tuple[Enricher, ...] = ()
    # Fixed feature values for inference, by feature name. They override the raw rows.
    held: Mapping[str, float | str] = field(default_factory=dict)
    # Whether the job's joiner writes view and action records that have all columns that the enrichers need.
    is_tallied: bool = False
    # The feature whose IDs servers recommend, if any.
    recommended: str | None = None
    # The feature that identifies a request's candidates, if it is known. A slate has each of its IDs once.
    item: str | None = None
    # If negatives are drawn among those items, the settings `per_record` and `pool` of negatives.draw.
    drawn: tuple[int, int] | None = None
    # If the model has a retrieval loss, which takes sampled items, the setting model.stride.
    stride: int | None = None
    # The columns that identify a record's slate; the first with a value counts. Empty: each record is a slate.
    slate_columns: tuple[str, ...] = ()
    # The selection rules of the recommendations, if any, with their `user` and `repeats` resolved.
    selection: SelectionRules | None = None
    # The value by which candidates are ranked, or None if the first label ranks them. It is in no fingerprint.
    value: ValueFormula | None = None
    # The columns that only earlier versions of the model read. Servers accept and ignore them. They are in no fingerprint.
    removed_inputs: tuple[str, ...] = ()

    def __post_init__(self) -> None:
        object.__setattr__(self, "features", tuple(self.features))
        if not self.features:
            raise FeatureError("(none)", "at least one feature is required")

        by_name: dict[str, Feature] = {}
        for feature in self.features:
            if feature.name in by_name:
                raise FeatureError(feature.name, "two features have this name; rename one of them")
            by_name[feature.name] = feature
        object.__setattr__(
            self, "features", tuple(feature.resolve(by_name) for feature in self.features)
        )

        self._check_slots()
        self._check_fixed_values(by_name)

    def slot_owners(self, slot: int) -> list[str]:
        """Return the names of the features of a slot, except those that use the embeddings `of` another feature."""
        return [
            feature.name
            for feature in self.fid_features
            if feature.slot == slot and feature.has_own_rows and feature.target is None
        ]

    def _check_slots(self) -> None:
        """Raise FeatureError if two features put the same slot into different tables."""
        table_of: dict[int, tuple[str, str]] = {}
        for feature in self.features:
            if not isinstance(feature, FidFeature):
                continue
            table, first = table_of.setdefault(feature.slot, (feature.table, feature.name))
            if table != feature.table:
                raise FeatureError(
                    feature.name,
                    f"slot {feature.slot} is in table {table!r} for {first!r} and in "
                    f"{feature.table!r} here; a slot belongs to one table",
                )

    def _check_fixed_values(self, by_name: Mapping[str, Feature]) -> None:
        """Raise FeatureError if a feature rejects its own value of `in_requests`."""
        for name, rows in self.fixed_inference_rows.items():
            feature = by_name[name]
            if isinstance(feature, FidFeature):
                feature.extract(rows, {})
            elif isinstance(feature, DenseFeature):
                feature.extract(rows)
            if rows.rejections:
                problem = next(iter(rows.rejections.values())).problem
                raise FeatureError(name, f"in_requests: {self.held[name]!r} {problem}")

    @cached_property
    def columns(self) -> tuple[str, ...]:
        """The distinct raw columns that the features read, in order of first use."""
        return self._raw_columns_for(self.features)

    @cached_property
    def request_columns(self) -> tuple[str, ...]:
        """The raw columns that inference needs."""
        return self._raw_columns_for(f for f in self.features if f.name not in self.held)

    def _raw_columns_for(self, features: Iterable[Feature]) -> tuple[str, ...]:
        """Return the distinct columns that the features read, with each computed column replaced by its inputs."""
        inputs_of = {column.name: tuple(column.of) for column in self.computed}
        read = (name for f in features for name in f.columns)
        return tuple(dict.fromkeys(raw for name in read for raw in inputs_of.get(name, (name,))))

    @cached_property
    def fixed_inference_rows(self) -> Mapping[str, InputRows]:
        """A one-row input for each feature that has a fixed value at inference (`in_requests`)."""
        column_of = {
            feature.name: feature.columns[0]
            for feature in self.features
            if feature.name in self.held
        }
        return {
            name: InputRows(
                pa.RecordBatch.from_pydict({column: [self.held[name]]}),
                np.zeros(1, np.int64),
                self.missing,
            )
            for name, column in column_of.items()
        }

    @cached_property
    def enrichment(self) -> Enrichment:
        """The pipeline that fills in stateful features, such as user histories and statistics."""
        return Enrichment(self.enrichers)

    @cached_property
    def statistics(self) -> Statistics | None:
        """The component that computes statistics, or None if the job has none."""
        return next(
            (enricher for enricher in self.enrichers if isinstance(enricher, Statistics)), None
        )

    @cached_property
    def pair_counts(self) -> PairCounts | None:
        """The component that computes pair counts, or None if the job has none."""
        return next(
            (enricher for enricher in self.enrichers if isinstance(enricher, PairCounts)), None
        )

    @cached_property
    def _counting_enrichers(self) -> list[CountingEnricher]:
        return [enricher for enricher in self.enrichers if isinstance(enricher, CountingEnricher)]

    @cached_property
    def counted_feature_names(self) -> tuple[str, ...]:
        """The names of the pair counts and statistics, which records may also give as columns."""
        return tuple(name for enricher in self._counting_enrichers for name in enricher.names)

    @property
    def is_stateful(self) -> bool:
        """Whether the job has stateful features, such as user histories or statistics."""
        return bool(self.enrichers)

    @property
    def counts_actions(self) -> bool:
        """Whether views and actions update count and history features at once, before labels are joined."""
        histories_and_attributes = (
            logged_feature
            for enricher in self.enrichers
            if enricher.served_column_names
            for logged_feature in enricher.features
        )
        if self.selection is None:
            is_safe = not any(histories_and_attributes)
        else:
            # A challenger's selection rules need clicks at once too, and attributes cannot leak a label.
            is_safe = all(feature.attribute_of for feature in histories_and_attributes)
        return not self.averaged_columns and (self.is_tallied or is_safe)

    @property
    def logged_column_names(self) -> tuple[str, ...]:
        """The names of the optional columns that hold the stateful feature values logged at serving time."""
        packed = (enricher.column for enricher in self._counting_enrichers)
        return (*packed, *self.counted_feature_names, *self.served_value_columns)

    @property
    def served_value_columns(self) -> tuple[str, ...]:
        """The names of the columns that hold the histories and attributes logged at serving time."""
        return tuple(name for enricher in self.enrichers for name in enricher.served_column_names)

    def slate_keys(self, columns: pa.RecordBatch) -> U64:
        """Return a key for each row that is equal within a slate; see model.features.slates."""
        return slate_keys(columns, self.slate_columns, self.missing)

    @cached_property
    def filterable_numerics(self) -> tuple[Numeric, ...]:
        """The numeric attributes of the recommended items, which requests can filter by."""
        numeric = (
            feature
            for feature in self.features
            if isinstance(feature, Numeric) and feature.attribute_of
        )
        return tuple(feature for feature in numeric if feature.attribute_of == self.recommended)

    def unrounded_numerics(self, rows: InputRows) -> Exact | None:
        """Return the unrounded values of the numeric attributes that requests can filter by, or None."""
        columns = [
            read_exact_numbers(feature.raw_values(rows.isolated_view()), self.missing)
            for feature in self.filterable_numerics
        ]
        return np.stack(columns, axis=1) if columns else None

    @property
    def averaged_columns(self) -> tuple[str, ...]:
        """The numeric columns that are read only in training, to compute per-ID average features."""
        return () if self.statistics is None else self.statistics.numbers

    @cached_property
    def layout(self) -> FeatureLayout:
        """The layout of the model's inputs: its ID features, their tables, and its numeric inputs."""
        multi_valued = {f.name for f in self.fid_features if f.has_many}
        fields = tuple(
            FidField(
                f.name,
                f.slot,
                f.table,
                # A field has lists if its feature has many values, or crosses one that has.
                pooling=None if multi_valued.isdisjoint((f.name, *f.member_names)) else f.pooling,
                target=f.target,
                longest=f.max_ids,
                weighted=isinstance(f, MultiValued) and f.weights is not None,
                is_sequence=isinstance(f, IdSequence),
            )
            for f in self.fid_features
        )
        return FeatureLayout(
            fields,
            numbers=tuple(name for f in self.dense for name in f.input_names),
            normalised=tuple(f.name for f in self.dense if f.normalised),
            counted=0 if self.statistics is None else len(self.statistics.inputs),
            vectors=tuple(f.name for f in self.dense if f.is_vector),
            standardised=tuple(
                f.name for f in self.dense if isinstance(f, Numeric) and f.standardised
            ),
            paired=0 if self.pair_counts is None else len(self.pair_counts.features),
        )

    @property
    def tables(self) -> dict[str, tuple[str, ...]]:
        return self.layout.tables

    @cached_property
    def slots(self) -> dict[int, str]:
        """The name of the embedding table for each feature slot."""
        return {f.slot: f.table for f in self.fid_features}

    @property
    def dense_width(self) -> int:
        return self.layout.dense_width

    @property
    def neutral_inputs(self) -> F32:
        """The dense inputs (float32[dense_width]) of an example whose numeric values are all unknown."""
        return np.array(
            [feature.neutral_input for feature in self.dense for _ in range(feature.size)],
            np.float32,
        )

    def fingerprint(self) -> str:
        """Return a 16-digit hex hash of all settings that determine the model inputs for a raw row."""
        described: list[Any] = [[type(f).__name__, f.identity_settings()] for f in self.features]
        if not self.missing.is_usual:
            described.append([self.missing.texts, self.missing.in_numbers])
        described += [
            [column.name, column.function.__qualname__, dict(column.of)] for column in self.computed
        ]
        if self.held:
            described.append(dict(self.held))

        text = json.dumps([_RULES_VERSION, described], sort_keys=True, separators=(",", ":"))
        return hashlib.sha256(text.encode()).hexdigest()[:16]

    def restricted_to(self, features: Iterable[Feature]) -> FeatureSpec:
        """Return a stateless spec with only these features and the computed columns that they need."""
        features = tuple(features)
        needed = {name for feature in features for name in feature.columns}
        for column in reversed(self.computed):
            if column.name in needed:
                needed.update(column.of)
        computed = tuple(column for column in self.computed if column.name in needed)
        return replace(self, features=features, computed=computed, enrichers=(), held={})

    def with_computed_columns(
        self, columns: pa.RecordBatch, shared: pa.RecordBatch | None = None
    ) -> tuple[pa.RecordBatch, pa.RecordBatch | None]:
        """Add the computed columns (model.columns.computed) that extract() expects. Raises FeatureError."""
        if not self.computed:
            return columns, shared
        return add_computed_columns(self.computed, columns, shared, self.missing)

    def extract(
        self,
        columns: pa.RecordBatch,
        event_ts_us: I64,
        shared: pa.RecordBatch | None = None,
        *,
        max_ids: int | None = None,
        requested: bool = False,
    ) -> Extracted:
        """Extract the feature IDs and dense inputs of n rows. Rows with invalid values are rejected.

        shared: One row that applies to all n, such as a request's user. Its features are extracted only once.
        requested: True for inference, in which features with `in_requests` take that fixed value.
        Raises FeatureError if a column is missing, or if the total number of IDs would exceed `max_ids`.
        """
        size = columns.num_rows
        per_row = InputRows(columns, event_ts_us, self.missing, shared)
        once = None if shared is None else InputRows(shared, event_ts_us[:1], self.missing)
        if self.computed:
            self._reject_failed_computations(per_row, columns)
            if once is not None and shared is not None:
                self._reject_failed_computations(once, shared)

        held = self.fixed_inference_rows if requested else {}
        grouped = GroupResults()
        self._groups.extract(per_row, grouped, unless_in={*once.names} if once else ())
        if once is not None:
            self._groups.extract(once, grouped)
        ids = self._extract_ids(per_row, once, held, grouped, _IdBudget(max_ids, size))

        # Pair counts and statistics are many, and records rarely have a column for each. If the rows have no such
        # column, these features are not extracted one by one.
        skipped = 0
        if self._counting_enrichers:
            names = set(columns.schema.names)
            if shared is not None:
                names.update(shared.schema.names)
            if names.isdisjoint(self.counted_feature_names):
                skipped = len(self.counted_feature_names)
        dense = self._extract_dense(
            per_row, once, held, grouped, skipped, is_limited=max_ids is not None
        )

        rejections = per_row.rejections
        if once is not None and once.rejections:
            rejections = dict.fromkeys(range(size), once.rejections[0])
        return Extracted(size, ids, dense, rejections)

    def _reject_failed_computations(self, rows: InputRows, columns: pa.RecordBatch) -> None:
        for computed in self.computed:
            for kind, failed in computed.failure_masks(columns).items():
                problem = Reason(f"raised {kind}", ReasonCode.COMPUTED_COLUMN)
                rows.reject(failed, SUBJECT, computed.error_column, problem)

    def _extract_dense(
        self,
        per_row: InputRows,
        once: InputRows | None,
        held: Mapping[str, InputRows],
        grouped: GroupResults,
        skipped: int,
        *,
        is_limited: bool,
    ) -> F32:
        """Return the dense inputs. The last `skipped` features are NaN, unless a packed column has them.

        is_limited: Whether the rows come from a request, whose size is limited.
        """
        dense = np.empty((per_row.size, self.dense_width), np.float32)
        features = self.dense
        if skipped:
            features = features[: len(features) - skipped]
            dense[:, self.dense_width - skipped :] = np.nan

        spans = self.layout.dense_slices
        for members, inputs in grouped.numbers:
            dense[:, [spans[name].start for name in members]] = inputs

        for feature, span in zip(features, spans.values(), strict=False):
            if feature.name in grouped.valid:
                continue
            # Read the feature's fixed value, or the shared row if that has all its columns, or else each row.
            rows = held.get(feature.name, once)
            if rows is None or not _reads_only_columns(rows, feature):
                rows = per_row
            if is_limited:
                feature.check_request(rows)
            dense[:, span if feature.is_vector else span.start] = feature.extract(rows)

        for enricher in self._counting_enrichers:
            enricher.read_logged_statistics(per_row, enricher.dense_input_slice(dense))
        return dense

    def _extract_ids(
        self,
        per_row: InputRows,
        once: InputRows | None,
        held: Mapping[str, InputRows],
        grouped: GroupResults,
        budget: _IdBudget,
    ) -> PackedColumns:
        """Return the IDs of all features: those in `grouped`, and the others extracted one at a time."""
        size = per_row.size

        # A group that was read from the shared row has one example, which is repeated.
        parts = []
        for part in grouped.ids:
            budget.count_columns(part)
            parts.append(part if part.size == size else part.take(np.zeros(size, np.int64)))

        # Crosses and histories find their members in `done`, so it starts with the members that were in groups.
        members = self._member_names
        done = {name: part[name] for part in parts for name in members.intersection(part.names)}
        for feature in self.in_dependency_order:
            if feature.name in grouped.valid:
                continue
            shared_rows = held.get(feature.name, once)
            if shared_rows is not None and _reads_only_columns(shared_rows, feature):
                column = feature.extract(shared_rows, done)
                budget.count_ids(feature.name, len(column.fids) * size)
                done[feature.name] = column.repeat(size)
            elif feature.member_names:
                # A cross has as many IDs as its largest member, so they are counted before they are allocated.
                budget.count_ids(
                    feature.name, max(len(done[name].fids) for name in feature.member_names)
                )
                done[feature.name] = feature.extract(per_row, done)
            else:
                for name in feature.columns:
                    if once is not None and name in once:  # a parallel list, which will be repeated
                        # Estimate its IDs, at 8 bytes each, before the copies are allocated.
                        budget.count_ids(feature.name, once.column(name, name).nbytes // 8 * size)
                done[feature.name] = column = feature.extract(per_row, done)
                budget.count_ids(feature.name, len(column.fids))

        return PackedColumns.merge(
            [*parts, PackedColumns.pack(done, size)], self.layout.field_names
        )

    @cached_property
    def _groups(self) -> FeatureGroups:
        return FeatureGroups(f for f in self.input_features if f.name not in self.held)

    @cached_property
    def _member_names(self) -> frozenset[str]:
        return frozenset(name for feature in self.fid_features for name in feature.member_names)

    @cached_property
    def fid_features(self) -> tuple[FidFeature, ...]:
        """The categorical features, which have IDs."""
        return tuple(f for f in self.features if isinstance(f, FidFeature))

    @cached_property
    def dense(self) -> tuple[DenseFeature, ...]:
        return tuple(f for f in self.features if isinstance(f, DenseFeature))

    @property
    def input_features(self) -> tuple[Feature, ...]:
        """The features that come from records and requests, as opposed to the counted ones."""
        return self.features[: len(self.features) - len(self.counted_feature_names)]

    @cached_property
    def in_dependency_order(self) -> tuple[FidFeature, ...]:
        """The categorical features, ordered so that crosses and histories follow the features they use."""
        return tuple(sorted(self.fid_features, key=lambda f: bool(f.member_names)))


class _IdBudget:
    """A limit on the number of feature IDs that one extraction may create.

    A list in the shared row is repeated for every row, and crosses multiply it again, so a few kilobytes of
    input could otherwise allocate gigabytes.
    """

    def __init__(self, max_ids: int | None, rows: int) -> None:
        self._max_ids = max_ids
        self._rows = rows
        self._spent = 0

    def count_columns(self, columns: PackedColumns) -> None:
        """Count the IDs of several features. Columns with a single example count once for every row."""
        if self._max_ids is not None:
            counts = columns.id_counts() * (self._rows // columns.size)
            for feature, ids in zip(columns, counts.tolist(), strict=True):
                self.count_ids(feature, ids)

    def count_ids(self, feature: str, ids: int) -> None:
        """Count a feature's IDs against the limit. Raises FeatureError if it is exceeded."""
        self._spent += ids
        if self._max_ids is not None and self._spent > self._max_ids:
            raise FeatureError(
                feature,
                f"this feature has {ids:,} IDs in {self._rows:,} rows, which brings the total to "
                f"{self._spent:,}; the limit is {self._max_ids:,}, so send shorter lists or fewer rows, "
                "or raise serve.max_ids",
            )


def describe_features(spec: FeatureSpec) -> Features:
    """Describe each feature's kind and settings, for the checkpoint store to detect feature changes."""
    return tuple(
        FeatureDescription(
            name=feature.name,
            kind=feature.kind,
            settings=tuple(feature.checkpointed_settings().items()),
            table=feature.table if isinstance(feature, FidFeature) else None,
            slot=feature.slot if isinstance(feature, FidFeature) else None,
            members=feature.member_names or ((feature.target,) if feature.target else ()),
        )
        for feature in spec.features
    )


def _reads_only_columns(once: InputRows, feature: Feature) -> bool:
    """Return whether the feature reads any columns, and the single row `once` has all of them."""
    return bool(feature.columns) and all(name in once for name in feature.columns)
