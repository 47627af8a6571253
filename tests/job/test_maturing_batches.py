"""The default batches of large layers grow with the model's age, and are the same after a restart or in any worker."""

from itertools import groupby
from types import SimpleNamespace

import numpy as np
import pyarrow as pa
import pyarrow.parquet as pq
import pytest

from tests.job.test_batch_growth import LARGE, USER, plan_of, sizes_of
from tests.worker.pacing import EveryNth
from trilith.job.opening.stream import open_stream
from trilith.job.recipe.training_mode import batch_size_schedule
from trilith.tools.compare.sent_stream import SentStream
from trilith.tools.compare.shared_batches import MOST_AHEAD, SharedBatches
from trilith.worker.stream import batching
from trilith.worker.stream.reader import StreamRequest

# No batch size divides this number, so a later pass begins at an age that is not a multiple of its batch size.
RECORDS = 1_001
THREE_PASSES = {"passes": 3, "early_stopping": False}


@pytest.fixture
def early_growth(monkeypatch):
    """Double the batches of 128 after 1,024 records, and again after 2,048."""
    monkeypatch.setattr(batching, "_MATURE_BATCHES", 4)


def synthetic_plan(model=LARGE, partitions=1):
    source = {"format": "synthetic", "records": RECORDS, "partitions": partitions}
    return plan_of(model=model, source=source, train=THREE_PASSES)


def passes_of(plan, positions=None, **options):
    """Return the spans of each batch in each pass."""
    request = StreamRequest(plan.source.partitions(), [positions or {}], **options)
    return [
        [tuple(prepared.records.spans) for prepared in batches]
        for _, batches in open_stream(plan, request)
    ]


def batches_of(plan, positions=None, **options):
    return [spans for batches in passes_of(plan, positions, **options) for spans in batches]


def sizes_in(batches):
    return [sum(span.end - span.begin for span in spans) for spans in batches]


def assert_restarts_cut_the_same_batches(plan, every=1):
    whole = batches_of(plan)
    positions = {}
    for trained, spans in enumerate(whole, 1):
        positions |= {span.partition: span.end for span in spans}
        if trained % every == 0:
            assert batches_of(plan, positions) == whole[trained:]


def test_a_batch_doubles_once_the_model_has_trained_on_enough_records():
    plan = plan_of(model=LARGE)
    size_at = batch_size_schedule(plan.train, 1)
    ages = range(256, 1 << 19, 128)

    first_ages = {size: next(group) for size, group in groupby(ages, size_at)}

    assert first_ages == {128: 256, 256: 16_384, 512: 32_768, 1_024: 65_536}
    assert plan.train.full_batch_size == 1_024


def test_a_feed_with_a_large_scorer_keeps_its_batch_size():
    candidates = {"user": "user", "item": "item"}
    plan = plan_of(model=LARGE, candidates=candidates, label={"column": "click"})
    assert sizes_of(plan) == [256] * 5


@pytest.mark.usefixtures("early_growth")
def test_batches_keep_growing_in_later_passes():
    first, second, third = map(sizes_in, passes_of(synthetic_plan()))

    assert first == [16, 16, 16, 16, 32, 32, 64, 64, *[128] * 5, 105]
    assert second == [128, 256, 256, 256, 105]
    assert third == [256, 512, 233]


def test_the_growth_of_small_layers_restarts_with_each_pass():
    plan = synthetic_plan({"kind": "deepfm"})
    first, second, _ = map(sizes_in, passes_of(plan, {"earlier": 1 << 16}))
    assert (first[0], second[0]) == (256, 64)


@pytest.mark.usefixtures("early_growth")
def test_a_restart_after_any_batch_cuts_the_same_batches():
    assert_restarts_cut_the_same_batches(synthetic_plan(partitions=3))


@pytest.mark.usefixtures("early_growth")
def test_a_restart_within_a_batch_of_repeated_examples_cuts_the_same_batches(tmp_path):
    rows = np.arange(RECORDS)
    log = {"ts": 1.7e9 + rows, "user_id": rows % 99, "click": rows % 2, "shown": 1 + rows % 2}
    pq.write_table(pa.table(log), tmp_path / "log.parquet")
    plan = plan_of(
        model=LARGE,
        source={"format": "parquet", "path": str(tmp_path / "log.parquet")},
        event_time={"column": "ts", "unit": "s"},
        label={"column": "click"},
        features=[USER],
        weight={"column": "shown", "counts": True},
        train=THREE_PASSES,
    )
    assert max(sizes_in(batches_of(plan))) < 128
    assert_restarts_cut_the_same_batches(plan, every=7)


@pytest.mark.usefixtures("early_growth")
def test_workers_that_take_turns_cut_the_same_batches():
    plan = synthetic_plan()
    alone = passes_of(plan)
    for rank in range(3):
        assert passes_of(plan, pacing=EveryNth(3, rank)) == [batches[rank::3] for batches in alone]


def test_compared_models_keep_a_limited_number_of_grown_batches_in_memory():
    plan = plan_of(model=LARGE)
    batches = SharedBatches(plan, lambda _: iter(()), followers=2, at_work=None)
    sent = SentStream(0, SimpleNamespace(plan=plan), followers=2)

    assert batches._shared._max_ahead * 1_024 == MOST_AHEAD
    assert sent._shared._max_ahead * sent._batches_at_once * 1_024 == MOST_AHEAD
