"""Which negatives are learned from, and which are drawn, depends on the stream alone."""

from __future__ import annotations

from collections import Counter
from dataclasses import replace
from itertools import pairwise
from typing import TYPE_CHECKING

import numpy as np
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from tests.model.pipelines import pipeline_of
from tests.worker.learning import EXAMPLES, make_ready, prepared, records
from tests.worker.streams import ListSource
from trilith.ingest.sources.drawn_negatives import DrawSection, NegativeSampler
from trilith.model.batch import Inputs
from trilith.model.calibration import NegativeSampling
from trilith.model.loss import sigmoid
from trilith.model.models.registry import build_model
from trilith.worker.stream.micro_batch import concat_micro_batches
from trilith.worker.stream.negatives import row_position_hashes
from trilith.worker.stream.preparation import prepare_batches

if TYPE_CHECKING:
    from collections.abc import Sequence

    from trilith.ingest.stream.events import EventChunk
    from trilith.worker.stream.micro_batch import MicroBatch
    from trilith.worker.stream.preparation import PreparedBatch

RATE = 0.25
SAMPLED = replace(EXAMPLES, sampling=NegativeSampling(RATE, "weight"))


def learned(batches: Sequence[MicroBatch], batch_size: int | None = None) -> list[PreparedBatch]:
    size_at = None if batch_size is None else lambda _: batch_size
    return list(prepare_batches(iter(batches), SAMPLED, size_at))


def test_sampling_keeps_all_positives_and_reweights_the_kept_negatives() -> None:
    log = records(0, 2_000)
    [batch] = learned([log])
    labels, weights = batch.batch.labels, batch.batch.weights
    assert labels is not None
    assert weights is not None
    clicks = int(np.asarray(log.columns["click"]).sum())
    assert np.count_nonzero(labels) == clicks
    assert np.count_nonzero(labels == 0) == pytest.approx(RATE * (2_000 - clicks), rel=0.15)
    assert set(weights[labels > 0]) == {1.0}
    assert set(weights[labels == 0]) == {1 / RATE}
    assert batch.records.places.tolist() == (batch.batch.event_ts_us // 1_000_000).tolist()
    assert batch.batch.spans == log.spans


@given(cuts=st.lists(st.integers(1, 119), max_size=5, unique=True), batch_size=st.integers(7, 50))
@settings(max_examples=30)
def test_sampling_decision_is_independent_of_batching(cuts: list[int], batch_size: int) -> None:
    borders = [0, *sorted(cuts), 120]
    parts = [records(a, b) for a, b in pairwise(borders)]
    whole = learned([records(0, 120)])[0].records.places
    for found in (learned(parts), learned([concat_micro_batches(parts)], batch_size)):
        assert np.concatenate([batch.records.places for batch in found]).tolist() == whole.tolist()


def test_sampling_correction_applies_to_serving_but_not_training() -> None:
    sampling = NegativeSampling(RATE, "log_odds")
    layout = EXAMPLES.features.layout
    model = pipeline_of(
        build_model("logistic", layout, {}), layout, initial_bias=-1.0, shift=sampling.logit_shift
    )
    item = make_ready(prepared(records(0, 40))[0])
    batch = item.prepared.batch
    dense = {
        name: np.zeros(shape.shape, np.float32) for name, shape in model.dense_shapes().items()
    }
    rows = {
        table: np.zeros((len(lookup.fids), model.row_width), np.float32)
        for table, lookup in item.lookups.items()
    }
    learning = model.forward(Inputs(batch, item.lookups, rows, dense)).copy()
    serving = model.forward(Inputs(replace(batch, labels=None), item.lookups, rows, dense))
    np.testing.assert_allclose(serving - learning, np.log(RATE), rtol=1e-5)
    np.testing.assert_allclose(sigmoid(serving), sampling.predictions(sigmoid(learning)), rtol=1e-5)


def test_sampling_keys_are_distinct_across_partitions_and_items() -> None:
    first, second = records(0, 50), records(0, 50, partition="q")
    assert not set(row_position_hashes(first)) & set(row_position_hashes(second))
    twice = replace(first, places=np.repeat(first.places[:25], 2))
    assert len(set(row_position_hashes(twice))) == 50


def test_sampling_keys_depend_on_offsets_in_merged_partitions() -> None:
    rng = np.random.default_rng(3)
    first, other = records(0, 30), records(0, 20, partition="q")
    origins = rng.permutation(np.repeat([0, 1], [30, 20])).astype(np.int32)
    merged = replace(
        concat_micro_batches([first, replace(other, begin=30, end=50, places=other.places + 30)]),
        origins=origins,
    )
    keys = row_position_hashes(merged)
    assert keys[origins == 0].tolist() == row_position_hashes(first).tolist()
    assert keys[origins == 1].tolist() == row_position_hashes(other).tolist()


DRAW = DrawSection(("value",), per_record=3, pool=40)
BAD = frozenset({5, 17, 18, 60})


def read_with_negatives(begin: int, chunk_sizes: list[int], size: int = 200) -> list[EventChunk]:
    source = ListSource({"p": size}, chunk_sizes, BAD)
    return list(NegativeSampler(source, DRAW).read("p", begin))


def rows_of(chunks: Sequence[EventChunk]) -> list[tuple[int, int, int]]:
    return [
        row
        for chunk in chunks
        for row in zip(
            chunk.offsets.tolist(),
            np.asarray(chunk.columns["value"]).tolist(),
            np.asarray(chunk.columns["label"]).tolist(),
            strict=True,
        )
    ]


@given(begin=st.integers(0, 799), sizes=st.lists(st.integers(1, 60), min_size=1, max_size=4))
@settings(max_examples=50)
def test_sampled_negatives_are_independent_of_the_start_offset(
    begin: int, sizes: list[int]
) -> None:
    found, whole = read_with_negatives(begin, sizes), read_with_negatives(0, [200])
    assert rows_of(found) == [row for row in rows_of(whole) if row[0] >= begin]
    at = begin
    for chunk in found:
        assert chunk.span.begin == at
        at = chunk.span.end
        count = len(chunk.offsets) + len(chunk.rejected) + chunk.skipped
        assert count == chunk.span.end - chunk.span.begin
    assert at == 800


def test_each_record_gets_negatives_from_the_pool_of_recent_items() -> None:
    rows = rows_of(read_with_negatives(0, [64]))
    own = {offset // 4: value for offset, value, label in rows if label == 1}
    assert own == {i: i for i in range(200) if i not in BAD}
    negatives = Counter(offset // 4 for offset, _, label in rows if label == 0)
    assert all(count == 3 for record, count in negatives.items() if record > 10)
    assert all(1 <= o // 4 - value <= 40 for o, value, label in rows if label == 0)
    backs = [o // 4 - value for o, value, label in rows if label == 0 and o // 4 > 40]
    assert max(backs) > 35
    assert np.mean(backs) == pytest.approx(20.5, abs=2)
