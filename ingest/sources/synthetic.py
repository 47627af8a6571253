"""Synthetic click logs: the true click probability is known, any offset can be generated first."""

from __future__ import annotations

from abc import ABC, abstractmethod
from dataclasses import astuple
from typing import TYPE_CHECKING, Annotated, Generic, Literal, TypeVar

import numpy as np
import pyarrow as pa

from trilith.base.section import Count, Duration, RatePerS, bounded, key, section, tag_key
from trilith.ingest.arrow import arrow_array, list_array, where
from trilith.ingest.errors import CutShortError, SourceError, SourceSpecError
from trilith.ingest.kernels.clicks import ID_STRIDE, MAX_LISTED, make_clicks, make_wide_clicks
from trilith.ingest.stream.events import DEFAULT_CHUNK_ROWS, EventChunk, Rejected
from trilith.ps.stream import Span

if TYPE_CHECKING:
    from collections.abc import Iterator, Sequence

    import numpy.typing as npt

    from trilith.base.arrays import F64, Bool
    from trilith.ingest.arrow import ArrowArray

# 2023-11-14T22:13:20Z, an arbitrary fixed instant.
_START_US = 1_700_000_000_000_000
_INTEGER_COLUMNS = (
    "event_ts_us",
    "user_id",
    "item_id",
    "user_segment",
    "device",
    "item_category",
    "position",
)
# Of an effect on the logit.
_Effect = Annotated[float, bounded(ge=0, le=100)]


@section
class ClickEffects:
    """What the logit of a synthetic click is made of."""

    schema_name = "SyntheticEffects"

    bias: float = key("Added to every logit.", -4.0, ge=-100, le=100, default=-2.3)
    user: _Effect = key("Standard deviation over users.", 0.5, default=0.25)
    item: _Effect = key("Standard deviation over items.", 1.0, default=0.6)
    drift: _Effect = key(
        "Amplitude of the slow wave on which each item's effect rises and falls.", 0.5, default=0.15
    )
    kind: _Effect = key(
        "Standard deviation over user segments, devices and item categories.", 0.2, default=0.35
    )
    tag: _Effect = key("Standard deviation over an item's tags.", 0.2, default=0.4)
    position: _Effect = key("Gained with each step up the page.", 0.1, default=0.25)
    hour: _Effect = key("Amplitude over the day.", 0.5, default=0.25)
    interaction: _Effect = key(
        "Standard deviation over pairs of user segment and item category.", 0.3, default=0.08
    )
    number: _Effect = key("Slope over age and log price.", 0.5, default=0.2)
    drift_period_s: Duration = key(
        "Event time from crest to crest of `drift`.", "1d", name="drift_period", default=7_200.0
    )


@section
class _StreamSpec:
    """What all synthetic click logs have."""

    records: Count | None = key(
        "Records in all partitions. null: without end.", 1_000_000, default=None
    )
    seed: int = key("Where records are drawn from.", 7, ge=0, lt=1 << 63, default=1)
    partitions: int = key("Partitions of the stream.", 4, ge=1, le=65_536, default=1)
    records_per_s: RatePerS = key("Records in a second of event time.", 100, default=1_000.0)


@section
class ClickStreamSpec(_StreamSpec):
    """Synthetic clicks whose true probability is known: ids come and go, preferences drift."""

    schema_name = "SyntheticSource"

    format: Literal["synthetic"] = tag_key("synthetic")
    # Popularity is Zipf over slots. An id occupies a slot for its life, then fades out over a quarter of it while its
    # successor fades in.
    users: int = key("Users who are about at once.", 100_000, ge=1, lt=1 << 24, default=5_000)
    user_life_s: Duration = key(
        "Event time that a user stays.", "7d", name="user_life", default=6_000.0
    )
    items: int = key("Items that are about at once.", 20_000, ge=1, lt=1 << 24, default=1_500)
    item_life_s: Duration = key(
        "Event time that an item stays.", "1d", name="item_life", default=3_000.0
    )
    growth_per_million: float = key(
        "Growth of the numbers of users and items over a million records, as a share.",
        0.1,
        ge=0,
        le=1_000,
        default=0.02,
    )
    noise_columns: int = key(
        "Columns of numbers that mean nothing.", 10, ge=0, le=10_000, default=0
    )
    malformed_share: float = key(
        "Share of records that cannot be read.", 0.01, ge=0, lt=1, default=0.0
    )
    effects: ClickEffects = key(
        "What the logit is made of.", {"bias": -4, "item": 1}, default=ClickEffects()
    )
    start_us: int = _START_US
    user_exponent: float = 1.0
    item_exponent: float = 1.05
    segments: int = 8
    devices: int = 4
    categories: int = 20
    tags: int = 100

    def __post_init__(self) -> None:
        counts = ("partitions", "users", "items", "segments", "devices", "categories", "tags")
        for name in counts:
            if not 1 <= getattr(self, name) < ID_STRIDE:
                raise SourceSpecError(f"{name} must be from 1 to {ID_STRIDE - 1}")
        for name in ("records_per_s", "user_life_s", "item_life_s"):
            if not getattr(self, name) > 0:
                raise SourceSpecError(f"{name} must be above 0")
        _check_stream(self.records, self.malformed_share)


@section
class WideStreamSpec(_StreamSpec):
    """Synthetic clicks with many fields, for throughput: C1.. ids and I1.. numbers."""

    schema_name = "SyntheticWideSource"

    format: Literal["synthetic-wide"] = tag_key("synthetic-wide")
    # Of Zipf-like frequencies, and cardinalities that grow geometrically.
    n_categorical: int = key("Columns of ids, C1 and on.", 100, ge=0, le=10_000, default=26)
    n_numeric: int = key("Columns of numbers, I1 and on.", 0, ge=0, le=10_000, default=13)
    max_cardinality: int = key(
        "Different ids of the last column; the first has 10.",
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
            raise SourceSpecError("partitions must be 1 or more, field counts 0 or more")
        if self.n_categorical + self.n_numeric == 0:
            raise SourceSpecError("give at least one field: n_categorical or n_numeric")
        if self.max_cardinality < 10:
            raise SourceSpecError("max_cardinality must be 10 or more")
        _check_stream(self.records, self.malformed_share)


SpecT = TypeVar("SpecT", ClickStreamSpec, WideStreamSpec)


class _SyntheticSource(ABC, Generic[SpecT]):
    """The partitions synthetic-0, synthetic-1, ... of a stream.

    Record k of partition p is record k * partitions + p of the whole stream. Its values depend on
    the seed and on that number only, not on what was read before.
    """

    def __init__(self, spec: SpecT, chunk_rows: int) -> None:
        self.spec: SpecT = spec
        self._chunk_rows = chunk_rows

    def partitions(self) -> Sequence[str]:
        """synthetic-0, synthetic-1, ..."""
        return [f"synthetic-{i}" for i in range(self.spec.partitions)]

    def read(self, partition: str, begin: int) -> Iterator[EventChunk]:
        """Chunks from offset begin on; see ingest.stream.events.Source."""
        names = self.partitions()
        if partition not in names:
            raise SourceError(
                partition,
                0,
                f"there is no such partition; there are {len(names)}, the last is {names[-1]}",
            )
        number = names.index(partition)
        total = self._records_of(number)
        if total is not None and begin > total:
            raise CutShortError(partition, begin, "the stream", total)
        at = begin
        while total is None or at < total:
            end = at + self._chunk_rows if total is None else min(at + self._chunk_rows, total)
            yield self._chunk(partition, number, at, end)
            at = end

    def _records_of(self, number: int) -> int | None:
        """How many records partition number has; None: it is endless."""
        if self.spec.records is None:
            return None
        return len(range(number, self.spec.records, self.spec.partitions))

    @abstractmethod
    def _chunk(self, partition: str, number: int, begin: int, end: int) -> EventChunk: ...


class SyntheticClicks(_SyntheticSource[ClickStreamSpec]):
    """A Source of clicks as ClickStreamSpec describes them.

    Columns: event_ts_us, user_id, item_id, user_segment, device, item_category, position (int64);
    item_tags, user_interests (list of int64, one to three each); user_age, item_price (float32);
    noise_0.. (int64); click (int8); true_probability (float64), which no model may see.
    """

    def __init__(
        self, spec: ClickStreamSpec | None = None, *, chunk_rows: int = DEFAULT_CHUNK_ROWS
    ) -> None:
        super().__init__(spec or ClickStreamSpec(), chunk_rows)

    def _chunk(self, partition: str, number: int, begin: int, end: int) -> EventChunk:
        spec = self.spec
        n = end - begin
        integers = np.empty((len(_INTEGER_COLUMNS), n), np.int64)
        reals = np.empty((2, n), np.float32)
        tags, interests = np.empty((2, MAX_LISTED * n), np.int64)
        tag_offsets, interest_offsets = np.empty((2, n + 1), np.int32)
        noise = np.empty((spec.noise_columns, n), np.int64)
        clicks = np.empty(n, np.int8)
        truth = np.empty(n, np.float64)
        malformed = np.empty(n, np.bool_)
        users = (spec.users, spec.user_exponent, spec.user_life_s)
        items = (spec.items, spec.item_exponent, spec.item_life_s)
        make_clicks(
            np.uint64(spec.seed),
            begin * spec.partitions + number,
            spec.partitions,
            spec.start_us,
            1e6 / spec.records_per_s,
            np.array([*users, *items, spec.growth_per_million * 1e-6], np.float64),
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
            truth,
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
        return _event_chunk(partition, begin, columns, clicks, truth, malformed)


class WideSyntheticClicks(_SyntheticSource[WideStreamSpec]):
    """A Source of clicks as WideStreamSpec describes them.

    Columns: event_ts_us (int64), C1.. (int64), I1.. (float32), click (int8), true_probability
    (float64), which no model may see.
    """

    def __init__(
        self, spec: WideStreamSpec | None = None, *, chunk_rows: int = DEFAULT_CHUNK_ROWS
    ) -> None:
        super().__init__(spec or WideStreamSpec(), chunk_rows)

    def _chunk(self, partition: str, number: int, begin: int, end: int) -> EventChunk:
        spec = self.spec
        n = end - begin
        indices = np.arange(begin, end) * spec.partitions + number
        categories = np.empty((spec.n_categorical, n), np.int64)
        numbers = np.empty((spec.n_numeric, n), np.float32)
        clicks = np.empty(n, np.int8)
        truth = np.empty(n, np.float64)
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
            truth,
            malformed,
        )
        times = spec.start_us + (indices * (1e6 / spec.records_per_s)).astype(np.int64)
        columns: dict[str, ArrowArray] = {"event_ts_us": arrow_array(times)}
        columns |= {f"C{k + 1}": arrow_array(values) for k, values in enumerate(categories)}
        columns |= {f"I{k + 1}": arrow_array(values) for k, values in enumerate(numbers)}
        return _event_chunk(partition, begin, columns, clicks, truth, malformed)


def _check_stream(records: int | None, malformed_share: float) -> None:
    if records is not None and records < 1:
        raise SourceSpecError("records must be 1 or more, or null for an endless stream")
    if not 0.0 <= malformed_share < 1.0:
        raise SourceSpecError("malformed_share must be at least 0 and below 1")


def _event_chunk(
    partition: str,
    begin: int,
    columns: dict[str, ArrowArray],
    clicks: npt.NDArray[np.int8],
    truth: F64,
    malformed: Bool,
) -> EventChunk:
    columns["click"] = arrow_array(clicks)
    columns["true_probability"] = arrow_array(truth)
    batch = pa.RecordBatch.from_pydict(columns)
    offsets = np.arange(begin, begin + len(clicks))
    rejected: list[Rejected] = []
    if malformed.any():
        rejected = [
            Rejected(partition, int(offset), "malformed on purpose", "")
            for offset in offsets[malformed]
        ]
        batch = where(batch, ~malformed)
        offsets = offsets[~malformed]
    return EventChunk(Span(partition, begin, begin + len(clicks)), offsets, batch, rejected)
