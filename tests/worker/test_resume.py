"""Resuming wherever the shards were left: every shard takes every record of the stream once."""

from __future__ import annotations

from contextlib import suppress
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any

import numpy as np
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from tests.worker.command import make_open_stream
from tests.worker.learning import EXAMPLES, FEATURES, TABLE, LonelyWorker, records
from tests.worker.record_ids import COUNT, ONE_ID, TIMED_ID, Ids, identity
from trilith.base.errors import ShardUnavailableError
from trilith.model.models.registry import build_model
from trilith.ps.dense.spec import DenseSpec
from trilith.ps.optimizers import AdaGrad
from trilith.ps.optimizers.initializers import Initializer
from trilith.ps.shard.shard import Shard, ShardSpec
from trilith.ps.stream import Span
from trilith.ps.table import TableSpec
from trilith.worker.metrics.progressive import MetricsSpec
from trilith.worker.stream.preparation import prepare_batches
from trilith.worker.stream.transformations import drop_skipped_records

if TYPE_CHECKING:
    from trilith.ingest.stream.source import Source
    from trilith.model.assembly.assemble import ExampleSpec
    from trilith.model.model import Model
    from trilith.ps.block.block import Block
    from trilith.ps.messages import Push, PushReceipt
    from trilith.ps.store.manifest import Skips

pytestmark = pytest.mark.system


SIZES = {"a": 41, "b": 23, "c": 30}


class Dying(Shard):
    """A shard that may be cut off from its worker."""

    unreachable = False

    def push(self, push: Push) -> PushReceipt:
        if self.unreachable:
            raise ShardUnavailableError(f"shard {self.spec.shard}", "it was cut off")
        return super().push(push)


@dataclass(frozen=True)
class Life:
    """One worker: how it cuts its batches, when it dies, what it finds and what it leaves.

    batches: how many it learns whole; the next one reaches only the shards before `reached`.
    younger: shards that are, at its end, put back to where they stood at its beginning.
    """

    batch_size: int
    batches: int
    reached: int
    younger: frozenset[int]


lives = st.lists(
    st.builds(
        Life, st.integers(1, 20), st.integers(0, 12), st.integers(0, 4),
        st.frozensets(st.integers(0, 3), max_size=3),
    ),
    max_size=5,
)  # fmt: skip


def new_shard(number: int, base: Block | None = None) -> Dying:
    shard = Dying(ShardSpec("m", (COUNT,), shard=number))
    if base is not None:
        shard.apply(base)
    return shard


def seal_and_export(shard: Shard) -> Block:
    shard.seal(0)
    return shard.export(0)


def run_until_death(
    life: Life,
    number: int,
    shards: list[Dying],
    source: Source,
    examples: ExampleSpec,
    skips: Skips,
    passes: int,
) -> None:
    """Read on from where the shards stand, to the end or to death."""
    worker = LonelyWorker(
        shards,
        model=build_model("counting", ONE_ID.features.layout, {}),
        layout=ONE_ID.features.layout,
        metrics=MetricsSpec(window_s=None, frozen_s=None),
        generation=number,
        partitions=source.partitions(),
        skips=skips,
        passes=passes,
    )

    def cut_off() -> None:
        """Between any two batches."""
        for shard in shards[life.reached :]:
            shard.unreachable = worker.stream.batches == life.batches

    with suppress(ShardUnavailableError):
        worker.read(make_open_stream(source, examples, life.batch_size, passes), cut_off)


@given(
    shards=st.sampled_from([1, 2, 4]), schedule=lives, passes=st.integers(1, 2),
    skips=st.fixed_dictionaries(
        {}, optional=dict.fromkeys("abc", st.just(((3, 9), (8, 15), (22, 23))))
    ),
    bad=st.frozensets(st.integers(0, 40), max_size=6),
    examples=st.sampled_from([ONE_ID, TIMED_ID]),
)  # fmt: skip
@settings(max_examples=100)
def test_every_record_is_trained_on_once_despite_crashes_and_rollbacks(
    shards: int,
    schedule: list[Life],
    passes: int,
    skips: Skips,
    bad: frozenset[int],
    examples: ExampleSpec,
) -> None:
    source = Ids(SIZES, [5, 11], bad)
    held = [new_shard(number) for number in range(shards)]
    for number, life in enumerate(schedule):
        bases = [seal_and_export(shard) for shard in held]
        run_until_death(life, number, held, source, examples, skips, passes)
        held = [
            new_shard(
                number, bases[number] if number in life.younger else seal_and_export(held[number])
            )
            for number in range(shards)
        ]
    run_until_death(
        Life(7, -1, 0, frozenset()), len(schedule), held, source, examples, skips, passes
    )

    out = {name: {o for b, e in ranges for o in range(b, e)} for name, ranges in skips.items()}
    expected = {
        (1 << 48) + identity(name, offset): float(passes)
        for name, size in SIZES.items()
        for offset in range(size)
        if offset not in bad and offset not in out.get(name, set())
    }
    rows = [shard.table(TABLE).export() for shard in held]
    fids = np.concatenate([delta.fids for delta in rows]).tolist()
    weights = np.concatenate([delta.weights[:, 0] for delta in rows]).tolist()
    assert dict(zip(fids, weights, strict=True)) == expected
    names = [name + (f"#{again}" if again else "") for again in range(passes) for name in SIZES]
    for shard in held:
        assert shard.positions() == {name: SIZES[name[0]] for name in names}


def model_of(kind: str) -> Model:
    options: dict[str, Any] = {"counting": {}, "logistic": {}}.get(kind, {"dim": 4})
    return build_model(kind, FEATURES.layout, options)


def shard_for(kind: str) -> Shard:
    model = model_of(kind)
    zeros = kind in ("counting", "logistic")
    table = TableSpec(
        TABLE, model.row_width, AdaGrad(0.1),
        Initializer() if zeros else Initializer("normal", 0.1, model.leading_zeros),
        capacity_rows=500,
    )  # fmt: skip
    dense = tuple(
        DenseSpec(name, shape.shape, AdaGrad(0.1), shape.init_scale)
        for name, shape in model.dense_shapes().items()
    )
    return Shard(ShardSpec("m", (table,), dense))


@pytest.mark.parametrize("kind", ["logistic", "fm", "deepfm", "dcn", "counting", "by example"])
def test_fully_skipped_batch_only_advances_the_position(kind: str) -> None:
    by_example = kind == "by example"
    kind = "logistic" if by_example else kind
    shard = shard_for(kind)
    worker = LonelyWorker(
        [shard],
        by_example=by_example,
        model=model_of(kind),
        metrics=MetricsSpec(group_by=("item",), window_s=60.0, frozen_s=None),
    )
    stream = [records(0, 20), records(20, 40), records(40, 60)]
    learned = []
    for batch in prepare_batches(drop_skipped_records(stream, {"p": ((20, 40),)}), EXAMPLES):
        before = shard.export(0)
        learned.append(worker.learn(batch))
        end = 20 * len(learned)
        assert batch.batch.spans == (Span("p", end - 20, end),)
        after = shard.export(0)
        if learned[-1] == 0:
            for name, dense in after.dense.items():
                assert dense.weights.tobytes() == before.dense[name].weights.tobytes()
            assert after.tables[TABLE].weights.tobytes() == before.tables[TABLE].weights.tobytes()
            assert after.event_ts_us == before.event_ts_us
    assert learned == [20, 0, 20]
    assert shard.positions() == {"p": 60}
    ledger = worker.ledger
    assert (ledger.counters.passed_over, ledger.quarantine.records) == (20, 0)
    assert ledger.metrics.totals().examples == 40
