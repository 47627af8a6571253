"""A replay with delayed labels predicts each example at its event time, and trains when its label arrives."""

import json
import shutil
import threading
from typing import get_args

import numpy as np
import pyarrow as pa
import pyarrow.parquet as pq
import pytest
from typer.testing import CliRunner

from tests.conditions import until
from tests.e2e.closed_loop.test_closed_loop import LOOP
from tests.e2e.closed_loop.test_counted_loop import REMEMBERED, inputs_of
from tests.e2e.jobs import write_job
from tests.e2e.serving import serving
from tests.more import extra_cases
from trilith.base.clock import SystemClock
from trilith.cli.app import app
from trilith.cluster.fleet.local.run import LocalRun
from trilith.ingest.errors import SourceError
from trilith.ingest.events_service.client import EventsClient
from trilith.ingest.joiner.delayed import KNOWN, delay_column
from trilith.ingest.sources.log_source import LogSource
from trilith.job import load_job
from trilith.job.errors import JobFileError
from trilith.job.planner import resolve_plan
from trilith.job.recipe.delay import delayed_examples_folder as waiting_folder_of
from trilith.job.warmup import ProcessRole, warm_up
from trilith.ps.server.warmup import warm_up as warm_up_shard
from trilith.serving.client import PredictClient
from trilith.worker.learning import delayed_labels, enrichment, served_values
from trilith.worker.stream import delayed, waiting_folder

pytestmark = pytest.mark.system

BEGIN_S, US = 1_700_000_000, 1_000_000
KNOWN_AT = {"column": "click", "known_at": "known"}
WITH_STATE = {"features": REMEMBERED[:3], "statistics": "auto", "model": {"kind": "deepfm"}}


def clicks(n=3_000, most_delay_s=2_000, seed=0):
    """Return a log with random labels, which arrive in random order."""
    rng = np.random.default_rng(seed)
    ts = BEGIN_S + 3 * np.arange(n)
    columns = {"user_id": rng.integers(30, size=n), "item_id": rng.integers(40, size=n)}
    known = ts + rng.integers(most_delay_s + 1, size=n)
    return pa.table({**columns, "ts": ts, "known": known, "click": rng.integers(2, size=n)})


def plan_of(folder, log=None, **sections):
    if log is not None:
        pq.write_table(log, folder / "log.parquet")
    keys = {
        "source": {"format": "parquet", "path": "*.parquet"},
        "event_time": {"column": "ts", "unit": "s"},
        "label": KNOWN_AT,
    }
    return resolve_plan(load_job(write_job(folder, **{**keys, **sections})))


class Replay:
    """A finished or stopped run, and its examples in the order of training."""

    def __init__(self, plan, stop_after=None, before_close=list):
        self.offsets, self.known_us, self.served, self.inputs = [], [], [], []
        stop, lock = threading.Event(), threading.Lock()

        def observe(records, batch, probabilities):
            with lock:
                self.offsets += records.sources()[1].tolist()
                self.known_us += delay_column(records.columns, KNOWN).tolist()
                self.served += probabilities.tolist()
                self.inputs += inputs_of(batch)
            if stop_after is not None and len(self.offsets) >= stop_after:
                stop.set()

        with LocalRun(plan, clock=SystemClock(), serve=False, on_batch=observe) as run:
            self.progress = run.run(stop)
            self.digest, self.metrics = run.digest(), run.metrics
            self.outcomes = run.coordinator.job.members.merged_state().outcomes
            self.last = before_close()

    def by_record(self, values):
        return [values[at] for at in np.argsort(self.offsets, kind="stable")]


def test_each_record_is_trained_on_once_when_its_label_arrives(tmp_path):
    log = clicks()
    run = Replay(plan_of(tmp_path, log))
    assert sorted(run.offsets) == list(range(len(log)))
    assert run.known_us == sorted(run.known_us)
    assert [us // US for us in run.by_record(run.known_us)] == log["known"].to_pylist()
    assert (run.progress.examples, run.progress.passed_over, run.progress.late) == (len(log), 0, 0)
    assert run.progress.event_ts_us <= log["ts"][-1].as_py() * US
    labels, served = log["click"].to_numpy(), np.array(run.by_record(run.served))
    assert run.progress.log_loss == pytest.approx(
        -np.log(np.where(labels, served, 1 - served)).mean(), abs=1e-6
    )
    assert sum(window.metrics.examples for window in run.metrics.windows()) == len(log)


@pytest.mark.slow
@pytest.mark.parametrize("most_delay_s", [0, 2_000])
def test_no_prediction_depends_on_a_label_that_had_not_arrived(tmp_path, most_delay_s):
    log, now_s = clicks(1_500, most_delay_s), BEGIN_S + 3_000
    ts, known, labels = (log[name].to_numpy() for name in ("ts", "known", "click"))
    flipped = np.where((known > now_s) | (ts >= now_s), 1 - labels, labels)
    runs = [
        Replay(plan_of(tmp_path, table, **WITH_STATE))
        for table in (log, log.set_column(4, "click", pa.array(flipped)))
    ]
    first, second = (np.array(run.by_record(run.served)) for run in runs)
    assert (first == second)[ts <= now_s].all()
    assert (first != second)[ts > now_s + 1_000].all()


@pytest.mark.slow
@pytest.mark.parametrize("delay", ["0s", *extra_cases(["10m"]), "30d"])
def test_random_labels_have_an_auc_of_one_half(tmp_path, delay):
    label = {"column": "click", "delay": delay}
    run = Replay(plan_of(tmp_path, clicks(6_000), label=label, **WITH_STATE))
    assert run.progress.auc == pytest.approx(0.5, abs=0.025)


@pytest.mark.slow
def test_short_delay_barely_hurts_and_a_long_delay_hides_drift(tmp_path):
    log = clicks(6_000)
    phases = (log["item_id"].to_numpy() % 2 + np.arange(len(log)) // 1_000) % 2
    log = log.set_column(4, "click", pa.array(phases))
    at_once, short, long = (
        Replay(plan_of(tmp_path, log, label={"column": "click", "delay": delay})).progress.auc
        for delay in ("0s", "1m", "50m")
    )
    assert at_once - 0.1 < short < at_once
    assert long < 0.5 < short


@pytest.mark.slow
@pytest.mark.parametrize("shards", [1, *extra_cases([2])])
def test_resumed_replay_matches_an_uninterrupted_replay(tmp_path, shards):
    sections = {**WITH_STATE, "train": {"shards": shards}}
    whole = Replay(plan_of(tmp_path, clicks(), **sections))
    sections["store"] = {"url": "kept"}
    parts = [Replay(plan_of(tmp_path, **sections), stop) for stop in (700, 700, None)]
    assert sum(len(part.offsets) for part in parts) == len(whole.offsets)
    assert [p for part in parts for p in part.served] == whole.served
    assert parts[-1].digest == whole.digest
    assert parts[-1].metrics.to_dict() == whole.metrics.to_dict()


@pytest.mark.slow
def test_a_shard_that_is_killed_twice_loses_and_repeats_nothing(tmp_path):
    sections = {**WITH_STATE, "train": {"shards": 2}}
    whole, kills = Replay(plan_of(tmp_path, clicks(), **sections)), [2_000, 1_000]
    seen = []

    def observe(records, batch, _):
        seen.extend(records.sources()[1].tolist())
        if kills and len(seen) >= kills[-1]:
            [instance] = run.fleet.instances(len(kills) - 1)
            kills.pop()
            instance.kill()
            threading.Thread(target=run.fleet.restart, args=(instance,)).start()

    plan = plan_of(tmp_path, **sections, store={"url": "kept"})
    with LocalRun(plan, clock=SystemClock(), serve=False, on_batch=observe) as run:
        progress = run.run()
    assert not kills
    assert seen == whole.offsets
    assert (progress.rows, progress.quarantined) == (whole.progress.rows, {})


def test_every_process_warms_up_for_a_stacked_model(tmp_path):
    plan = plan_of(tmp_path, clicks(1_000), **WITH_STATE, train={"standbys": 1})
    assert {"quantiles", "stacking"} <= {variable.name for variable in plan.shards[0].dense}
    warm_up_shard(plan.shards[0])
    for role in get_args(ProcessRole):
        warm_up(plan, role)
    assert Replay(plan).progress.examples == 1_000


def test_max_examples_counts_impressions_and_pending_labels_survive_a_resume(tmp_path):
    log, store = clicks(), {"url": "kept"}
    first = Replay(plan_of(tmp_path, log, store=store, train={"max_examples": 1_000}))
    due = np.flatnonzero(log["known"].to_numpy()[:1_000] <= log["ts"][1_000].as_py())
    assert sorted(first.offsets) == due.tolist()
    with pytest.raises(SourceError, match=f"{1_000 - len(due)} labels are still waiting"):
        Replay(plan_of(tmp_path, store=store, label={"column": "click"}))
    rest = Replay(plan_of(tmp_path, store=store))
    assert sorted(first.offsets + rest.offsets) == list(range(len(log)))


def test_a_log_that_grows_after_its_end_is_trained_on_once(tmp_path):
    rows, offsets = [json.dumps(row) + "\n" for row in clicks().to_pylist()], []
    sections = {"source": {"format": "jsonl", "path": "log.jsonl"}, "store": {"url": "kept"}}
    (tmp_path / "log.jsonl").write_text("".join(rows[:500]))
    plain = plan_of(tmp_path, **sections, label={"column": "click"})
    with LocalRun(plain, clock=SystemClock(), serve=False) as run:
        run.run()
    for size, most in ((1_500, None), (3_000, 1_800), (3_000, None), (3_000, None)):
        (tmp_path / "log.jsonl").write_text("".join(rows[:size]))
        run = Replay(plan_of(tmp_path, **sections, train={"max_examples": most}))
        offsets += run.offsets
    assert sorted(offsets) == list(range(500, 3_000))
    assert not run.progress.quarantined


def test_labels_whose_served_features_are_lost_are_quarantined(tmp_path):
    store = {"url": "kept"}
    first = Replay(plan_of(tmp_path, clicks(), store=store, train={"max_examples": 1_000}))
    shutil.rmtree(tmp_path / "kept" / "waiting")
    rest = Replay(plan_of(tmp_path, store=store, train={"max_unusable": None}))
    assert sorted(rest.offsets) == list(range(1_000, 3_000))
    assert rest.progress.quarantined == {enrichment.NOT_SERVED: 1_000 - len(first.offsets)}


def test_served_features_are_retained_until_no_checkpoint_needs_them(tmp_path, monkeypatch):
    for module in (waiting_folder, served_values, delayed_labels):
        monkeypatch.setattr(module, "SEGMENT_RECORDS", 1_000)
    plan = plan_of(tmp_path, clicks(), store={"url": "kept"})
    Replay(plan)
    folder, [name] = waiting_folder_of(plan), plan.source.partitions()
    folder.retain_from({name: 3_000, f"{name}#labels": 999})
    assert len([*folder.partition_folder(name).glob("*.*")]) == 2 * 3
    folder.retain_from({name: 3_000, f"{name}#labels": 3_000})
    assert [file.name for file in folder.partition_folder(name).iterdir()] == ["ends"]


@pytest.mark.slow
def test_spilling_to_disk_changes_nothing_and_is_cleaned_up(tmp_path, monkeypatch):
    log = clicks(20_000, 20_000)
    expected = Replay(plan_of(tmp_path, log))
    monkeypatch.setattr(delayed, "MEMORY_BYTES", 0)
    for module in (waiting_folder, served_values, delayed_labels):
        monkeypatch.setattr(module, "SEGMENT_RECORDS", 1_000)
    plan = plan_of(tmp_path)
    files = plan.train.waiting.partition_folder(*plan.source.partitions())
    run = Replay(plan, before_close=lambda: [int(path.stem) for path in files.glob("*.done")])
    assert run.served == expected.served
    assert min(run.last) >= 8
    assert not files.parent.exists()


@pytest.mark.slow
def test_several_workers_never_see_future_labels(tmp_path):
    """Each file is one period, and its labels arrive during the next file."""
    log = clicks(4_000)
    # Events of the same two-second time bucket are not ordered among workers.
    ts = BEGIN_S + 4 * np.arange(len(log))
    known = ts + 2 + 4 * np.random.default_rng(0).integers(500, size=len(log))
    log = log.set_column(2, "ts", pa.array(ts)).set_column(3, "known", pa.array(known))
    for number in range(4):
        pq.write_table(log.slice(1_000 * number, 1_000), tmp_path / f"{number}.parquet")
    sections = {"statistics": {"of": ["item"], "windows": ["7d"]}}
    single, several = (
        Replay(plan_of(tmp_path, **sections, train={"workers": n, "shards": n})) for n in (1, 3)
    )
    names = plan_of(tmp_path, **sections).examples.features.layout.numbers
    at = names.index("item click count 1w")

    def counts(run):
        keys = zip(run.offsets, run.known_us, strict=True)
        found = sorted(zip(keys, (dense for _, dense in run.inputs), strict=True))
        return np.array([np.frombuffer(dense, np.float32)[at] for _, dense in found])

    assert several.progress.examples == len(log)
    assert (counts(several) <= counts(single)).all()
    assert np.mean(counts(several) == counts(single)) > 0.8


def test_bad_records_and_duplicates_are_counted_once(tmp_path):
    rows = [{**row, "id": at} for at, row in enumerate(clicks(400, 100).to_pylist())]
    rows[10]["known"], rows[20]["known"], rows[30]["known"] = None, "soon", BEGIN_S - 5
    rows[40]["click"], rows[50]["ts"], rows[61]["id"], rows[300]["id"] = "?", "?", 60, 60
    (tmp_path / "log.jsonl").write_text("".join(json.dumps(row) + "\n" for row in rows))
    source = {"format": "jsonl", "path": "log.jsonl", "unique": "id"}
    run = Replay(plan_of(tmp_path, source=source, train={"quarantine": "bad.txt"}, **WITH_STATE))
    assert sorted({*range(400)} - {*run.offsets}) == [10, 20, 30, 40, 50, 61, 300]
    assert (run.progress.examples, run.progress.repeated, run.progress.passed_over) == (393, 2, 0)
    shown = {"predicted": 393, "quarantined": 5, "duplicate": 2}
    assert run.outcomes == {**shown, "trained": 393, "skipped": 7}
    bad = [json.loads(line) for line in (tmp_path / "bad.txt").read_text().splitlines()]
    assert [record["offset"] for record in bad] == [10, 20, 30, 40, 50]
    assert bad[0]["reason"] == "label.known_at is missing"
    assert "@trilith" not in str(bad)
    both = Replay(plan_of(tmp_path, source=source, label={**KNOWN_AT, "delay": "1m"}))
    for at, known_us in zip(both.offsets, both.known_us, strict=True):
        assert known_us == max(rows[at]["ts"] + 60, rows[at]["known"] or 0) * US
    assert 10 in both.offsets


def test_validate_warns_if_only_positives_have_a_label_time(tmp_path):
    log = clicks(400)
    known = pa.array(log["known"].to_numpy(), mask=log["click"].to_numpy() == 0)
    plan_of(tmp_path, log.set_column(3, "known", known))
    result = CliRunner().invoke(app, ["job", "validate", str(tmp_path / "job.yaml")])
    assert result.exit_code != 0
    assert "also set label.delay" in " ".join(result.output.split())


def test_one_wrong_event_time_does_not_release_labels_early(tmp_path):
    log = clicks()
    ts = log["ts"].to_numpy().copy()
    ts[1_000] += 400 * 86_400
    label = {"column": "click", "delay": "1h"}
    run = Replay(plan_of(tmp_path, log.set_column(2, "ts", pa.array(ts)), label=label))
    assert (run.progress.examples, run.progress.retimed) == (len(log), 1)
    assert max(run.known_us) == (ts[-1] + 3_600) * US


def test_a_burst_of_labels_is_shuffled_but_slates_stay_together(tmp_path):
    log = clicks(1_000)
    log = log.set_column(3, "known", pa.array([BEGIN_S + 86_400] * len(log)))
    log = log.append_column("request", pa.array(np.arange(len(log)) // 5))
    run = Replay(plan_of(tmp_path, log, train={"metrics": {"impression": "request"}}))
    slates = np.reshape(run.offsets, (-1, 5))
    assert (np.diff(slates) == 1).all()
    assert abs(np.corrcoef(slates[:, 0], np.arange(len(slates)))[0, 1]) < 0.25


def test_replay_supports_lists_several_labels_and_sampled_negatives(tmp_path):
    log, rng = clicks(600), np.random.default_rng(1)
    lists = {"item_id": rng.integers(9, size=(600, 3)), "click": rng.integers(2, size=(600, 3))}
    listed = pa.table(
        {**log.to_pydict(), **{name: values.tolist() for name, values in lists.items()}}
    )
    sections = {"explode": {"columns": ["item_id", "click"]}, "statistics": "auto"}
    whole = Replay(plan_of(tmp_path, listed, **sections))
    assert sorted(whole.offsets) == np.repeat(np.arange(600), 3).tolist()
    sampled = Replay(plan_of(tmp_path, **sections, negatives={"keep": 0.3}))
    assert 900 < len(sampled.offsets) < 1_400
    inputs = [
        {repr(pair) for pair in zip(run.offsets, run.inputs, strict=True)}
        for run in (sampled, whole)
    ]
    assert inputs[0] < inputs[1]
    labels = [
        {"column": "click", "delay": "1m"},
        {"column": "user_id", "loss": "squared", "delay": "5m"},
    ]
    heads = Replay(plan_of(tmp_path, log, label=None, labels=labels, model={"kind": "deepfm"}))
    assert heads.known_us == [(ts + 300) * US for ts in log["ts"].to_pylist()]
    assert np.isfinite(heads.served).all()


@pytest.mark.parametrize("processes", [1, *extra_cases([2])])
def test_compare_scores_each_model_as_train_does(tmp_path, processes):
    expected = [
        Replay(
            plan_of(tmp_path, clicks(1_000), statistics="auto", model={"kind": "fm", "dim": dim})
        ).digest
        for dim in (2, 4)
    ]
    words = [
        "compare",
        tmp_path / "job.yaml",
        "--vary",
        "model.dim=2,4",
        "--all",
        "--digest",
        "--no-report",
    ]
    words += ["--processes", processes, "--json", tmp_path / "found.json"]
    result = CliRunner().invoke(app, [*map(str, words)])
    assert result.exit_code == 0, result.output
    assert all(digest in (tmp_path / "found.json").read_text() for digest in expected)


@pytest.mark.parametrize(
    ("sections", "message"),
    [
        ({"event_time": None}, "needs timestamps"),
        ({"label": {"column": "click", "known_at": "knwon"}}, "label.known_at.*did you mean known"),
        ({"train": {"replay": 0.1}}, "join, stages or train.replay"),
        ({"train": {"max_drift": "1d"}}, "labels from the future"),
        ({"store": {"url": "s3://bucket/model"}}, "must be a folder"),
        (LOOP | {"label": KNOWN_AT}, "cannot be combined with join"),
    ],
)
def test_jobs_that_cannot_be_replayed_are_rejected(tmp_path, sections, message):
    with pytest.raises(JobFileError, match=f"(?s){message}"):
        plan_of(tmp_path, clicks(10), **sections)


@pytest.mark.slow
def test_the_replay_has_the_examples_and_metrics_of_the_closed_loop(tmp_path):
    """Each request is sent as soon as the labels of the previous one are trained on and served."""
    rng, size, window_s, log = np.random.default_rng(0), 64, 1_800, []
    model = {"features": REMEMBERED[:3], "statistics": {"of": ["user", "item"]}}
    model |= {
        "model": {"kind": "deepfm"},
        "train": {"batch_size": size, "metrics": {"impression": "request_id"}},
    }
    join = {"labels": {"click": {"window": f"{window_s}s"}}, "lateness": "1s", "idle": "1h"}
    serve = {**LOOP["serve"], "impressions": {"item": "item_id"}}
    inputs, served = [], []

    def observe(records, batch, probabilities):
        inputs.extend(inputs_of(batch))
        served.extend(probabilities.tolist())
        log.extend(records.columns.to_pylist())

    def logged():
        source = LogSource(tmp_path / "events" / "impressions", follow=False)
        return sum(source.count_records(name) for name in source.partitions())

    job = write_job(tmp_path, **{**LOOP, **model, "join": join, "serve": serve})
    with (
        serving(resolve_plan(load_job(job), follow=True), on_batch=observe) as run,
        PredictClient(run.addresses, timeout_s=60.0) as predict,
        EventsClient(run.events_address) as events,
    ):
        for number in range(6):
            now_us, items = (BEGIN_S + window_s * number) * US, rng.permutation(80)[:size].tolist()
            # A request that is reported as unused only moves the joiner's clock.
            tick = {
                "request_id": f"tick-{number}",
                "item": 0,
                "item_id": 0,
                "user_id": 0,
                "action": "unused",
            }
            events.append("actions", {**tick, "event_ts_us": now_us})
            events.flush()
            candidates = [{"item_id": item} for item in items]
            response = predict.predict({"user_id": number % 2}, candidates, event_ts_us=now_us)
            action = {"request_id": response.request_id, "action": "click"}
            for item in np.array(items)[np.argsort(-response.probabilities, kind="stable")]:
                if item % 4 == 0:
                    events.append(
                        "actions",
                        {**action, "item": int(item), "event_ts_us": now_us + window_s * US},
                    )
            events.flush()
            until(lambda: logged() >= (size + 1) * number + size, "the impressions are logged")  # noqa: B023
            for stream in ("impressions", "actions"):
                events.append(stream, {**tick, "event_ts_us": now_us + (window_s + 10) * US})
            events.flush()
            until(lambda: len(served) == size * (number + 1), "the labels are trained on")  # noqa: B023
            # The version that is being published now may lack the last push.
            epoch = run.fleet.instances(0)[0].port.hello().cursor.epoch + 2
            until(lambda: min(run.target.status().replicas[0].epochs) >= epoch, "they are served")  # noqa: B023
    live = run.metrics

    names = ("request_id", "user_id", "item_id", "click", "event_ts_us")
    table = pa.table({name: [row[name] for row in log] for name in names})
    time, label = (
        {"column": "event_ts_us", "unit": "us"},
        {"column": "click", "delay": f"{window_s}s"},
    )
    replay = Replay(plan_of(tmp_path, table, **model, event_time=time, label=label))
    assert replay.inputs == inputs
    assert replay.served == pytest.approx(served, abs=1e-5)
    assert len({round(p, 3) for p in served}) > 30
    for name in ("examples", "log_loss", "auc"):
        assert getattr(replay.metrics.totals(), name) == pytest.approx(
            getattr(live.totals(), name), abs=1e-4
        )
