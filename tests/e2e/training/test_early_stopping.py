"""Extra passes stop early, lose no example, and count no example twice."""

import threading
from collections import Counter
from copy import deepcopy
from itertools import count
from unittest.mock import patch

import numpy as np
import pyarrow as pa
import pyarrow.parquet as pq
import pytest
import yaml

from trilith import DataWarning, Model
from trilith.base.clock import SystemClock
from trilith.base.errors import ShardUnavailableError
from trilith.cluster.coordinator.checkpointing import checkpoints
from trilith.cluster.fleet.local.run import LocalRun
from trilith.job import load_job
from trilith.job.planner import resolve_plan
from trilith.model.features.pair_counts import PairCounts
from trilith.model.pipeline import Pipeline
from trilith.model.stages.stacking import StackingStage
from trilith.ps.messages import LayerUpdate
from trilith.ps.shard import layer_sync
from trilith.ps.shard.shard import Shard
from trilith.worker.layers import choice
from trilith.worker.learner_factory import LearnerFactory
from trilith.worker.metrics.assessment import assess_job_quality

pytestmark = [pytest.mark.system, pytest.mark.filterwarnings("ignore::UserWarning")]

ROWS, FIRST_S = 6_000, 1_700_000_000
FEATURES = [{"name": name, "kind": "categorical"} for name in ("user", "item")]


def clicks(rows=ROWS, first=0):
    """Return slates of three records whose labels are noise, so that extra passes can only overfit."""
    random, numbers = np.random.default_rng(first), np.arange(first, first + rows)
    user, item = random.integers(1_000, size=(2, rows))
    columns = {"user": user, "item": item, "y": random.integers(2, size=rows)}
    return pa.table({**columns, "ts": FIRST_S + numbers, "request": numbers // 3})


def model(**keys):
    return Model("fm", label="y", features=FEATURES, **keys)


def run(folder, stop_at=None, train=None, **keys):
    """Train a job on two files. Return its progress, its digest, and how often it trained on each record."""
    for part in range(2):
        rows = clicks().filter(np.arange(ROWS) // 3 % 2 == part)
        pq.write_table(rows, folder / f"past-{part}.parquet")
    job = {
        "job": "passes",
        "source": {"format": "parquet", "path": "past-*.parquet"},
        "event_time": {"column": "ts", "unit": "s"},
        "label": {"column": "y"},
        "features": FEATURES,
        "model": {"kind": "fm"},
        "train": {"passes": 9, "batch_size": 200, **(train or {})},
        "admin": None,
    }
    (folder / "job.yaml").write_text(yaml.safe_dump(job | keys))
    stop, trained = threading.Event(), []

    def observe(_, batch, __):
        trained.extend((batch.event_ts_us // 10**6 - FIRST_S).tolist())
        if stop_at and len(trained) >= stop_at:
            stop.set()

    plan = resolve_plan(load_job(folder / "job.yaml"))
    with LocalRun(plan, clock=SystemClock(), serve=False, on_batch=observe) as local:
        return local.run(stop), local.digest(), Counter(trained)


def test_overfitting_passes_stop_early_unless_disabled():
    new = clicks(first=ROWS)
    stopped, whole = (
        model(passes=9, early_stopping=stops).fit(clicks()) for stops in (True, False)
    )
    errors = [
        np.mean((trained.predict(new) - new["y"].to_numpy()) ** 2) for trained in (stopped, whole)
    ]
    assert errors[0] < errors[1]
    assert stopped.metrics["passes"]["made"] < 3
    assert whole.metrics["examples"] == 9 * ROWS


@pytest.mark.parametrize("loss", ["logistic", "squared"])
def test_passes_that_help_continue(loss):
    table = clicks().set_column(2, "y", [clicks()["user"].to_numpy() % 2])
    assert model(passes=3, loss=loss).fit(table).metrics["passes"]["made"] == 3


@pytest.mark.parametrize("rows", [600, 2_100])
@pytest.mark.parametrize("keys", [{}, {"loss": "squared"}, {"slates": {"column": "request"}}])
def test_a_table_of_a_few_batches_stops_early_too(rows, keys):
    trained = model(passes=20, batch_size=1_024, **keys).fit(clicks(rows))
    passes = trained._fitted.engine.ledger.passes
    assert passes.made < 10
    assert rows / 10 <= passes.held_out <= rows / 5
    assert "slates" not in keys or passes.held_out % 3 == 0
    assert sum(trained.history["examples"].to_pylist()) == rows


def test_a_tiny_table_keeps_all_passes():
    metrics = model(passes=4).fit(clicks(400)).metrics
    assert metrics["examples"] == 1_600
    assert metrics["passes"] == {"made": 4, "reason": "too few new records to stop early"}


def learnable_clicks(rows=2_000, first=0):
    table = clicks(rows, first)
    table = table.set_column(1, "item", [table["item"].to_numpy() % 4])
    return table.set_column(2, "y", [table["item"].to_numpy() % 2])


@pytest.mark.parametrize("keys", [{}, {"loss": "squared"}, {"passes": 3}])
def test_repeated_table_is_flagged_as_possible_overfitting_until_new_rows(keys):
    trained = model(**keys).fit(learnable_clicks())
    assert trained.metrics["verdict_good"]
    trained = deepcopy(trained.partial_fit(learnable_clicks().take(np.arange(2_000)[::-1])))
    assert trained.metrics["verdict_good"] is None
    assert trained.metrics["verdict"].startswith("The model may be overfitted")
    assert trained.partial_fit(learnable_clicks(20, ROWS)).metrics["verdict_good"] is None
    assert trained.partial_fit(learnable_clicks(2_000, ROWS)).metrics["verdict_good"]


@pytest.mark.filterwarnings("error:the model may be overfitted")
def test_repeated_partial_fit_on_one_table_warns_once_about_overfitting():
    trained = model()
    for _ in range(3):
        trained.partial_fit(learnable_clicks())
    with pytest.warns(DataWarning, match="may be overfitted"):
        trained.partial_fit(learnable_clicks())
    trained.partial_fit(learnable_clicks())


def test_every_label_is_flagged_as_possibly_overfitted_after_extra_passes():
    table = learnable_clicks(400).append_column("z", learnable_clicks(400)["y"])
    trained = Model("deepfm", label=["y", "z"], features=FEATURES, passes=2).fit(table)
    verdicts = [label["verdict"] for label in trained.metrics["labels"].values()]
    assert [text.startswith("The model may be overfitted") for text in verdicts] == [True, True]


@pytest.mark.parametrize("stops_early", [True, False])
def test_job_verdict_reports_the_unvalidated_passes_of_all_workers(tmp_path, stops_early):
    train = {"passes": 2, "early_stopping": stops_early, "workers": 2, "active_workers": "all"}
    run(tmp_path, train=train, store={"url": "store"})
    with LocalRun(
        resolve_plan(load_job(tmp_path / "job.yaml")), clock=SystemClock(), serve=False
    ) as local:
        local.run(threading.Event())
        assert local.metrics.unchecked == (0 if stops_early else ROWS)
        assert ("overfitted" in assess_job_quality(local.metrics).text) != stops_early


@pytest.mark.parametrize("train", [{}, {"workers": 2, "active_workers": "all", "shards": 2}])
def test_the_last_slates_are_trained_on_once(tmp_path, train):
    progress, _, counts = run(tmp_path, train=train, pairs="auto", slates={"column": "request"})
    slates = np.array([counts[n] for n in range(ROWS)]).reshape(-1, 3)
    assert (slates == slates[:, :1]).all()
    assert slates.min() == slates[-200:].max() == 1 < slates.max() < 5
    assert (progress.examples, progress.late, progress.passed_over) == (slates.sum(), 0, 0)


def test_restarts_change_neither_the_decision_nor_the_model(tmp_path):
    whole, digest, _ = run(tmp_path)
    done = 0
    # Stop in the first pass, in the second pass, and within the held-out records.
    for examples in (3_000, 5_600, whole.examples - 400):
        done = run(tmp_path, examples - done, store={"url": "store"})[0].examples
        assert done < whole.examples
    resumed, found, _ = run(tmp_path, store={"url": "store"})
    assert (found, resumed.passes, resumed.log_loss) == (digest, whole.passes, whole.log_loss)

    pq.write_table(clicks(first=ROWS), tmp_path / "past-2.parquet")
    later, _, counts = run(tmp_path, store={"url": "store"})
    assert sorted(counts) == [*range(ROWS, 2 * ROWS)]
    assert later.passes["made"] < 4


def test_a_store_without_held_out_records_finishes_its_passes(tmp_path):
    run(tmp_path, 7_000, {"passes": 3, "early_stopping": False}, store={"url": "store"})
    assert run(tmp_path, None, {"passes": 3}, store={"url": "store"})[0].examples == 3 * ROWS


def test_shard_that_missed_the_early_stop_also_skips_the_remaining_passes(monkeypatch):
    whole, broken = (model(passes=9, shards=2).fit(clicks(50, ROWS)) for _ in range(2))
    whole.partial_fit(clicks())
    push, stops = Shard.push, []

    def fail_second_stop(shard, message):
        if len(message.spans) > 1:
            stops.append(shard)
            if len(stops) == 2:
                raise MemoryError
        return push(shard, message)

    monkeypatch.setattr(Shard, "push", fail_second_stop)
    with pytest.raises(MemoryError):
        broken.partial_fit(clicks())
    assert broken.partial_fit(clicks()).digest() == whole.digest()


def test_replayed_layers_train_on_no_pass_that_the_embeddings_skip(tmp_path, monkeypatch):
    # The worker keeps these layers, and publishes them only when it stops training.
    monkeypatch.setattr(layer_sync, "_LEAST_PACED_BYTES", 1)
    monkeypatch.setattr(choice, "WeightsShard", type(None))
    monkeypatch.setattr(checkpoints, "find_layer_keeper", lambda _: None)

    # The loss falls until a failure in the third pass loses the layers, and then it stalls.
    checks = count(1)

    def compute_loss(*_):
        check = next(checks)
        if check == 24:
            raise ShardUnavailableError("shard 0", "it does not respond")
        return 1 / min(check, 24)

    records = Counter()
    push = Shard.push

    def count_records(shard, message):
        receipt = push(shard, message)
        if receipt.applied and message.dense:
            records[message.layers] += sum(span.end - span.begin for span in message.spans)
        return receipt

    monkeypatch.setattr(LearnerFactory, "compute_loss", compute_loss)
    monkeypatch.setattr(Shard, "push", count_records)
    run(tmp_path, train={"grain": "batch"}, model={"kind": "deepfm", "hidden": [4]})
    assert 2 * ROWS < records[LayerUpdate.WITHHELD] < 5 * ROWS
    assert records[LayerUpdate.PUBLISHED] == records[LayerUpdate.WITHHELD]


def test_backfill_passes_stop_early_and_the_live_stream_follows(tmp_path):
    pq.write_table(clicks(300, ROWS - 1), tmp_path / "live.parquet")
    progress, _, counts = run(
        tmp_path,
        train={"passes": 1},
        source={"format": "parquet", "path": "live.parquet"},
        stages={"history": {"format": "parquet", "path": "past-*.parquet"}, "passes": 9},
        statistics="auto",
    )
    assert progress.passes["made"] < 5
    assert [*counts] == [*range(ROWS + 299)]


@pytest.mark.parametrize("keys", [{}, {"shards": 2}, {"grain": "batch"}])
def test_a_repeated_table_changes_neither_stacking_nor_calibration(keys):
    trained = model(pairs="auto", calibration={}, **keys).fit(clicks(2_000))
    engine = trained._fitted.engine
    before = engine.client.begin_pull({}, dense=True).result().dense
    trained.partial_fit(clicks(2_000))
    after = engine.client.begin_pull({}, dense=True).result().dense
    same = {name for name in before if before[name].tobytes() == after[name].tobytes()}
    assert same != before.keys()
    assert same >= {
        stage.variable for stage in Pipeline.from_model(engine.spec.make_model()).corrections
    }


@pytest.mark.parametrize("keys", [{"passes": 3}, {"replay": 0.5}, {"passes": 3, "replay": 0.5}])
def test_each_example_updates_pair_counts_and_stacking_once_over_all_passes(keys):
    with (
        patch.object(PairCounts, "fill", autospec=True, side_effect=PairCounts.fill) as fill,
        patch.object(StackingStage, "update", autospec=True, return_value={}) as update,
    ):
        model(pairs="auto", early_stopping=False, **keys).fit(clicks())
    counted = [call.args[1] for call in fill.call_args_list if call.args[1].ticks is not None]
    assert sum(examples.batch.size for examples in counted) == ROWS
    assert sum(call.args[2].size for call in update.call_args_list) == ROWS
