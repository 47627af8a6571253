"""trilith.Model takes a label delay, as a job does."""

import numpy as np
import pyarrow.parquet as pq
import pytest

import trilith
from tests.e2e.modeling.test_label_delay import clicks
from tests.more import extra_cases

pytestmark = pytest.mark.system

IDS = {"user_id": "categorical", "item_id": "categorical"}


def model_of(**keys):
    return trilith.Model("fm", label="click", time="ts", features=IDS, statistics="auto", **keys)


def test_metrics_use_predictions_made_before_the_labels_arrived(tmp_path):
    log = clicks()
    log = log.set_column(4, "click", [log["item_id"].to_numpy() % 2])
    auc_without_delay = model_of().fit(log).metrics["auc"]
    assert auc_without_delay > 0.95
    assert model_of(delay="30d").fit(log).metrics["auc"] == pytest.approx(0.5, abs=0.03)
    model = model_of(known_at="known").fit(log)
    assert 0.6 < model.metrics["auc"] < auc_without_delay
    pq.write_table(log, tmp_path / "log.parquet")
    with pytest.warns(trilith.DataWarning, match="item_id may leak the label"):
        assert model_of(known_at="known").fit(tmp_path / "log.parquet").metrics == model.metrics
    # All labels have arrived by the end of fit().
    rows = log.drop_columns(["known", "click"])
    assert ((model.predict(rows) > 0.5) == log["click"].to_numpy()).all()


def test_saved_model_resumes_with_its_label_delay(tmp_path):
    log = clicks()
    model = model_of(known_at="known").fit(log.slice(0, 2_000))
    model.save(tmp_path)
    loaded = trilith.load(tmp_path)
    for variant in (model, loaded):
        variant.partial_fit(log.slice(2_000))
        with pytest.warns(trilith.DataWarning, match="learn_one trains at once"):
            variant.learn_one({"user_id": 1, "item_id": 2, "ts": log["ts"][-1].as_py()}, 1)
    assert loaded.metrics["examples"] == len(log) + 1
    assert loaded.metrics == model.metrics
    assert np.array_equal(loaded.predict(log), model.predict(log))


@pytest.mark.parametrize(
    ("late", "in_file"), [(0, False), (1, True), *extra_cases([(0, True), (1, False)])]
)
def test_late_labels_of_one_class_suggest_a_delay_that_fixes_calibration(tmp_path, late, in_file):
    log = clicks()
    waits = np.where(log["click"].to_numpy() == late, 3_600, 10)
    data = log = log.set_column(3, "known", [log["ts"].to_numpy() + waits])
    if in_file:
        pq.write_table(log, data := tmp_path / "log.parquet")
    with pytest.warns(trilith.DataWarning, match=r"label\.delay: 1h"):
        model_of(known_at="known").fit(data)
    model = model_of(known_at="known", delay="1h").fit(data)
    assert model.predict(log).mean() == pytest.approx(0.5, abs=0.1)
