"""A Model survives failed calls, interruptions, threads and any number of calls."""

import copy
import signal
import sys
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from itertools import count
from unittest.mock import patch

import numpy as np
import pyarrow as pa
import pyarrow.parquet as pq
import pytest

import trilith
from tests.api.clicks import IDS, SETTINGS, clicks, model_of
from trilith.engine import engine, past_tables
from trilith.ps.shard.progress import Progress

pytestmark = pytest.mark.system

ALL_SETTINGS = {
    **SETTINGS,
    "delay": {"delay": "10m", "statistics": "auto"},
    "recommender": {"kind": "recommender", "label": None},
}


@contextmanager
def ctrl_c_in_push(number):
    """Send SIGINT at the worst time: a shard has the weights of a batch, but not its offsets."""
    calls, advance = count(), Progress.advance

    def interrupted(*arguments, **keywords):
        if next(calls) == number:
            signal.raise_signal(signal.SIGINT)
        advance(*arguments, **keywords)

    before = signal.signal(signal.SIGINT, signal.default_int_handler)
    try:
        with patch.object(Progress, "advance", interrupted):
            yield calls
    finally:
        assert signal.signal(signal.SIGINT, before) is signal.default_int_handler


def without_labels_from(table, row):
    labels = table["click"].to_pylist()[:row] + [None] * (len(table) - row)
    return table.drop_columns("click").append_column("click", pa.array(labels, pa.int8()))


@pytest.mark.slow
@pytest.mark.parametrize("name", ALL_SETTINGS)
@pytest.mark.filterwarnings("ignore:A gap of")
def test_repeating_an_interrupted_call_gives_the_uninterrupted_model(name):
    first = model_of(**ALL_SETTINGS[name], batch_size=64).fit(clicks(300))
    rest = clicks(400, seed=1)
    with ctrl_c_in_push(-1) as pushes:
        whole = copy.deepcopy(first).partial_fit(rest)
    last = next(pushes) - 1
    for number in (0, last * 3 // 4, last):
        model = copy.deepcopy(first)
        with ctrl_c_in_push(number), pytest.raises(KeyboardInterrupt) as caught:
            model.partial_fit(rest)
        done = model.metrics["examples"] - first.metrics["examples"]
        assert f"trained on {done:,} examples" in caught.value.__notes__[0]
        assert model.partial_fit(rest).digest() == whole.digest(), number
        assert model.metrics["examples"] == whole.metrics["examples"]


@pytest.mark.parametrize("kind", ["fm", "deepfm"])
def test_interruption_loses_no_records(kind):
    model, whole = (model_of(kind).fit(clicks(100)) for _ in range(2))
    first, second = clicks(2, seed=1).to_pylist()
    with ctrl_c_in_push(0), pytest.raises(KeyboardInterrupt):
        model.learn_one(first) or model.digest()
    for learner, record in ((model, second), (whole, first), (whole, second)):
        learner.learn_one(record)
    assert (model.digest(), model.metrics["examples"]) == (whole.digest(), 102)


@pytest.mark.parametrize("kept", [100, 10_000])
def test_unusable_data_changes_nothing_even_after_usable_rows(kept, tmp_path, monkeypatch):
    monkeypatch.setattr(engine, "_KEPT_RECORDS", kept)
    model, rest = model_of().fit(clicks(300)), clicks(3_000, seed=1)
    before, bad = (model.digest(), model.metrics), without_labels_from(rest, 1_000)
    pq.write_table(bad, tmp_path / "bad.parquet")
    for data in (bad, tmp_path / "bad.parquet"):
        with pytest.raises(trilith.UnusableDataError, match="The model is unchanged"):
            model.partial_fit(data)
        assert (model.digest(), model.metrics) == before
    whole = model_of().fit(pa.concat_tables([clicks(300), rest]))
    assert model.partial_fit(rest).digest() == whole.digest()


def test_a_failed_call_does_not_silence_the_warnings_of_the_next(tmp_path):
    pq.write_table(clicks(100), tmp_path / "a.parquet")
    model = model_of().fit(tmp_path / "a.parquet")
    with pytest.raises(trilith.UnusableDataError):
        model.partial_fit(without_labels_from(clicks(100, seed=1), 0))
    with pytest.warns(trilith.DataWarning, match="nothing was trained"):
        model.partial_fit(tmp_path / "a.parquet")


@pytest.mark.slow
def test_concurrent_threads_match_single_threaded_results():
    model = model_of(features=[*IDS, "price"]).fit(clicks(500))
    records = clicks(3_000, seed=1).to_pylist()
    expected, interval = [*map(model.predict_one, records)], sys.getswitchinterval()
    sys.setswitchinterval(1e-6)
    try:
        with ThreadPoolExecutor(4) as pool:
            assert [*pool.map(model.predict_one, records)] == expected
            list(pool.map(model.learn_one, records))
    finally:
        sys.setswitchinterval(interval)
    assert model.metrics["examples"] == 3_500


def test_offsets_do_not_grow_with_the_number_of_calls(monkeypatch):
    monkeypatch.setattr(past_tables, "_MOST_TABLES", 5)
    monkeypatch.setattr(past_tables, "_MOST_CALLS", 2)
    model, table = model_of(batch_size=40), clicks(800)
    for at in range(0, 800, 40):
        model.partial_fit(table[at : at + 40])
    assert model.digest() == model_of(batch_size=40).fit(table).digest()
    model, auc = copy.deepcopy(model), model.metrics["auc"]
    for _ in range(10):
        model.partial_fit(table[600:640])
    assert (model.metrics["examples"], model.metrics["auc"]) == (1_200, auc)
    inner = model._fitted.engine
    assert sorted(inner.shards[0].positions().values()) == [40, 40, 320, 800]
    assert len(inner.tables.checkpoint_positions(inner.shards[0])) == 9
    assert not inner.ledger.positions


@pytest.mark.filterwarnings("ignore::trilith.DataWarning")
@pytest.mark.parametrize("keys", [{}, {"metrics": {"impression": "slate"}}])
def test_a_table_sorted_by_label_trains_like_any_other(keys):
    table, test = clicks(3_000), clicks(1_000, seed=1)
    by_label, rate = table.sort_by("click"), np.mean(test["click"])
    expected = model_of(time=None, **keys).fit(table, shuffle=False).metrics["auc"]
    for model in (
        model_of(time=None, **keys).fit(by_label),
        model_of(time=None, **keys).fit(test[:40]).partial_fit(by_label),
    ):
        assert model.metrics["auc"] == pytest.approx(expected, abs=0.02)
        assert model.predict(test).mean() == pytest.approx(rate, abs=0.05)
    unprotected = model_of(time=None, floor=False, **keys).fit(by_label, shuffle=False)
    assert unprotected.predict(test).mean() > 0.8


def test_reshuffled_epochs_count_once_in_the_metrics():
    table, random = clicks(1_000), np.random.default_rng(0)
    model = model_of(time=None, features=[*IDS, "price"]).fit(table)
    auc = model.metrics["auc"]
    model.partial_fit(table.take(random.permutation(1_000)))
    assert (model.metrics["examples"], model.metrics["auc"]) == (2_000, auc)
    model.partial_fit(table, random.permutation(table["click"].to_numpy()))
    assert model.metrics["auc"] < auc - 0.05
