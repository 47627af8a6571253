"""Turn the records of a file into features for scoring, in the same way as in training."""

from __future__ import annotations

from dataclasses import dataclass, replace
from typing import TYPE_CHECKING

import numpy as np

from trilith.model.assembly.assemble import select_rows
from trilith.model.assembly.event_time import EventTimeSpec
from trilith.model.assembly.explode import LABEL
from trilith.model.batch import Batch
from trilith.model.columns.arrow import null_mask
from trilith.model.features.rows import InputRows
from trilith.model.features.slates import equal_run_bounds

if TYPE_CHECKING:
    from collections.abc import Callable, Sequence

    import pyarrow as pa

    from trilith.base.arrays import I64, U64
    from trilith.ingest.stream.events import EventChunk
    from trilith.model.assembly.assemble import ExampleSpec
    from trilith.model.assembly.explode import ExplodeSpec

# A date in too large a unit, such as a spreadsheet's day number, falls in 1970, and is rejected. Streams that count
# from 0 fall there too, so this applies only if the model's own events are from 1990 or later.
_YEAR_1971_US = 31_536_000_000_000
_YEAR_1990_US = 631_152_000_000_000


@dataclass(frozen=True, slots=True)
class ScoringExamples:
    """The n examples of a chunk of records, in file order, of which m can be scored.

    columns, event_ts_us: The input values and the time of each of the n examples.
    rows: Each example's row in the chunk, int64[n], ascending.
    items: Each example's 0-based index in that row's lists.
    batch: The features of the m examples that can be scored.
    usable: Their indices among the n examples, int64[m]. They are grouped by slate if `slates` is set.
    unusable: Why examples were rejected, by index.
    without: Why rows yielded no example, by row.
    slates: The slate boundaries in `batch`, or None if predictions do not depend on slates.
    """

    columns: pa.RecordBatch
    rows: I64
    items: I64
    event_ts_us: I64
    batch: Batch
    usable: I64
    unusable: dict[int, str]
    without: dict[int, str]
    slates: I64 | None


class ExampleReader:
    """A builder of examples from unlabeled records, which need a timestamp only if a feature uses it.

    answers: The names of the model's outputs. slate_columns: The columns that group records into slates.
    lacks_slates: True if predictions depend on slates, but the file has no slate column and no item lists.
    lacks_time: True if a feature reads the time, but the file has no time column.
    value: The job's rule for an expected value of the outputs, or None.
    """

    def __init__(
        self,
        examples: ExampleSpec,
        available: Sequence[str],
        now_us: int,
        trained_until_us: int,
        *,
        has: Callable[[str], bool],
    ) -> None:
        """`now_us` is used if the records have no times. `trained_until_us` is the model's newest event time.

        available: The columns of the first records. has: Returns whether any record has a column.
        """
        self._features = examples.features
        self.answers = examples.output_names
        self.value = examples.features.value
        self._now_us = now_us
        self._has_real_dates = trained_until_us >= _YEAR_1990_US
        self._explode = _unlabeled_explode_spec(examples, available)

        statistics = self._features.statistics
        self._needs_slates = statistics is not None and statistics.has_slate_statistics
        wanted = self._features.slate_columns if self._needs_slates else ()
        self.slate_columns = tuple(filter(has, wanted))
        self.lacks_slates = self._needs_slates and not (self.slate_columns or self.has_items)

        self._event_time = None
        self.lacks_time = False
        reads_clock = any(feature.reads == "time" for feature in self._features.features)
        if reads_clock and isinstance(examples.event_time, EventTimeSpec):
            if examples.event_time.column in available:
                self._event_time = examples.event_time
            else:
                self.lacks_time = True

    @property
    def columns(self) -> tuple[str, ...]:
        named = self._features.request_columns if self._explode is None else self._explode.columns
        time = () if self._event_time is None else (self._event_time.column,)
        return tuple(dict.fromkeys([*named, *time, *self.slate_columns]))

    @property
    def has_items(self) -> bool:
        return self._explode is not None

    def slate_keys(self, columns: pa.RecordBatch) -> U64:
        """Return a uint64 key for each record. Records of the same slate have the same key."""
        return self._features.slate_keys(columns)

    def build_examples(self, chunk: EventChunk) -> ScoringExamples:
        """Build scoring examples from records that form complete slates. Raises FeatureError."""
        times, time_rejections = self._read_times(chunk.columns)
        columns = chunk.columns
        rows = np.arange(chunk.columns.num_rows)
        rows_without_examples: dict[int, str] = {}
        unusable: dict[int, str] = {}

        if self._explode is not None:
            exploded = self._explode.explode(columns)
            columns = exploded.columns
            rows = exploded.records
            rows_without_examples = {
                row: rejection.reason for row, rejection in exploded.rejections.items()
            }
            if (
                self._explode.label_after is not None
            ):  # each item must end with a label, as in N12-0
                mark = self._explode.label_after
                unmarked = np.flatnonzero(null_mask(columns.column(LABEL))).tolist()
                unusable = dict.fromkeys(unmarked, f"explode: an item has no {mark!r}")

        times = times[rows]
        if time_rejections:
            for example, row in enumerate(rows.tolist()):
                if row in time_rejections:
                    unusable[example] = time_rejections[row]

        columns, _ = self._features.with_computed_columns(columns)
        extracted = self._features.extract(columns, times, requested=True)
        for example, rejection in extracted.rejections.items():
            unusable.setdefault(example, rejection.reason)
        usable = np.delete(np.arange(extracted.size), list(unusable))

        slates = None
        if self._needs_slates and len(usable):
            keys = self.slate_keys(chunk.columns)[rows]
            usable = usable[np.argsort(keys[usable], kind="stable")]
            slates = equal_run_bounds(keys[usable])
            # A request has one time, so a slate is predicted at the time of its earliest record.
            earliest = np.repeat(np.minimum.reduceat(times[usable], slates[:-1]), np.diff(slates))
            if (earliest != times[usable]).any():
                times[usable] = earliest
                extracted = self._features.extract(columns, times, requested=True)

        # `rows` ascends, so the search finds the first example of each example's row.
        items = np.arange(len(rows)) - np.searchsorted(rows, rows)
        batch = Batch(extracted.size, extracted.columns, extracted.dense, times)
        return ScoringExamples(
            columns=columns,
            rows=rows,
            items=items,
            event_ts_us=times,
            batch=select_rows(batch, usable) if unusable or slates is not None else batch,
            usable=usable,
            unusable=unusable,
            without=rows_without_examples,
            slates=slates,
        )

    def _read_times(self, columns: pa.RecordBatch) -> tuple[I64, dict[int, str]]:
        """Return each row's time as int64[n], and the rejection reasons of rows with invalid times."""
        now = np.full(columns.num_rows, self._now_us, dtype=np.int64)
        if self._event_time is None:
            return now, {}
        rows = InputRows(columns, now, self._features.missing)
        times = self._event_time.extract(rows)
        if self._has_real_dates:
            problem = "falls in 1970, long before the model's events; write it in the unit or format of the job's event_time"
            rows.reject(times < _YEAR_1971_US, "event_time", self._event_time.column, problem)
        return times, {row: rejection.reason for row, rejection in rows.rejections.items()}


def _unlabeled_explode_spec(examples: ExampleSpec, available: Sequence[str]) -> ExplodeSpec | None:
    """Return the rule that expands list columns into one unlabeled example per item, or None if unneeded."""
    spec = examples.explode
    if spec is None:
        return None
    items_column = next(iter(spec.lists.values()))  # the first list has the shown items
    if items_column not in available:
        return None  # the file has one row for each item already
    repeated = tuple(name for name in spec.repeated if name in examples.features.request_columns)
    return replace(spec, positive_in=None, positive_at=None, repeated=repeated)
