"""The default batch size grows if that changes no prediction, and with the age and size of a model's layers."""

import json
from dataclasses import replace

import numpy as np
import pyarrow as pa
import pyarrow.parquet as pq
import pytest

from tests.e2e.jobs import job_text
from tests.worker.pacing import OpenWindows
from trilith.base.clock import ManualClock
from trilith.cluster.fleet.local.run import LocalRun
from trilith.job import parse_job
from trilith.job.model_spec import TrainedModel
from trilith.job.opening.runtime import ProcessCounts
from trilith.job.opening.stream import _batch_sizes, open_stream
from trilith.job.planner import resolve_plan
from trilith.job.recipe.training_mode import batch_size_schedule
from trilith.ps.store.description import describe_model
from trilith.worker.stream.reader import StreamRequest

USER = {"name": "user", "kind": "categorical", "column": "user_id"}
SLATES = {"metrics": {"impression": "user_id"}}


def plan_of(spread=None, **changes):
    return resolve_plan(parse_job(job_text(**{"train": None, **changes})), spread=spread)


def sizes_of(plan, shards=1):
    return [
        batch_size_schedule(plan.train, shards)(place)
        for place in (0, 65_535, 65_536, 131_072, 1 << 30)
    ]


@pytest.mark.parametrize("model", ["logistic", "fm"])
def test_batches_of_id_only_models_grow_to_four_times_their_size(model):
    plan = plan_of(model={"kind": model})
    assert sizes_of(plan) == [1_024, 1_024, 2_048, 4_096, 4_096]
    assert sizes_of(plan, shards=2) == sizes_of(plan)


@pytest.mark.parametrize(
    "changes",
    [
        {"train": {"batch_size": 1_024}},
        {"train": {"grain": "batch"}},
        {"train": {"shards": 2}, "tables": {"default": {"optimizer": {"kind": "ftrl"}}}},
        {"train": {"replay": 0.1}},
        {"train": SLATES},
        {"model": {"kind": "dcn"}},
        {"model": {"kind": "deepfm"}, "train": {"grain": "batch"}},
        {"statistics": "auto"},
        {"calibration": {}},
        {"features": [USER, {"name": "price", "kind": "numeric", "column": "item_id"}]},
        {"features": [{**USER, "ttl": "1h"}]},
        {"features": [{**USER, "admission": {"after": 2}}]},
        {"tables": {"default": {"capacity_rows": 100, "on_full": "evict"}}},
    ],
    ids=str,
)
def test_batches_are_fixed_if_their_size_affects_predictions(changes):
    assert len(set(sizes_of(plan_of(**changes)))) == 1


def wide_plan(width, **changes):
    features = [{**USER, "name": f"f{at}"} for at in range(width)]
    return plan_of(**{"model": {"kind": "deepfm"}, "features": features, **changes})


@pytest.mark.parametrize(
    ("width", "changes", "expected"),
    [
        (127, {}, ("example", 64, 4_096)),
        (128, {}, ("batch", 32, 256)),
        (128, {"train": {"batch_size": 100}}, ("batch", 100, 100)),
        (128, {"train": {"batch_size": 257}}, ("example", 257, 257)),
        (128, {"statistics": {"of": ["f0"]}}, ("example", 1_024, 4_096)),
        (128, {"model": {"kind": "fm"}}, ("example", 1_024, 4_096)),
        (600, {"train": {"grain": "example"}}, ("example", 64, 1_024)),
    ],
)
def test_the_width_of_a_deepfm_decides_its_grain_and_batches(width, changes, expected):
    plan = wide_plan(width, **changes)
    assert (plan.train.grain, sizes_of(plan)[0], sizes_of(plan)[-1]) == expected


LARGE = {"kind": "dcn", "hidden": [2_048, 2_048]}
HUGE = {"kind": "dcn", "hidden": [4_096, 4_096]}
TWO_LABELS = {"label": None, "labels": [{"column": "click"}, {"column": "like"}]}
LONG = {"name": "seen", "kind": "sequence", "of": "user", "last": 1_000}


@pytest.mark.parametrize(
    ("changes", "expected"),
    [
        ({"model": {**LARGE, "hidden": [2_048, 1_024]}}, [64] * 5),
        ({"model": LARGE}, [16, 512, 1_024, 1_024, 1_024]),
        ({"model": HUGE}, [16, 512, 1_024, 1_024, 1_024]),
        ({"model": HUGE, "train": {"shards": 3}}, [16, 512, 1_024, 1_024, 1_024]),
        ({"model": HUGE, "train": {"batch_size": 50}}, [50] * 5),
        ({"model": HUGE, "statistics": "auto"}, [512, 512, 1_024, 1_024, 1_024]),
        (
            {"model": HUGE, "features": [USER, *({**LONG, "name": n} for n in "abcde")]},
            [16] + [128] * 4,
        ),
        ({"model": {"kind": "deepfm"}, **TWO_LABELS}, [32] * 5),
        ({"model": {**HUGE, "kind": "deepfm"}, **TWO_LABELS}, [16, 512, 1_024, 1_024, 1_024]),
        ({"model": {**LARGE, "kind": "deepfm"}}, [16, 512, 1_024, 1_024, 4_096]),
    ],
)
def test_large_layers_get_larger_default_batches(changes, expected):
    assert sizes_of(plan_of(**changes)) == expected


def test_the_batches_of_large_layers_ramp_up_only_while_the_model_is_new():
    plan = plan_of(model=HUGE, source={"format": "synthetic", "records": 1_024})

    def sizes(trained):
        request = StreamRequest(plan.source.partitions(), [{"earlier": trained}])
        [(_, batches)] = open_stream(plan, request)
        return [prepared.batch.size for prepared in batches]

    assert sizes(0) == [16, 16, 16, 16, 32, 32, 64, 64, 128, 128, 256, 256]
    assert sizes(512) == [256] * 4


@pytest.mark.parametrize("flag", ["scales_batches", "matures_batches"])
def test_a_stored_model_gets_the_batches_of_a_new_one_whatever_its_recipe_says(flag):
    plan = plan_of(model=HUGE)
    stored = describe_model(plan.shards)
    stored = replace(stored, recipe=json.dumps(json.loads(stored.recipe) | {flag: False}))
    assert sizes_of(plan.with_stored_model(TrainedModel(stored))) == sizes_of(plan)


def test_batches_with_pair_counts_grow_after_a_million_records():
    size_at = batch_size_schedule(plan_of(model={"kind": "fm"}, pairs="auto").train, 1)
    assert [size_at(1 << bits) for bits in (19, 20, 21, 30)] == [1_024, 2_048, 4_096, 4_096]


@pytest.mark.parametrize("spread", [None, ProcessCounts(workers=2)])
def test_batches_of_deepfm_grow_after_a_thousand_batches(spread):
    plan = plan_of(spread, model={"kind": "deepfm"}, store={"url": "s3://bucket/store"})
    assert sizes_of(plan) == [64, 64, 256, 512, 4_096]
    later = [batch_size_schedule(plan.train, 1)(1 << bits) for bits in range(18, 22)]
    assert later == [1_024, 1_024, 2_048, 4_096]


def test_batches_grow_with_the_records_of_all_workers():
    plan, states = plan_of(model={"kind": "deepfm"}), [{"a": 40_000, "b": 25_536}]
    size_at = _batch_sizes(plan, StreamRequest(["a"], states, pacing=OpenWindows(4)), 0)
    assert [size_at(65_536 + own) for own in (0, 16_383, 16_384)] == [256, 256, 512]


def test_deepfm_batches_grow_later_with_statistics_and_slates():
    plan = plan_of(model={"kind": "deepfm"}, statistics="auto", train=SLATES)
    assert sizes_of(plan) == sizes_of(plan, shards=2) == [512, 512, 512, 512, 4_096]


@pytest.mark.system
@pytest.mark.parametrize("model", ["logistic", "fm"])
def test_growing_batches_change_no_prediction(model):
    def predictions(train):
        found = []
        source = {"format": "synthetic", "records": 150_000}
        with LocalRun(
            plan_of(model={"kind": model}, source=source, train=train),
            clock=ManualClock(),
            serve=False,
            on_batch=lambda _records, _batch, probabilities: found.append(probabilities),
        ) as run:
            run.run()
        return found

    growing, fixed = predictions(None), predictions({"batch_size": 1_024})
    assert [len(batch) for batch in growing[:-1]] == [1_024] * 64 + [2_048] * 32 + [4_096] * 4
    assert np.array_equal(np.concatenate(growing), np.concatenate(fixed))


@pytest.mark.parametrize("label", [None, {"column": "click"}], ids=["recommender", "feed"])
def test_a_recommenders_default_batches_grow_while_its_stream_is_dense(tmp_path, label):
    rows = np.arange(6_144)
    times_s = 1.7e9 + np.cumsum(np.where(rows < 4_096, 0.01, 0.2))
    log = {"ts": times_s, "user": rows % 99, "item": rows % 70, "click": rows % 2}
    pq.write_table(pa.table(log), tmp_path / "log.parquet")
    job = {
        "source": {"format": "parquet", "path": str(tmp_path / "log.parquet")},
        "event_time": {"column": "ts", "unit": "s"},
        "features": [{"name": name, "kind": "categorical"} for name in ("user", "item")],
        "model": {"kind": "recommender", "user": "user", "item": "item"},
        "label": label,
    }

    def sizes(plan, trained):
        request = StreamRequest(plan.source.partitions(), [{"earlier": trained}])
        [(_, batches)] = open_stream(plan, request)
        return [prepared.batch.size for prepared in batches]

    plan = plan_of(**job)
    assert plan.train.full_batch_size == 256
    assert sizes(plan, 0) == [256] * 24
    assert sizes(plan, (1 << 19) - 1_024) == [512] * 2 + [1_024] * 3 + [256] * 8
    assert sizes(plan_of(**job, train={"batch_size": 256}), 1 << 20) == [256] * 24
