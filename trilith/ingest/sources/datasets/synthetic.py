"""Synthetic click logs with a known true click probability and random access by offset."""

from __future__ import annotations

from abc import abstractmethod
from dataclasses import astuple
from typing import TYPE_CHECKING, Annotated, Literal

import numpy as np
import pyarrow as pa

from trilith.base.section import Count, Duration, RatePerS, bounded, key, section, tag_key
from trilith.ingest.arrow import arrow_array, filter_rows, list_array
from trilith.ingest.errors import CutShortError, SourceError, SourceSpecError
from trilith.ingest.stream.events import DEFAULT_CHUNK_ROWS, EventChunk, RejectedRecord
from trilith.ingest.stream.source import Source
from trilith.ps.stream import Span

if TYPE_CHECKING:
    from collections.abc import Iterator, Sequence

    import numpy.typing as npt

    from trilith.base.arrays import F64, Bool
    from trilith.ingest.arrow import ArrowArray

# 2023-11-14T22:13:20Z, an arbitrary fixed instant.
_START_US = 1_700_000_000_000_000
# The rows of the array `integers` that make_clicks() fills, in order.
_INTEGER_COLUMNS = (
    "event_ts_us",
    "user_id",
    "item_id",
    "user_segment",
    "device",
    "item_category",
    "position",
)
# The size of an effect on the logit.
_Effect = Annotated[float, bounded(ge=0, le=100)]


@section
class ClickEffects:
    """The effects that add up to the logit of a synthetic click."""

    # make_clicks() receives these fields as an array, so their order must match the indices in kernels/clicks.py.
    schema_name = "SyntheticEffects"

    bias: float = key("A constant added to every logit.", -4.0, ge=-100, le=100, default=-2.3)
    user: _Effect = key("The standard deviation of the per-user effect.", 0.5, default=0.25)
    item: _Effect = key("The standard deviation of the per-item effect.", 1.0, default=0.6)
    drift: _Effect = key(
        "The amplitude of the slow oscillation of each item's effect.", 0.5, default=0.15
    )
    kind: _Effect = key(
        "The standard deviation of segment, device and category effects.", 0.2, default=0.35
    )
    tag: _Effect = key("The standard deviation of the effect of an item's tags.", 0.2, default=0.4)
    position: _Effect = key("The logit gain per position up the slate.", 0.1, default=0.25)
    hour: _Effect = key("The amplitude of the time-of-day effect.", 0.5, default=0.25)
    interaction: _Effect = key(
        "The standard deviation of the segment-by-category effect.", 0.3, default=0.08
    )
    number: _Effect = key("The slope of the logit in user age and log price.", 0.5, default=0.2)
    drift_period_s: Duration = key(
        "The period of `drift`, in event time.", "1d", name="drift_period", default=7_200.0
    )


@section
class _StreamSpec:
    records: Count | None = key(
        "The total number of records. null means endless.", 1_000_000, default=None
    )
    seed: int = key("The random seed.", 7, ge=0, lt=1 << 63, default=1)
    partitions: int = key("The number of partitions.", 4, ge=1, le=65_536, default=1)
    records_per_s: RatePerS = key("Records per second of event time.", 100, default=1_000.0)


@section
class ClickStreamSpec(_StreamSpec):
    """Synthetic clicks with known true probabilities, changing users and items, and drifting preferences."""

    schema_name = "SyntheticSource"

    format: Literal["synthetic"] = tag_key("synthetic")
    # Popularity follows a Zipf distribution over ranks. A user or item holds a rank for its lifetime. It then fades
    # out over a quarter of that time, while a new one fades in at the same rank.
    users: int = key("The number of active users.", 100_000, ge=1, lt=1 << 24, default=5_000)
    user_life_s: Duration = key(
        "How long a user stays active, in event time.", "7d", name="user_life", default=6_000.0
    )
    items: int = key("The number of active items.", 20_000, ge=1, lt=1 << 24, default=1_500)
    item_life_s: Duration = key(
        "How long an item stays active, in event time.", "1d", name="item_life", default=3_000.0
    )
    growth_per_million: float = key(
        "The fraction by which the numbers of users and items grow per million records.",
        0.1,
        ge=0,
        le=1_000,
        default=0.02,
    )
    noise_columns: int = key(
        "The number of columns that hold only noise.", 10, ge=0, le=10_000, default=0
    )
    malformed_share: float = key(
        "The fraction of records that are deliberately malformed.", 0.01, ge=0, lt=1, default=0.0
    )
    effects: ClickEffects = key(
        "The effects that make up the logit.", {"bias": -4, "item": 1}, default=ClickEffects()
    )
    start_us: int = _START_US
    user_exponent: float = 1.0
    item_exponent: float = 1.05
    segments: int = 8
    devices: int = 4
    categories: int = 20
    tags: int = 100

    def __post_init__(self) -> None:
        from trilith.ingest.kernels.clicks import ID_STRIDE

        counts = ("partitions", "users", "items", "segments", "devices", "categories", "tags")
        for name in counts:
            if not 1 <= getattr(self, name) < ID_STRIDE:
                raise SourceSpecError(f"{name} must be from 1 to {ID_STRIDE - 1}")
        for name in ("records_per_s", "user_life_s", "item_life_s"):
            if not getattr(self, name) > 0:
                raise SourceSpecError(f"{name} must be above 0")
        _check_stream_settings(self.records, self.malformed_share)


@section
class WideStreamSpec(_StreamSpec):
    """Synthetic clicks with many columns, for throughput tests: IDs C1, C2, … and numbers I1, I2, …."""

    schema_name = "SyntheticWideSource"

    format: Literal["synthetic-wide"] = tag_key("synthetic-wide")
    # Frequencies are Zipf-like, and cardinalities grow geometrically.
    n_categorical: int = key("The number of ID columns.", 100, ge=0, le=10_000, default=26)
    n_numeric: int = key("The number of numeric columns.", 0, ge=0, le=10_000, default=13)
    max_cardinality: int = key(
        "The number of distinct IDs in the last ID column. The first has 10.",
        10_000,
        ge=10,
        le=1 << 40,
        default=1_000_000,
    )
    start_us: int = _START_US
    exponent: float = 1.05
    bias: float = -2.3
    # Standard deviation of the true logit.
    logit_deviation: float = 1.2
    malformed_share: float = 0.0

    def __post_init__(self) -> None:
        if self.partitions < 1 or self.n_categorical < 0 or self.n_numeric < 0:
            raise SourceSpecError("partitions must be at least 1, and column counts at least 0")
        if self.n_categorical + self.n_numeric == 0:
            raise SourceSpecError("n_categorical or n_numeric must be at least 1")
        if self.max_cardinality < 10:
            raise SourceSpecError("max_cardinality must be 10 or more")
        _check_stream_settings(self.records, self.malformed_share)


class SyntheticSource[SpecT: (ClickStreamSpec, WideStreamSpec)](Source):
    """The base class of synthetic sources, whose partitions are named synthetic-0, synthetic-1 and so on.

    Record k of partition p is record k * partitions + p of the whole stream. Its values depend only on the
    seed and that number.
    """

    def __init__(self, spec: SpecT, chunk_rows: int) -> None:
        self.spec: SpecT = spec
        self._chunk_rows = chunk_rows

    def partitions(self) -> Sequence[str]:
        return [f"synthetic-{i}" for i in range(self.spec.partitions)]

    def read(self, partition: str, begin: int) -> Iterator[EventChunk]:
        names = self.partitions()
        if partition not in names:
            raise SourceError(
                partition,
                0,
                f"there is no such partition; the synthetic source has {len(names)}, ending with "
                f"{names[-1]}",
            )

        number = names.index(partition)
        total = self._partition_length(number)
        if total is not None and begin > total:
            raise CutShortError(partition, begin, "the stream", total)

        offset = begin
        while total is None or offset < total:
            end = offset + self._chunk_rows
            if total is not None:
                end = min(end, total)
            yield self._generate_chunk(partition, number, offset, end)
            offset = end

    def _partition_length(self, number: int) -> int | None:
        if self.spec.records is None:
            return None
        return len(range(number, self.spec.records, self.spec.partitions))

    @abstractmethod
    def _generate_chunk(self, partition: str, number: int, begin: int, end: int) -> EventChunk:
        """Return the records [begin, end) of a partition, given its name and its number."""


class SyntheticClicks(SyntheticSource[ClickStreamSpec]):
    """A source of synthetic clicks, configured by a ClickStreamSpec.

    Columns: event_ts_us, user_id, item_id, user_segment, device, item_category, position (int64); item_tags,
        user_interests (lists of one to three int64); user_age, item_price (float32); noise_0.. (int64); click
        (int8); and true_probability (float64), which must not be used as a feature.
    """

    def __init__(
        self, spec: ClickStreamSpec | None = None, *, chunk_rows: int = DEFAULT_CHUNK_ROWS
    ) -> None:
        super().__init__(spec or ClickStreamSpec(), chunk_rows)

    def _generate_chunk(self, partition: str, number: int, begin: int, end: int) -> EventChunk:
        from trilith.ingest.kernels.clicks import MAX_LISTED, make_clicks

        spec = self.spec
        n = end - begin
        integers = np.empty((len(_INTEGER_COLUMNS), n), np.int64)
        reals = np.empty((2, n), np.float32)
        tags, interests = np.empty((2, MAX_LISTED * n), np.int64)
        tag_offsets, interest_offsets = np.empty((2, n + 1), np.int32)
        noise = np.empty((spec.noise_columns, n), np.int64)
        clicks = np.empty(n, np.int8)
        true_probabilities = np.empty(n, np.float64)
        malformed = np.empty(n, np.bool_)

        users = (spec.users, spec.user_exponent, spec.user_life_s)
        items = (spec.items, spec.item_exponent, spec.item_life_s)
        population = np.array([*users, *items, spec.growth_per_million * 1e-6], np.float64)
        first_index = begin * spec.partitions + number
        us_per_record = 1e6 / spec.records_per_s
        make_clicks(
            np.uint64(spec.seed),
            first_index,
            spec.partitions,
            spec.start_us,
            us_per_record,
            population,
            np.array(astuple(spec.effects), np.float64),
            np.array([spec.segments, spec.devices, spec.categories, spec.tags]),
            spec.malformed_share,
            integers,
            reals,
            tags,
            tag_offsets,
            interests,
            interest_offsets,
            noise,
            clicks,
            true_probabilities,
            malformed,
        )

        columns: dict[str, ArrowArray] = {
            name: arrow_array(values)
            for name, values in zip(_INTEGER_COLUMNS, integers, strict=True)
        }
        columns["item_tags"] = list_array(tag_offsets, tags[: tag_offsets[-1]])
        columns["user_interests"] = list_array(interest_offsets, interests[: interest_offsets[-1]])
        columns["user_age"] = arrow_array(reals[0])
        columns["item_price"] = arrow_array(reals[1])
        columns |= {f"noise_{k}": arrow_array(values) for k, values in enumerate(noise)}
        return _event_chunk(partition, begin, columns, clicks, true_probabilities, malformed)


class WideSyntheticClicks(SyntheticSource[WideStreamSpec]):
    """A source of synthetic clicks with many columns, configured by a WideStreamSpec.

    Columns: event_ts_us (int64), C1.. (int64), I1.. (float32), click (int8), and true_probability (float64),
        which must not be used as a feature.
    """

    def __init__(
        self, spec: WideStreamSpec | None = None, *, chunk_rows: int = DEFAULT_CHUNK_ROWS
    ) -> None:
        super().__init__(spec or WideStreamSpec(), chunk_rows)

    def _generate_chunk(self, partition: str, number: int, begin: int, end: int) -> EventChunk:
        from trilith.ingest.kernels.clicks import make_wide_clicks

        spec = self.spec
        n = end - begin
        indices = np.arange(begin, end) * spec.partitions + number
        categories = np.empty((spec.n_categorical, n), np.int64)
        numbers = np.empty((spec.n_numeric, n), np.float32)
        clicks = np.empty(n, np.int8)
        true_probabilities = np.empty(n, np.float64)
        malformed = np.empty(n, np.bool_)

        make_wide_clicks(
            np.uint64(spec.seed),
            begin * spec.partitions + number,
            spec.partitions,
            np.floor(np.geomspace(10, spec.max_cardinality, spec.n_categorical)),
            spec.exponent,
            spec.bias,
            spec.logit_deviation,
            spec.malformed_share,
            categories,
            numbers,
            clicks,
            true_probabilities,
            malformed,
        )

        times = spec.start_us + (indices * (1e6 / spec.records_per_s)).astype(np.int64)
        columns: dict[str, ArrowArray] = {"event_ts_us": arrow_array(times)}
        columns |= {f"C{k + 1}": arrow_array(values) for k, values in enumerate(categories)}
        columns |= {f"I{k + 1}": arrow_array(values) for k, values in enumerate(numbers)}
        return _event_chunk(partition, begin, columns, clicks, true_probabilities, malformed)


def _check_stream_settings(records: int | None, malformed_share: float) -> None:
    if records is not None and records < 1:
        raise SourceSpecError("records must be 1 or more, or null for an endless stream")
    if not 0.0 <= malformed_share < 1.0:
        raise SourceSpecError("malformed_share must be at least 0 and below 1")


def _event_chunk(
    partition: str,
    begin: int,
    columns: dict[str, ArrowArray],
    clicks: npt.NDArray[np.int8],
    true_probabilities: F64,
    malformed: Bool,
) -> EventChunk:
    columns["click"] = arrow_array(clicks)
    columns["true_probability"] = arrow_array(true_probabilities)
    batch = pa.RecordBatch.from_pydict(columns)
    offsets = np.arange(begin, begin + len(clicks))

    rejected: list[RejectedRecord] = []
    if malformed.any():
        rejected = [
            RejectedRecord(partition, int(offset), "malformed on purpose", "")
            for offset in offsets[malformed]
        ]
        batch = filter_rows(batch, ~malformed)
        offsets = offsets[~malformed]
    return EventChunk(Span(partition, begin, begin + len(clicks)), offsets, batch, rejected)
