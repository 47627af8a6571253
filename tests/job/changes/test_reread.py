"""An edit of a feature's values is measured on the source's records, or else gives a warning."""

import re
import warnings
from dataclasses import replace

import numpy as np
import pyarrow as pa
import pyarrow.parquet as pq
import pytest
from typer.testing import CliRunner

import trilith
from tests.job.changes.versions import HELD_OUT, LOG, MODULE, Version, store_contents
from trilith import DataWarning, IncompatibleModelError
from trilith.cli.app import app
from trilith.job.changes.reread import match_unique_keys

pytestmark = pytest.mark.system

COMPUTED = {"price": {"function": f"{MODULE}:convert", "of": {"price": "number"}}}
FEATURES = ("item", "noise", "user", "device", "price")
RAW = Version({"kind": "fm", "dim": 4}, FEATURES, labels=("click",))
UNMEASURED = "The stored examples cannot show"


def converting(expression, **keys):
    code = f"def convert(price):\n    return {expression}\n"
    return replace(RAW, code=code, keys={"computed": COMPUTED, **keys})


def train(version, folder, after=None):
    job = version.write(folder, after=after)
    trilith.Job(job).train()
    return job


def losses(error):
    return [*map(float, re.search(r"log loss of click ([\d.]+) -> ([\d.]+)", str(error)).groups())]


@pytest.fixture(scope="module")
def trained(tmp_path_factory):
    return train(converting("price"), tmp_path_factory.mktemp("trained") / "job")


def test_only_keys_that_occur_once_on_each_side_match() -> None:
    examples = np.array([[7, 1], [2, 2], [2, 2], [3, 3], [4, 4], [1, 7]], np.uint64)
    records = np.array([[1, 7], [3, 3], [2, 2], [7, 1], [3, 3], [5, 5]], np.uint64)
    matches = match_unique_keys(examples, records)
    assert matches.examples.tolist() == [0, 5]
    assert matches.records.tolist() == [3, 0]


@pytest.mark.parametrize("route", [trilith.load, lambda job: trilith.Job(job).train()])
def test_a_harmful_edit_of_a_computed_column_is_rejected(trained, tmp_path, route) -> None:
    job = converting("-price").write(tmp_path / "edited", after=trained)
    contents = store_contents(job)
    with pytest.raises(IncompatibleModelError, match="convert was edited") as rejection:
        route(job)
    assert store_contents(job) == contents

    # The reported rise is that of the same edit on held-out records.
    model = trilith.load(converting("price").write(tmp_path / "unchanged", after=trained))
    negated = HELD_OUT.set_column(4, "price", pa.array(-HELD_OUT["price"].to_numpy()))
    clicks = HELD_OUT["click"].to_numpy()
    expected = [
        -np.log(np.where(clicks, predictions, 1 - predictions)).mean()
        for predictions in (model.predict(HELD_OUT), model.predict(negated))
    ]
    assert losses(rejection.value) == pytest.approx(expected, abs=0.03)


@pytest.mark.parametrize(
    "keys",
    [
        {},
        {"train": {"batch_size": 100, "passes": 2}},
        {"train": {"batch_size": 100, "shards": 2, "workers": 2}},
        {"source": {"format": "parquet", "path": "log.parquet", "shuffle": True}},
        {"event_time": {"column": "constant", "unit": "s"}},
    ],
    ids=["plain", "passes", "workers", "shuffled", "equal times"],
)
def test_an_equivalent_edit_gives_no_warning_and_a_harmful_one_is_rejected(tmp_path, keys) -> None:
    job = train(replace(RAW, keys=keys), tmp_path / "trained")
    with warnings.catch_warnings():
        warnings.simplefilter("error", DataWarning)
        trilith.load(converting("price + 0", **keys).write(tmp_path / "equivalent", after=job))

    with pytest.raises(IncompatibleModelError, match="the feature price is now computed"):
        trilith.load(converting("-price", **keys).write(tmp_path / "harmful", after=job))


def test_another_time_zone_is_measured_also_in_a_cross(tmp_path) -> None:
    hours = LOG["item"].to_numpy()
    log = LOG.append_column("time", pa.array(1_700_006_400 + 3600 * hours))
    log = log.append_column("visit", pa.array(np.arange(len(LOG))))

    def write(name, after=None, **zone):
        features = [
            {"name": "visit", "kind": "categorical"},
            {"name": "constant", "kind": "categorical"},
            {"name": "hour", "kind": "hour_of_day", "learning_rate": 1e-9, **zone},
            {"name": "crossed", "kind": "cross", "of": ["hour", "constant"]},
        ]
        keys = {"features": features, "event_time": {"column": "time", "unit": "s"}}
        job = replace(RAW, keys=keys).write(tmp_path / name, after=after)
        pq.write_table(log, job.with_name("log.parquet"))
        return job

    trilith.Job(job := write("trained")).train()
    with pytest.raises(IncompatibleModelError, match="the feature hour has another `zone`"):
        trilith.load(write("edited", job, zone="Asia/Tokyo"))


@pytest.mark.parametrize("records", [None, HELD_OUT], ids=["deleted", "replaced"])
def test_without_the_trained_records_an_edit_gives_a_warning(trained, tmp_path, records) -> None:
    job = converting("-price").write(tmp_path / "edited", after=trained)
    job.with_name("log.parquet").unlink()
    if records is not None:
        pq.write_table(records, job.with_name("log.parquet"))

    with pytest.warns(DataWarning, match=f"convert was edited. {UNMEASURED}"):
        trilith.load(job)


def test_an_edit_that_may_change_pair_counts_gives_a_warning(tmp_path) -> None:
    job = train(converting("price", pairs="auto"), tmp_path / "trained")
    with pytest.warns(DataWarning, match=UNMEASURED):
        trilith.load(converting("price + 0", pairs="auto").write(tmp_path / "edited", after=job))


def write_with_log(folder, log, features, after=None, expression="price"):
    keys = {"features": features, "event_time": {"records_per_s": 1_000}}
    job = converting(expression, **keys).write(folder, after=after)
    pq.write_table(log, job.with_name("log.parquet"))
    return job


def test_crosses_with_lists_and_attributes_do_not_disturb_an_equivalent_edit(tmp_path) -> None:
    # Only the first records have the attribute, which the later ones get from the stored state.
    parity = pa.array(LOG["user"].to_numpy() % 2, mask=np.arange(len(LOG)) > 500)
    tags = pa.array([[noise, noise + 1] for noise in LOG["noise"].to_pylist()])
    log = LOG.append_column("parity", parity).append_column("tags", tags)
    features = [
        {"name": "item", "kind": "categorical"},
        {"name": "user", "kind": "categorical"},
        {"name": "price", "kind": "bucketised", "boundaries": [0]},
        {"name": "parity", "kind": "categorical", "attribute_of": "user"},
        {"name": "tags", "kind": "multi_valued"},
        {"name": "with_attribute", "kind": "cross", "of": ["parity", "price"]},
        {"name": "with_list", "kind": "cross", "of": ["tags", "item"]},
    ]
    trilith.Job(job := write_with_log(tmp_path / "trained", log, features)).train()

    edited = write_with_log(tmp_path / "edited", log, features, job, "price + 0")
    with pytest.warns(DataWarning, match=UNMEASURED):
        trilith.load(edited)
    report = CliRunner().invoke(app, ["job", "validate", str(edited)]).output
    before, after = losses(" ".join(report.split()))
    assert before == after


def test_an_edit_of_a_sequence_is_measured_in_the_sequence_aligned_with_it(tmp_path) -> None:
    entries = np.column_stack([LOG["item"], LOG["noise"]]).tolist()
    log = LOG.append_column("seen", pa.array([[1, 2]] * len(LOG)))
    log = log.append_column("details", pa.array(entries))

    def features(**order):
        return [
            {"name": "price", "kind": "numeric"},
            {"name": "seen", "kind": "sequence", "last": 1, **order},
            {"name": "details", "kind": "sequence", "aligned_with": "seen"},
        ]

    trilith.Job(job := write_with_log(tmp_path / "trained", log, features())).train()
    with pytest.raises(IncompatibleModelError, match="seen has another `oldest_first`"):
        trilith.load(write_with_log(tmp_path / "edited", log, features(oldest_first=True), job))
