"""Each event is learned from once, however often it is delivered."""

from __future__ import annotations

from contextlib import ExitStack, suppress
from dataclasses import dataclass, field, replace
from typing import TYPE_CHECKING, Any

import numpy as np
import pyarrow as pa
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from tests.ps.net.served import ConcurrentShard, remote, serve
from tests.worker.command import make_open_stream
from tests.worker.learning import SECOND_US, TABLE, LonelyWorker
from tests.worker.record_ids import COUNT, ONE_ID, TIMED_ID, identity
from tests.worker.streams import ListSource
from trilith.base.errors import ShardUnavailableError
from trilith.ingest.sources.ordering.passes import strip_pass_suffix
from trilith.ingest.stream.events import EventChunk
from trilith.model.models.registry import build_model
from trilith.ps.shard.shard import Shard, ShardSpec
from trilith.worker.metrics.progressive import MetricsSpec
from trilith.worker.stream.event_keys import UniqueEvents

if TYPE_CHECKING:
    from collections.abc import Mapping, Sequence

    from trilith.model.assembly.assemble import ExampleSpec
    from trilith.ps.block.block import Block
    from trilith.ps.messages import Push, PushReceipt
    from trilith.ps.shard.handle import ShardHandle

pytestmark = pytest.mark.system

DAY_S = 86_400
UNIQUE = UniqueEvents("event", DAY_S, name_in_source=strip_pass_suffix)


@dataclass
class Delivered(ListSource):
    """Records that are events of their own, but for some, which are others again. seconds: between two records."""

    again: Mapping[tuple[str, int], tuple[str, int]] = field(default_factory=dict)
    seconds: int = 1
    unnamed: frozenset[int] = frozenset()

    def event(self, partition: str, offset: int) -> int:
        return identity(*self.again.get((partition, offset), (partition, offset)))

    def chunk(self, partition: str, begin: int, end: int) -> EventChunk:
        found = super().chunk(partition, begin, end)
        offsets = found.offsets.tolist()
        events = [self.event(partition, offset) for offset in offsets]
        names = [
            None if offset in self.unnamed else f"m-{event}"
            for offset, event in zip(offsets, events, strict=True)
        ]
        columns: dict[str, pa.Array[Any]] = {
            "id": pa.array(events, pa.int64()),
            "event": pa.array(names, pa.string()),
            "click": pa.array([0] * len(events), pa.int64()),
            "ts": pa.array([offset * self.seconds * SECOND_US for offset in offsets], pa.int64()),
        }
        return EventChunk(
            found.span, found.offsets, pa.RecordBatch.from_pydict(columns), found.rejected
        )


class Dying(Shard):
    """A shard that is cut off from its worker before some push."""

    pushes_left = 1 << 30

    def push(self, push: Push) -> PushReceipt:
        self.pushes_left -= 1
        if self.pushes_left < 0:
            raise ShardUnavailableError(f"shard {self.spec.shard}", "it was cut off")
        return super().push(push)


def new_shard(number: int = 0, base: Block | None = None, ttl_s: int | None = DAY_S) -> Dying:
    shard = Dying(ShardSpec("m", (COUNT, UniqueEvents("event", ttl_s).table_spec()), shard=number))
    if base is not None:
        shard.apply(base)
    return shard


def seal_and_export(shard: Shard) -> Block:
    shard.seal(0)
    return shard.export(0)


def learn(
    shards: Sequence[ShardHandle],
    source: Delivered,
    batch_size: int,
    *,
    examples: ExampleSpec = TIMED_ID,
    unique: UniqueEvents = UNIQUE,
    generation: int = 1,
    passes: int = 1,
    staleness: int = 0,
) -> LonelyWorker:
    """Learn from where the shards stand, to the end or until one is cut off."""
    worker = LonelyWorker(
        shards,
        model=build_model("counting", ONE_ID.features.layout, {}),
        layout=ONE_ID.features.layout,
        metrics=MetricsSpec(window_s=None, frozen_s=None),
        generation=generation,
        partitions=source.partitions(),
        passes=passes,
        learns_once=True,
        staleness=staleness,
    )
    with suppress(ShardUnavailableError):
        worker.read(make_open_stream(source, examples, batch_size, passes, unique))
    return worker


def training_counts(shards: Sequence[Shard]) -> dict[int, float]:
    """How often each event was learned from."""
    rows = [shard.table(TABLE).export() for shard in shards]
    fids = np.concatenate([delta.fids for delta in rows]) & np.uint64((1 << 48) - 1)
    weights = np.concatenate([delta.weights[:, 0] for delta in rows])
    return dict(zip(fids.tolist(), weights.tolist(), strict=True))


@dataclass(frozen=True)
class Life:
    """One worker: how it cuts its batches, and how many pushes each shard takes from it. younger: shards that are put back
    afterwards to where they stood before.
    """

    batch_size: int
    pushes: tuple[int, int, int]
    younger: frozenset[int]
    staleness: int


SIZES = {"a": 31, "b": 23}
places = st.one_of(*(st.tuples(st.just(name), st.integers(0, n - 1)) for name, n in SIZES.items()))
lives = st.lists(
    st.builds(
        Life, st.integers(1, 20), st.tuples(*[st.integers(0, 9)] * 3),
        st.frozensets(st.integers(0, 2), max_size=2), st.integers(0, 2),
    ),
    max_size=4,
)  # fmt: skip


@given(
    shards=st.sampled_from([1, 3]), schedule=lives, passes=st.integers(1, 2),
    again=st.dictionaries(places, places, max_size=12),
    bad=st.frozensets(st.integers(0, 30), max_size=4),
    examples=st.sampled_from([ONE_ID, TIMED_ID]),
)  # fmt: skip
@settings(max_examples=60)
def test_duplicate_event_is_trained_on_once_despite_crashes_and_rollbacks(
    shards: int,
    schedule: list[Life],
    passes: int,
    again: dict[tuple[str, int], tuple[str, int]],
    bad: frozenset[int],
    examples: ExampleSpec,
) -> None:
    source = Delivered(SIZES, [5, 11], bad, again=again)
    held = [new_shard(number) for number in range(shards)]
    for number, life in enumerate(schedule):
        bases = [seal_and_export(shard) for shard in held]
        for shard, pushes in zip(held, life.pushes, strict=False):
            shard.pushes_left = pushes
        learn(
            held, source, life.batch_size, examples=examples, generation=number, passes=passes,
            staleness=life.staleness,
        )  # fmt: skip
        held = [
            new_shard(
                number, bases[number] if number in life.younger else seal_and_export(held[number])
            )
            for number in range(shards)
        ]
    learn(held, source, 7, examples=examples, generation=len(schedule), passes=passes)
    assert training_counts(held) == {
        source.event(name, offset): float(passes)
        for name, size in SIZES.items()
        for offset in range(size)
        if offset not in bad
    }


def test_duplicate_events_are_counted_separately() -> None:
    source = Delivered({"a": 40}, again={("a", 3): ("a", 1), ("a", 30): ("a", 1)})
    shard = new_shard()
    ledger = learn([shard], source, 8).ledger
    assert (ledger.examples, ledger.counters.repeated, ledger.quarantine.records) == (38, 2, 0)
    assert ledger.metrics.totals().examples == 38
    assert ledger.positions == shard.positions() == {"a": 40}


def test_event_without_an_id_is_trained_on() -> None:
    again = {("a", offset): ("a", 0) for offset in range(1, 10)}
    source = Delivered({"a": 20}, again=again, unnamed=frozenset(range(3, 10)))
    shard = new_shard()
    assert learn([shard], source, 4).ledger.counters.repeated == 2
    assert training_counts([shard])[identity("a", 0)] == 8


def test_event_id_is_remembered_for_the_deduplication_window() -> None:
    """Within one batch, and over many; in a log with a few events a window as well."""
    for seconds, batch_size, repeats in ((1, 4, 50), (1, 99, 50), (120, 4, 0), (120, 99, 0)):
        source = Delivered(
            {"a": 100}, again={("a", 2 * n + 1): ("a", 2 * n) for n in range(50)}, seconds=seconds
        )
        shard = new_shard(ttl_s=60)
        unique = replace(UNIQUE, within_s=60)
        assert learn([shard], source, batch_size, unique=unique).ledger.counters.repeated == repeats
        assert len(shard.table(UNIQUE.table_spec().name)) <= (61 if seconds == 1 else batch_size)


def test_examples_of_one_record_are_deduplicated_together() -> None:
    """As where a source gives each record some negatives, at offsets of their own."""
    again = {("a", 4 * n + k): ("a", 4 * (n % 5)) for n in range(10) for k in range(4)}
    source = Delivered({"a": 40}, again=again)
    for batch_size in (3, 40):
        shard = new_shard()
        ledger = learn([shard], source, batch_size, unique=replace(UNIQUE, each=4)).ledger
        assert (ledger.examples, ledger.counters.repeated) == (20, 20)


def test_deduplication_works_with_remote_shards() -> None:
    source = Delivered({"a": 60, "b": 40}, again={("a", n + 7): ("a", n) for n in range(0, 40, 9)})
    for staleness in (0, 2):
        held = [new_shard(number) for number in range(2)]
        with ExitStack() as ends:
            servers = [ends.enter_context(serve(ConcurrentShard(shard, 2))) for shard in held]
            handles = [remote(server, number, 2) for number, server in enumerate(servers)]
            ledger = learn(handles, source, 4, staleness=staleness).ledger
            for handle in handles:
                handle.close()
        assert (ledger.examples, ledger.counters.repeated) == (95, 5)
        assert set(training_counts(held).values()) == {1.0}
