"""Aggregating equal rows into weights keeps a model's predictions, and other weights stay relative."""

import warnings
from unittest.mock import Mock

import numpy as np
import pyarrow as pa
import pyarrow.parquet as pq
import pytest

import trilith
from tests.e2e.jobs import TORCH
from tests.more import extra_cases
from tests.worker.pacing import EveryNth
from trilith.api.model_keys import job_from_keys
from trilith.ingest.sources.memory import MemorySource
from trilith.job.opening import stream as opening
from trilith.job.opening.stream import open_stream
from trilith.job.planner import resolve_plan
from trilith.model.assembly.assemble import concat_batches
from trilith.worker.stream import counts as repeats
from trilith.worker.stream.reader import StreamRequest

pytestmark = pytest.mark.system

# The mean distances from the true rates, and from a model of the single events, whose last steps are noisier.
TOLERANCE, TOLERANCE_OF_EVENTS = 0.032, 0.1
IDS = {"ad": "categorical", "site": "categorical"}
AD, SITE = np.divmod(np.arange(144), 9)
CELLS = pa.table({"ad": AD, "site": SITE})
BANDIT = {"bandit": {"item": "ad", "context_size": 16}}


def aggregated(shown, bias=-0.5):
    """Return the true rates, and a log with a row for each pair and outcome, which is sorted by the outcome."""
    rng = np.random.default_rng(64)
    rates = 1 / (1 + np.exp(-bias - rng.normal(0, 0.7, 16)[AD] - rng.normal(0, 0.5, 9)[SITE]))
    shown = np.exp(rng.uniform(*np.log(shown), len(AD))).astype(int)
    clicks = rng.binomial(shown, rates)
    log = pa.concat_tables([CELLS, CELLS]).append_column("y", [np.repeat([1, 0], len(AD))])
    return rates, log.append_column("n", [np.append(clicks, shown - clicks)])


def fitted(log, weight="n", shuffle=True, **keys):
    with warnings.catch_warnings(record=True) as caught:
        warnings.simplefilter("always")
        keys = {"label": "y", "features": IDS, **keys} | ({"weight": weight} if weight else {})
        model = trilith.Model(**keys).fit(log, shuffle=shuffle)
    return model, " ".join(str(warning.message) for warning in caught)


def error_of(model, rates):
    return np.median(abs(model.predict(CELLS) / rates - 1))


@pytest.mark.parametrize(
    "keys",
    [
        {},
        {"kind": "logistic"},
        {"kind": "fm", "shards": 2},
        {"kind": "fm", "loss": "squared"},
        {"kind": "deepfm"},
        {"kind": "dcn"},
        BANDIT,
        *extra_cases(
            [
                {"kind": "fm", "calibration": {}},
                {"kind": "fm", "grain": "batch"},
                {"kind": "fm", "loss": "poisson"},
                {"kind": "deepfm", "label": ["y", "z"]},
                {"model": TORCH},
            ]
        ),
    ],
    ids=str,
)
def test_aggregating_equal_rows_keeps_the_predictions_and_the_click_rate(keys):
    rates, log = aggregated((30, 150))
    log = log.append_column("z", log["y"])
    whole = log.take(np.arange(len(log)).repeat(log["n"].to_numpy()))
    (plain, _), (counted, warned) = fitted(whole, None, **keys), fitted(log, **keys)
    found = counted.predict(CELLS)
    assert abs(found.T - rates).mean() < TOLERANCE
    assert abs(found - plain.predict(CELLS)).mean() < TOLERANCE_OF_EVENTS
    assert counted.metrics["examples"] == len(log)
    mean = "mean_label" if "loss" in keys else "click_rate"
    assert counted.metrics[mean] == pytest.approx(plain.metrics[mean])
    assert not warned


@pytest.mark.parametrize(
    ("shown", "unit", "shuffle"), [((1, 1e7), 1, False), ((2e3, 5e4), 1e-9, True)]
)
def test_large_counts_give_precise_rates_in_any_order_and_unit(shown, unit, shuffle):
    rates, log = aggregated(shown, bias=-3.5)
    log = log.set_column(3, "n", [log["n"].to_numpy() * unit])
    assert error_of(fitted(log, shuffle=shuffle)[0], rates) < 0.04


def test_bandit_learns_from_four_aggregated_rows_and_other_models_warn():
    log = {"ad": [0, 0, 1, 1], "site": [0] * 4, "y": [1, 0, 1, 0], "n": [1000, 9000, 5000, 5000]}
    assert fitted(log, **BANDIT)[0].predict(log)[::2] == pytest.approx([0.1, 0.5], abs=0.02)
    assert "so few rows" in fitted(log, kind="dcn")[1]
    assert "uses only their ratios" in fitted(log, pairs="auto")[1]


def test_rates_are_learned_from_impressions_and_never_leak_into_metrics():
    rates, log = aggregated((2e3, 5e4))
    clicks, others = log["n"].to_numpy().reshape(2, -1)
    means = CELLS.append_column("n", [clicks + others])
    model, warned = fitted(means.append_column("y", [clicks / (clicks + others)]), loss="squared")
    assert error_of(model, rates) < 0.04
    assert "weight.counts" in warned
    rng = np.random.default_rng(1)
    noise = {"ad": np.arange(200), "site": [0] * 200, "n": rng.integers(1, 50, 200)}
    metrics = fitted(noise | {"y": rng.normal(size=200)}, loss="squared")[0].metrics
    assert metrics["rmse"] > 0.99 * metrics["rmse_of_guessing"]


@pytest.mark.parametrize("ads", [3, 60, 3_000])
@pytest.mark.parametrize("kind", ["classes", "propensities", "values", "balanced", "sampled"])
def test_per_event_weights_are_not_inferred_to_be_counts(ads, kind):
    rng = np.random.default_rng(1)
    y = rng.random(1_000) < 0.2
    weights = {
        "classes": np.where(y, 20, 1),
        "propensities": 1 / rng.uniform(0.01, 1, 1_000),
        "values": rng.integers(1, 1_000, 1_000),
        "balanced": np.where(y, 4, 1) * rng.integers(1, 9, 1_000),
        "sampled": np.where(y, 1, 10) * rng.integers(1, 9, 1_000),
    }
    log = {"ad": rng.integers(ads, size=1_000), "site": rng.integers(9, size=1_000), "y": y}
    log["n"] = weights[kind]
    inferred, relative = fitted(log)[0], fitted(log, {"column": "n", "counts": False})[0]
    np.testing.assert_array_equal(inferred.predict(CELLS), relative.predict(CELLS))


@pytest.mark.parametrize("days", [7, 30])
def test_daily_counts_without_rows_for_zero_are_inferred(days):
    rates, _ = aggregated((1, 2), bias=-3.5)
    rng, cells = np.random.default_rng(1), np.arange(len(AD)).repeat(days)
    shown = np.ceil(rng.lognormal(2, 1.5, len(cells)))
    clicks = rng.binomial(shown.astype(int), rates[cells])
    log = CELLS.take(np.tile(cells, 2)).append_column("y", [np.repeat([1, 0], len(cells))])
    counts = np.append(clicks, shown - clicks)
    log = log.append_column("n", [counts]).filter(counts > 0)
    inferred, warned = fitted(log)
    assert inferred.digest() == fitted(log, {"column": "n", "counts": True})[0].digest()
    assert not warned
    assert "weight.counts: true" in fitted(log.set_column(3, "n", [rng.permutation(log["n"])]))[1]


def test_few_features_balanced_by_chance_do_not_imply_count_weights():
    log = {"ad": [0, 1] * 100, "site": [0] * 200, "y": np.arange(200) % 100 < 48}
    log["n"] = np.arange(1, 201)
    inferred, relative = fitted(log)[0], fitted(log, {"column": "n", "counts": False})[0]
    assert inferred.digest() == relative.digest()


def test_continuous_regression_treats_integer_weights_as_counts_only_for_rates():
    rng = np.random.default_rng(1)
    log = {"x": rng.normal(size=50), "ad": AD[:50], "n": rng.integers(1, 20, 50)}
    keys = {"loss": "squared", "features": {"x": "numeric", "ad": "categorical"}}
    assert "weight.counts" not in fitted(log | {"y": rng.normal(size=50)}, **keys)[1]
    rates = rng.binomial(log["n"], 0.3) / log["n"]
    assert "weight.counts" in fitted(log | {"y": rates}, **keys)[1]


def test_outlier_label_with_a_count_weight_does_not_skew_predictions():
    means = AD / 4 + SITE / 9
    labels = np.where(np.arange(144) == 70, 1e7, means)
    log = {"ad": AD, "site": SITE, "y": labels, "n": 20 + np.arange(144) % 30}
    model, _ = fitted(log, loss="squared")
    assert abs(model.predict(CELLS) - means).max() < 0.1


@pytest.mark.parametrize("unit", [1, 1e13])
def test_the_metrics_keep_the_ratios_of_extreme_counts(unit):
    rates = np.append(1e-30, np.linspace(0.1, 0.5, 19))
    log = {"ad": np.arange(40) % 20, "site": [0] * 40, "y": np.arange(40) < 20}
    log["n"] = unit * np.append(rates, 1 - rates)
    model, _ = fitted(log, {"column": "n", "counts": None if unit == 1 else True})
    assert model.metrics["click_rate"] == pytest.approx(rates.mean(), rel=1e-3)


def test_weights_declared_as_counts_are_used_as_counts_even_on_two_rows():
    log = {"ad": [0, 1], "site": [0, 0], "y": [1, 0], "n": [100, 100]}
    high, low = fitted(log, {"column": "n", "counts": True})[0].predict(log)
    assert low < 0.05 < 0.95 < high


def test_source_that_cannot_be_reread_repeats_examples_within_each_batch(monkeypatch):
    monkeypatch.setattr(MemorySource, "may_grow", True)
    rates, log = aggregated((2e3, 5e4), bias=-3.5)
    model, _ = fitted(log)
    assert error_of(model, rates) < 0.04
    assert model.metrics["normalized_entropy"] < 1.5
    # A batch cannot tell the unit of fractions, which must be the same in all batches.
    log = log.set_column(3, "n", [log["n"].to_numpy() / 7e3])
    assert fitted(log)[0].digest() == fitted(log, {"column": "n", "counts": False})[0].digest()


def job_keys(folder, **keys):
    return {
        "job": "counts",
        "source": {"format": "parquet", "path": str(folder)},
        "label": {"column": "y"},
        "weight": {"column": "n"},
        "features": [{"name": name, "kind": kind} for name, kind in IDS.items()],
        "model": {"kind": "fm"},
        **keys,
    }


def daily(log, day):
    by_features = log.sort_by([("ad", "ascending"), ("site", "ascending")])
    return by_features.append_column("at", [[1_700_000_000 + 86_400 * day] * len(log)])


def test_restart_trains_on_each_example_once_and_never_before_its_day(tmp_path, monkeypatch):
    monkeypatch.setattr(repeats, "_BLOCK", 400)
    _, log = aggregated((5, 100))
    flipped = log.set_column(0, "ad", [log["ad"].to_numpy() + 100])
    pq.write_table(pa.concat_tables([daily(log, 0), daily(flipped, 1)]), tmp_path / "log.parquet")
    plan = resolve_plan(
        job_from_keys(job_keys(tmp_path, event_time={"column": "at", "unit": "s"}), tmp_path)
    )
    [name] = plan.source.partitions()

    def trained(begin, end):
        until = {name: end}
        [(_, stream)] = open_stream(plan, StreamRequest([name], [{name: begin}], until=until))
        return concat_batches([prepared.batch for prepared in stream])

    def examples(batch):
        ids = [column.fids for column in batch.columns.values()]
        return sorted(zip(*ids, batch.labels, batch.weights, strict=True))

    whole = trained(0, 576)
    assert whole.weights.sum() == pytest.approx(2 * log["n"].to_numpy().sum())
    assert examples(concat_batches([trained(0, 333), trained(333, 576)])) == examples(whole)
    assert len(set(trained(0, 288).columns["ad"].fids)) == 16


def test_restart_produces_the_same_batches(tmp_path):
    _, log = aggregated((5, 40))
    pq.write_table(daily(log, 0), tmp_path / "log.parquet")
    plan = resolve_plan(job_from_keys(job_keys(tmp_path, train={"batch_size": 100}), tmp_path))
    [name] = plan.source.partitions()

    def cuts(begin):
        [(_, stream)] = open_stream(plan, StreamRequest([name], [{name: begin}]))
        return [(prepared.records.begin, prepared.batch.size) for prepared in stream]

    whole = cuts(0)
    assert 0 < whole[3][0] < 100
    assert cuts(whole[3][0]) == whole[3:]


def test_skipped_records_do_not_reread_a_block_or_reset_event_time(tmp_path, monkeypatch):
    _, log = aggregated((5, 40))
    pq.write_table(daily(log, 0), tmp_path / "log.parquet")
    keys = job_keys(tmp_path, train={"batch_size": 16}, event_time={"column": "at", "unit": "s"})
    keys["source"]["shuffle"] = False  # the skipped offsets below are rows of the file
    plan = resolve_plan(job_from_keys(keys, tmp_path))
    [name] = plan.source.partitions()
    monkeypatch.setattr(opening, "reread_span", read := Mock(wraps=opening.reread_span))
    skips = {name: ((50, 100), (200, 288))}
    [(_, stream)] = open_stream(plan, StreamRequest([name], [{}], skips))
    batch = concat_batches([prepared.batch for prepared in stream])
    assert read.call_count == 1
    assert set(batch.event_ts_us) == {1_700_000_000 * 10**6}
    counts = daily(log, 0)["n"].to_numpy()
    assert batch.weights.sum() == pytest.approx(counts[:50].sum() + counts[100:200].sum())


def test_multiple_workers_learn_click_rates_from_aggregated_rows(tmp_path):
    rates, log = aggregated((300, 600))
    for part in range(3):
        pq.write_table(daily(log, 0)[96 * part : 96 * part + 96], tmp_path / f"{part}.parquet")
    train = {"workers": 3, "active_workers": "all", "shards": 2}
    job = trilith.Job(job_keys(tmp_path, train=train, event_time={"column": "at", "unit": "s"}))
    job.train()
    assert error_of(job.model, rates) < 0.08


def test_worker_that_takes_turns_forgets_the_blocks_that_others_end(tmp_path, monkeypatch):
    monkeypatch.setattr(repeats, "_BLOCK", 8)
    monkeypatch.setattr(repeats, "_RECENT_BATCHES", 2)
    pq.write_table(daily(aggregated((5, 100))[1], 0), tmp_path / "log.parquet")
    keys = job_keys(tmp_path, event_time={"column": "at", "unit": "s"}, train={"batch_size": 4})
    keys["source"]["shuffle"] = False  # blocks this small show counts only in the file's order
    plan, made, apply_to = (
        resolve_plan(job_from_keys(keys, tmp_path)),
        [],
        repeats.Counting.apply_to,
    )
    monkeypatch.setattr(
        repeats.Counting, "apply_to", lambda own, stream: made.append(own) or apply_to(own, stream)
    )
    request = StreamRequest(plan.source.partitions(), [{}], pacing=EveryNth(2, 0))
    [(_, stream)] = open_stream(plan, request)
    assert sum(prepared.replayed for prepared in stream) > 0
    assert len(made[0]._blocks) == 2
