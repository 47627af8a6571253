"""Model.predict_one and Model.learn_one."""

from datetime import UTC, datetime

import numpy as np
import pyarrow as pa
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

import trilith
from tests.api.clicks import BEGIN_S, IDS, SETTINGS, clicks, model_of
from trilith.api.inline.plain_records import PlainRecords
from trilith.ingest.events_service.python_records import values_to_column
from trilith.model.columns.missing import USUAL
from trilith.model.columns.times import parse_times, scalar_time_us
from trilith.model.columns.values import to_identifiers
from trilith.model.fids import column_fids, value_identity

pytestmark = pytest.mark.system

ODD_IDS = [*USUAL, "", "12", "12.0", "012", "-0", "1e+20", "True", "true", "a\0b", "é", 2**70]
any_id = (
    st.none()
    | st.booleans()
    | st.integers(-(2**65), 2**65)
    | st.floats()
    | st.text(max_size=5)
    | st.sampled_from(ODD_IDS)
    | st.integers(-5, 5).map(np.int64)
)


def predict_then_learn(model, records, label="click"):
    found = []
    for record in records:
        found.append(model.predict_one(record))
        model.learn_one(record, record[label])
    return found


@settings(max_examples=1_800)
@given(any_id)
def test_python_value_gets_the_same_feature_id_as_in_a_column(value):
    expected = int(column_fids(np.uint64(0), to_identifiers(values_to_column("id", [value]))[0])[0])
    assert value_identity(value) in (expected, None)
    assert value_identity(value) is not None or not value.isprintable()


@settings(max_examples=1_200)
@given(
    st.integers(-5, 10**15)
    | st.integers(0, 10**10).map(float)
    | st.datetimes(timezones=st.none() | st.just(UTC)),
    st.sampled_from(["auto", "s", "ms", "us"]),
)
def test_python_value_gets_the_same_event_time_as_in_a_column(value, unit):
    assert scalar_time_us(value, unit) in (None, int(parse_times(pa.array([value]), unit)[0]))
    assert scalar_time_us(BEGIN_S, "auto") == BEGIN_S * 10**6


@pytest.mark.slow
@pytest.mark.parametrize(
    "keys",
    [
        {"kind": "logistic"},
        {"features": [*IDS, "price"], "initial_bias": -1.0},
        {"features": {"user": {"ttl": "5m"}, "item": {"admission": {"probability": 0.3}}}},
        {"label": "price", "loss": "squared", "time": None},
        {"loss": "fake_negative_weighted"},
        {"features": [*IDS, "price"], "pairs": "auto"},
        {"features": {"user": {"ttl": "5m"}, "item": {}}, "pairs": "auto"},
    ],
    ids=str,
)
def test_fast_path_trains_the_same_model_as_the_general_path(keys, monkeypatch):
    # Pair counts and numbers go into a regression that is solved again after 256 records.
    rows = 300 if "pairs" in keys or "price" in keys.get("features", ()) else 150
    records, label = clicks(rows).to_pylist(), keys.get("label", "click")
    for at, odd in enumerate(ODD_IDS):
        records[3 * at + 1] |= {"user": odd, "item": None if at % 2 else 1.5}
    fast = model_of(**keys)
    predicted = predict_then_learn(fast, records, label)
    assert fast._fitted.single_record_runner._plain is not None
    monkeypatch.setattr(PlainRecords, "from_engine", lambda *_: None)
    general = model_of(**keys)
    np.testing.assert_allclose(predicted, predict_then_learn(general, records, label), rtol=2e-5)
    assert fast.digest() == general.digest()
    assert fast.metrics["examples"] == general.metrics["examples"] == rows
    assert fast.metrics["calibration"] == general.metrics["calibration"]


def test_the_fast_path_evicts_the_same_pair_counts_if_event_times_are_equal(monkeypatch):
    records = [
        {"user": at if at % 3 else at % 30, "item": at, "ts": BEGIN_S, "click": at % 2}
        for at in range(500)
    ]

    def trained():
        model = model_of("logistic", pairs={"max_rows": 1_000})
        predict_then_learn(model, records)
        return model

    fast = trained()
    assert fast._fitted.single_record_runner._plain is not None
    monkeypatch.setattr(PlainRecords, "from_engine", lambda *_: None)
    assert fast.digest() == trained().digest()


@pytest.mark.slow
@pytest.mark.parametrize("name", SETTINGS)
@pytest.mark.filterwarnings("ignore:train.passes is ignored")
@pytest.mark.filterwarnings("ignore:A gap of")
def test_single_records_mix_with_tables(name):
    model, later = model_of(**SETTINGS[name]).fit(clicks(2_000)), clicks(40, seed=20)
    for at, record in enumerate(later.to_pylist()):
        found = model.predict_one(record)
        found = list(found.values()) if isinstance(found, dict) else found
        np.testing.assert_allclose(found, model.predict(later.slice(at, 1))[0], rtol=1e-5)
        model.learn_one(record)
    before = model.metrics["examples"]
    assert model.partial_fit(clicks(40, seed=21)).metrics["examples"] >= before + 40 >= 2_080


def test_a_caller_can_reuse_one_dict_for_all_records():
    reusing, other, reused = model_of(pairs="auto"), model_of(pairs="auto"), {}
    for record in clicks(50).select([*IDS, "click"]).to_pylist():
        label = record.pop("click")
        reusing.predict_one(reused or record)
        reused |= record
        reusing.learn_one(reused, label)
        other.learn_one(record, label)
        assert reused == record
    assert reusing.digest() == other.digest()
    assert reusing.metrics["log_loss"] == other.metrics["log_loss"]


def test_prediction_does_not_change_the_model():
    model = model_of().fit(clicks(500))
    digest = model.digest()
    model.predict_one({"user": 10**6, "item": "new", "ts": 2 * BEGIN_S})
    assert model.digest() == digest


@pytest.mark.slow
@pytest.mark.parametrize(("kind", "rows"), [("logistic", 1_500), ("dcn", 600)])
def test_numeric_features_are_normalized_for_single_records(kind, rows):
    model = model_of(kind, features=["item", "price"])
    for record in clicks(rows).to_pylist():
        model.learn_one(record)
    predicted = model.predict({"item": ["item-2"] * 4, "price": [4.0, 12.0, 40.0, 120.0]})
    assert (np.diff(predicted) < -0.02).all()


@pytest.mark.parametrize(
    "change", [{"click": 4}, {"click": None}, {"price": "cheap"}, {"user": [1, 2]}, {"ts": "soon"}]
)
def test_an_invalid_record_is_rejected_and_changes_nothing(change):
    model, record = model_of(features=[*IDS, "price"]), clicks(1).to_pylist()[0]
    model.learn_one(record)
    digest = model.digest()
    with pytest.raises(trilith.RecordsError, match=next(iter(change))):
        model.learn_one(record | change)
    assert model.digest() == digest


def test_one_wrong_timestamp_expires_nothing_but_a_real_gap_does():
    model = model_of(features={"user": {"ttl": "1d"}})
    far = datetime(2040, 1, 1, tzinfo=UTC)
    for user, time in enumerate([BEGIN_S, far, BEGIN_S + 1, None]):
        model.learn_one({"user": user, "ts": time}, 1)
    assert (model.embeddings("user").num_rows, model.metrics["retimed"]) == (4, 1)
    for user in (8, 9):
        model.learn_one({"user": user, "ts": far}, 1)
    assert model.embeddings("user")["id"].to_pylist() == [9]
