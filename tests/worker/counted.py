"""Pages that people were shown, as a stream that a job counts: what its examples saw, and what shards know in the end."""

from __future__ import annotations

from contextlib import suppress
from dataclasses import dataclass, field, fields, replace
from functools import cached_property
from typing import TYPE_CHECKING, Any, Literal

import numpy as np
import pyarrow as pa

from tests.e2e.jobs import job_text
from tests.worker.learning import LonelyWorker
from tests.worker.replay import Example, Replay
from tests.worker.streams import ListSource, order_of
from trilith.base.errors import ShardUnavailableError
from trilith.ingest.stream.events import EventChunk
from trilith.job import parse_job
from trilith.job.opening.stream import open_stream
from trilith.job.planner import resolve_plan
from trilith.model.features.statistics import Statistics
from trilith.ps.shard.shard import Shard
from trilith.worker.metrics.progressive import MetricsSpec
from trilith.worker.stream.reader import StreamReader

if TYPE_CHECKING:
    from collections.abc import Callable, Mapping, Sequence

    from trilith.base.arrays import F32, U32
    from trilith.job.plan import Plan
    from trilith.ps.shard.handle import ShardHandle
    from trilith.worker.batch_loop import Passes
    from trilith.worker.stream.preparation import PreparedBatch

    # How a stream says what was shown at once: by a list in a record, by a column, or not at all.
    Paging = Literal["explode", "impression", "none"]

FIRST_S = 1_700_000_000
LABELS = ("click", "buy")
RATING = "rating"


@dataclass(frozen=True, slots=True)
class Page:
    """What somebody was shown at once, and what came of each item. seconds: since the first page. ratings: of each; (): none has one.
    more: columns of its records.
    """

    seconds: int
    user: int
    items: tuple[int, ...]
    labels: tuple[tuple[int | None, ...], ...]
    ratings: tuple[float | None, ...] = ()
    more: Mapping[str, int] = field(default_factory=dict)


@dataclass
class PagedSource(ListSource):
    """Records by partition, as columns have them."""

    records: Mapping[str, Sequence[dict[str, Any]]] = field(default_factory=dict)

    def chunk(self, partition: str, begin: int, end: int) -> EventChunk:
        found = super().chunk(partition, begin, end)
        own = [self.records[partition][offset] for offset in found.offsets.tolist()]
        columns = {
            name: pa.array([record[name] for record in own], kind)
            for name, kind in self.kinds.items()
        }
        return EventChunk(
            found.span, found.offsets, pa.RecordBatch.from_pydict(columns), found.rejected
        )

    @cached_property
    def kinds(self) -> dict[str, pa.DataType]:
        names = dict.fromkeys(
            name for records in self.records.values() for record in records for name in record
        )
        is_list = any(
            isinstance(record["item"], list)
            for records in self.records.values()
            for record in records
        )
        return {
            name: pa.list_(kind) if is_list and name in ("item", RATING, *LABELS) else kind
            for name in names
            for kind in (pa.float64() if name == RATING else pa.int64(),)
        }


@dataclass
class Stream:
    """A job and its stream. pages: by partition. labels: how many each example has. statistics, changes: of the
    job.
    """

    pages: Mapping[str, Sequence[Page]]
    paging: Paging = "explode"
    labels: int = 1
    chunk_sizes: tuple[int, ...] = (3,)
    statistics: Mapping[str, Any] = field(default_factory=dict)
    changes: Mapping[str, Any] = field(default_factory=dict)

    @cached_property
    def source(self) -> PagedSource:
        records = {
            name: [
                record
                for number, page in enumerate(own, start=1_000_000 * partition)
                for record in self._records(number, page)
            ]
            for partition, (name, own) in enumerate(self.pages.items())
        }
        sizes = {name: len(own) for name, own in records.items()}
        return PagedSource(sizes, list(self.chunk_sizes), records=records)

    def _records(self, number: int, page: Page) -> list[dict[str, Any]]:
        shared = {"user": page.user, "ts": FIRST_S + page.seconds, **page.more}
        names = LABELS[: self.labels]
        ratings = page.ratings or (None,) * len(page.items)
        if self.paging == "explode":
            labels = {name: [own[at] for own in page.labels] for at, name in enumerate(names)}
            return [{**shared, "item": list(page.items), RATING: list(ratings), **labels}]
        if self.paging == "impression":
            shared["page"] = number
        return [
            {**shared, "item": item, RATING: rating, **dict(zip(names, own, strict=False))}
            for item, own, rating in zip(page.items, page.labels, ratings, strict=True)
        ]

    def plan(self, batch_size: int, **train: Any) -> Plan:
        names = LABELS[: self.labels]
        job: dict[str, Any] = {
            "event_time": {"column": "ts", "unit": "s"},
            "features": [
                {"name": "user", "kind": "categorical", "slot": 1},
                {"name": "item", "kind": "categorical", "slot": 2},
            ],
            "statistics": {"windows": ["10s", "1m"], **self.statistics},
            "label": {"column": "click"},
            "train": {"batch_size": batch_size, "max_jump": None, **train},
        }
        if self.labels > 1:
            job["labels"] = [{"column": name} for name in names]
            job["label"] = None
            job["model"] = {"kind": "deepfm", "dim": 2, "hidden": [2]}
        if self.paging == "explode":
            job["explode"] = {"columns": {name: name for name in ("item", RATING, *names)}}
        if self.paging == "impression":
            job["train"]["metrics"] = {"impression": "page"}
        return resolve_plan(parse_job(job_text(**{**job, **self.changes})), source=self.source)

    def examples(self, plan: Plan) -> list[Example]:
        """In the order of the stream."""
        spec = plan.examples
        reader = StreamReader(self.source, spec.event_time, columns=spec.columns, batch_size=10_000)
        found = []
        order = order_of(reader.read(self.source.partitions(), ()))
        for place, (partition, offset) in enumerate(order):
            record = self.source.records[partition][offset]
            exploded = record if self.paging == "explode" else {k: [v] for k, v in record.items()}
            names = [name for name in LABELS if name in record]
            for at, item in enumerate(exploded["item"]):
                found.append(
                    Example(
                        record["ts"],
                        record.get("page", place) if "page" in record else place,
                        {"user": record["user"], "item": item},
                        tuple(exploded[name][at] for name in names),
                        (exploded[RATING][at],) if spec.features.averaged_columns else (),
                    )
                )
        return found


class Watched(Statistics):
    """Remembers what all examples saw, also those that nothing is learned from."""

    def fill(self, examples: Any, *args: Any) -> Any:
        found = super().fill(examples, *args)
        # They stay NaN if nothing is learned from this batch.
        inputs = self.dense_input_slice(examples.dense).copy()
        self.__dict__.setdefault("seen", []).append(inputs)
        return found


def watched(statistics: Statistics) -> Watched:
    return Watched(*(getattr(statistics, member.name) for member in fields(statistics)))


def new_shards(plan: Plan, shards: int) -> list[Shard]:
    return [Shard(replace(spec, shard=n)) for n, spec in enumerate(plan.shard_specs(shards))]


def learn(
    plan: Plan,
    shards: Sequence[ShardHandle],
    *,
    generation: int = 1,
    partitions: Sequence[str] | None = None,
    change: Callable[[PreparedBatch], PreparedBatch] = lambda prepared: prepared,
    **options: Any,
) -> F32:
    """Have a worker learn from where the shards stand; what examples saw, float32[n, inputs]. It ends where a
    shard is cut off. change: of each batch before it is learned.
    """
    statistics = plan.examples.features.statistics
    assert statistics is not None
    watch = watched(statistics)

    def open_changed(*args: Any) -> Passes:
        for number, batches in open_stream(plan, *args):
            yield number, map(change, batches)

    worker = LonelyWorker(
        shards,
        model=plan.make_model(),
        layout=plan.examples.features.layout,
        metrics=MetricsSpec(window_s=None, frozen_s=None),
        generation=generation,
        partitions=partitions or plan.source.partitions(),
        statistics=watch,
        learns_once=plan.train.unique is not None,
        **options,
    )
    with suppress(ShardUnavailableError):
        worker.read(open_changed)
    nothing = np.empty((0, len(statistics.inputs)), np.float32)
    return np.concatenate([nothing, *watch.__dict__.get("seen", [])])


def replay_of(plan: Plan) -> Replay:
    features = plan.examples.features
    assert features.statistics is not None
    return Replay(
        features.statistics, {feature.name: feature.slot for feature in features.fid_features}
    )


def counter_rows(shards: Sequence[Shard]) -> dict[int, U32]:
    """The rows that shards have, by fid."""
    rows = [shard.table(Statistics.table).export() for shard in shards]
    return {
        fid: words
        for delta in rows
        for fid, words in zip(delta.fids.tolist(), delta.weights.view(np.uint32), strict=True)
    }


def assert_same_inputs(seen: F32, expected: F32) -> None:
    """Both float32[n, inputs]; logarithms are around 127. Examples of batches from which nothing is learned have none."""
    measured = ~np.isnan(seen).all(axis=1)
    assert len(seen) == len(expected)
    seen, expected = seen[measured], expected[measured]
    np.testing.assert_allclose(seen, expected, rtol=0, atol=5e-5)


def assert_same_rows(shards: Sequence[Shard], expected: Mapping[int, U32]) -> None:
    """What a replay says must be there is, and nothing that was never counted."""
    found = counter_rows(shards)
    assert {fid: found[fid].tolist() for fid in expected if fid in found} == {
        fid: row.tolist() for fid, row in expected.items()
    }
