"""From raw columns to a training batch: features, labels, event times, and the bad rows."""

from __future__ import annotations

from dataclasses import dataclass, field, replace
from typing import TYPE_CHECKING

import numpy as np

from trilith.model.batch import Batch, FidColumn
from trilith.model.event_time import OffsetClock
from trilith.model.features.rows import Rows
from trilith.model.slates import DRAWN_SLATE
from trilith.model.values import shown

if TYPE_CHECKING:
    from collections.abc import Mapping, Sequence

    import pyarrow as pa

    from trilith.base.arrays import F32, F64, I64
    from trilith.model.calibration import NegativeSampling
    from trilith.model.checks import ColumnCheckSection
    from trilith.model.event_time import EventTimeSpec
    from trilith.model.explode import ExplodeSpec
    from trilith.model.features import FeatureSpec, ValueFeature
    from trilith.model.heads import HeadLabels
    from trilith.model.labels import LabelSpec
    from trilith.model.sample_weights import WeightSpec
    from trilith.ps.stream import Spans


@dataclass(frozen=True, slots=True)
class BadRow:
    """A row of the raw columns that is not in the batch.

    reason: one of few texts, so that they can be counted. value: the value to blame, for people.
    """

    row: int
    reason: str
    value: str


@dataclass(frozen=True, slots=True)
class Assembled:
    """The batch of the good rows and the list of the bad ones, both in order. numbers: those of the batch whose means are taken
    (Statistics.numbers_of); None: there are none.
    """

    batch: Batch
    bad_rows: Sequence[BadRow]
    numbers: F64 | None = None


@dataclass(frozen=True, slots=True)
class ExampleSpec:
    """How examples are made of raw columns. Serving uses the same features.

    explode: how a record becomes several examples, before they are assembled; None: it is one. named:
    features whose ids keep their names. weight: None: every example counts once. sampling: of the negatives;
    None: all are learned from. checks: of columns; rows that fail one are not learned from.
    """

    features: FeatureSpec
    label: LabelSpec | HeadLabels
    event_time: EventTimeSpec | OffsetClock
    explode: ExplodeSpec | None = None
    named: tuple[ValueFeature, ...] = ()
    weight: WeightSpec | None = None
    sampling: NegativeSampling | None = None
    checks: Mapping[str, ColumnCheckSection] = field(default_factory=dict)

    @property
    def answers(self) -> tuple[str, ...]:
        """Names of what is predicted: a probability, another number, or something for each label."""
        loss = self.label.loss
        several = tuple(f"prediction_{name}" for name in loss.heads)
        return several or ("prediction" if loss.of_numbers else "probability",)

    @property
    def columns(self) -> tuple[str, ...]:
        """The names of the raw columns it reads, each once."""
        if self.explode is None:
            named = [*self.features.columns, *self.label.columns]
            named += [] if self.weight is None else [self.weight.column]
            named += self.checks
            named += self.features.counted_numbers
        else:
            named = [*self.explode.columns]
        if self.features.is_live:
            named += self._slate_columns
        if not isinstance(self.event_time, OffsetClock):
            named.append(self.event_time.column)
        return tuple(dict.fromkeys(named))

    @property
    def optional_columns(self) -> tuple[str, ...]:
        """The names of the raw columns that it reads if the source has them."""
        return (*self.features.logged, *self._slate_columns)

    @property
    def _slate_columns(self) -> list[str]:
        return [name for name in self.features.slate_columns if name != DRAWN_SLATE]

    def assemble(
        self,
        columns: pa.RecordBatch,
        event_ts_us: I64,
        spans: Spans = (),
        ingest_us: int | None = None,
    ) -> Assembled:
        """A training batch of the usable rows.

        columns: n rows. event_ts_us: int64[n]. spans: the parts of the stream that the batch covers,
        including records without an example. A row with an unusable value is a bad row. Raises
        FeatureError for a missing column or one of a wrong type.
        """
        columns, _ = self.features.with_computed(columns)
        rows = Rows(columns, event_ts_us, self.features.missing)
        labels = self.label.extract(rows)
        weights = None if self.weight is None else self.weight.extract(rows)
        for name, check in self.checks.items():
            check.apply(name, rows)
        statistics, numbers = self.features.statistics, None
        if statistics is not None and statistics.numbers:
            numbers = statistics.numbers_of(rows)
        extracted = self.features.extract(columns, event_ts_us)
        rejections = {**extracted.rejections, **rows.rejections}
        batch = Batch(
            size=extracted.size,
            columns=extracted.columns,
            dense=extracted.dense,
            event_ts_us=event_ts_us,
            labels=labels,
            spans=spans,
            ingest_us=ingest_us,
            weights=weights,
            exact=self.features.exact_numbers(rows),
        )
        if not rejections:
            return Assembled(batch, (), numbers)
        bad_rows = [
            BadRow(row, found.reason, shown(columns.column(found.column)[row]))
            for row, found in sorted(rejections.items())
        ]
        good = np.ones(batch.size, np.bool_)
        good[[bad.row for bad in bad_rows]] = False
        numbers = None if numbers is None else numbers[good]
        return Assembled(select(batch, np.flatnonzero(good)), bad_rows, numbers)


def select(batch: Batch, rows: I64) -> Batch:
    """The batch of some of its rows, int64[k], in the given order; spans and ingest_us stay."""
    labels: F32 | None = None if batch.labels is None else batch.labels[rows]
    return Batch(
        size=len(rows),
        columns={name: column.take(rows) for name, column in batch.columns.items()},
        dense=batch.dense[rows],
        event_ts_us=batch.event_ts_us[rows],
        labels=labels,
        spans=batch.spans,
        ingest_us=batch.ingest_us,
        weights=None if batch.weights is None else batch.weights[rows],
        sampling=batch.sampling,
        ranks=None if batch.ranks is None else batch.ranks[rows],
        exact=None if batch.exact is None else batch.exact[rows],
    )


def concatenated(batches: Sequence[Batch]) -> Batch:
    """The examples of one or more batches of the same features, one after another; all else is the first one's."""
    first = batches[0]
    labels = [batch.labels for batch in batches if batch.labels is not None]
    weights = [batch.weights for batch in batches if batch.weights is not None]
    exact = [batch.exact for batch in batches if batch.exact is not None]
    return replace(
        first,
        size=sum(batch.size for batch in batches),
        columns={
            name: FidColumn.concatenated([batch.columns[name] for batch in batches])
            for name in first.columns
        },
        dense=np.concatenate([batch.dense for batch in batches]),
        event_ts_us=np.concatenate([batch.event_ts_us for batch in batches]),
        labels=np.concatenate(labels) if labels else None,
        weights=np.concatenate(weights) if weights else None,
        exact=np.concatenate(exact) if len(exact) == len(batches) else None,
    )
