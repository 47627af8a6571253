"""An edit of a feature's values is measured on the source's records, or else needs consent."""

import re
import warnings
from dataclasses import replace

import numpy as np
import pyarrow as pa
import pyarrow.csv
import pyarrow.parquet as pq
import pytest
from typer.testing import CliRunner

import trilith
from tests.job.changes.versions import HELD_OUT, LOG, MODULE, Version, make_log, store_contents
from trilith import DataWarning, IncompatibleModelError
from trilith.cli.app import app
from trilith.job.opening import trained_records
from trilith.job.opening.followed_model import describe_followed_model
from trilith.job.spec_builder import build_spec
from trilith.ps.store.names import RECENT_EXAMPLES
from trilith.ps.store.records.serving_record import ModelSource

pytestmark = pytest.mark.system

COMPUTED = {"price": {"function": f"{MODULE}:convert", "of": {"price": "number"}}}
FEATURES = ("item", "noise", "user", "device", "price")
RAW = Version({"kind": "fm", "dim": 4}, FEATURES, labels=("click",))
UNMEASURED = "cannot be measured"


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


@pytest.mark.slow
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

    with pytest.raises(IncompatibleModelError, match="the column price is now computed"):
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


@pytest.mark.parametrize(
    ("records", "cause"),
    [(None, "log.parquet"), (HELD_OUT, "the file is gone")],
    ids=["deleted", "replaced"],
)
def test_without_the_trained_records_an_edit_needs_consent(
    trained, tmp_path, records, cause
) -> None:
    job = converting("-price").write(tmp_path / "edited", after=trained)
    job.with_name("log.parquet").unlink()
    if records is not None:
        pq.write_table(records, job.with_name("log.parquet"))

    message = f"{UNMEASURED}: {MODULE}:convert was edited.*{cause}"
    with pytest.raises(IncompatibleModelError, match=message) as rejection:
        trilith.load(job)
    assert "log loss" not in str(rejection.value)


def test_a_job_with_pair_counts_needs_consent_only_for_other_values(tmp_path) -> None:
    job = train(converting("price", pairs="auto"), tmp_path / "trained")
    trilith.load(converting("price + 0", pairs="auto").write(tmp_path / "same", after=job))
    with pytest.raises(IncompatibleModelError, match=f"{UNMEASURED}.*pair counts"):
        trilith.load(converting("price + 0.01", pairs="auto").write(tmp_path / "other", after=job))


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


@pytest.mark.parametrize(
    ("expression", "reason"),
    [
        ("price[None][1]", "4,096 of 4,096 .*raised IndexError"),
        ("price[1:]", "4,096 of 4,096 .*return one value per row"),
        ("[str(p) if p < 1 else 'high' for p in price]", "[67].. of 4,096 .*feature 'price'"),
    ],
    ids=["raises", "wrong length", "some"],
)
def test_an_edit_that_makes_examples_invalid_needs_consent(
    trained, tmp_path, expression, reason
) -> None:
    job = converting(expression).write(tmp_path / "edited", after=trained)
    for route in (trilith.load, lambda job: trilith.Job(job).train()):
        with pytest.raises(IncompatibleModelError, match=f"the change makes {reason}"):
            route(job)

    command = ["job", "validate", str(job), "--no-data", "--accept-change"]
    result = CliRunner().invoke(app, command)
    assert result.exit_code == 0
    assert re.search(f"the change makes {reason}", result.output)


def check_both_edits(write):
    """Check that only a harmful edit is reported. write(name, expression) writes a version of a trained job."""
    with warnings.catch_warnings():
        warnings.simplefilter("error", DataWarning)
        trilith.load(write("equivalent", "price + 0"))
    with pytest.raises(IncompatibleModelError, match="raises the log loss of click"):
        trilith.load(write("harmful", "-price"))


def timed(log):
    return log.append_column("time", pa.array(1_700_000_000 + np.arange(len(log))))


def writer_of(tmp_path, files, **keys):
    """Return a function that writes versions of one job, which share their store and the files in `data`."""
    (tmp_path / "data").mkdir()
    for name, records in files.items():
        write = pq.write_table if name.endswith("parquet") else pa.csv.write_csv
        write(records, tmp_path / "data" / name)

    keys = {"source": {"format": "parquet", "path": "../data"}, "store": {"url": "../store"}} | keys
    return lambda name, expression: converting(expression, **keys).write(tmp_path / name)


TIMED = {"event_time": {"column": "time", "unit": "s"}}


def test_records_that_were_always_invalid_need_no_consent(tmp_path) -> None:
    prices = [str(price) if price < 2 else "high" for price in LOG["price"].to_pylist()]
    clicks = [str(click) if row % 20 else "?" for row, click in enumerate(LOG["click"])]
    log = LOG.set_column(4, "price", pa.array(prices)).set_column(6, "click", pa.array(clicks))
    write = writer_of(tmp_path, {"log.parquet": log}, train={"max_unusable": 0.5})
    with warnings.catch_warnings(action="ignore"):
        trilith.Job(write("trained", "price")).train()
    check_both_edits(write)


def test_a_sample_that_is_older_than_its_checkpoint_is_found(tmp_path) -> None:
    write = writer_of(tmp_path, {"log.parquet": timed(make_log(30_000, seed=2))}, **TIMED)
    job = write("trained", "price")
    command = ["train", str(job), "--no-report", "--max-examples", "6000"]
    assert CliRunner().invoke(app, command).exit_code == 0
    sample = (tmp_path / "store" / RECENT_EXAMPLES).read_bytes()

    trilith.Job(job).train()
    (tmp_path / "store" / RECENT_EXAMPLES).write_bytes(sample)
    check_both_edits(write)


def test_the_examples_of_several_passes_over_a_small_file_are_found(tmp_path) -> None:
    write = writer_of(tmp_path, {"log.parquet": LOG[:1_000]}, train={"passes": 5})
    trilith.Job(write("trained", "price")).train()
    check_both_edits(write)


@pytest.mark.parametrize("workers", [1, 2])
def test_the_records_of_several_files_are_found_without_event_times(tmp_path, workers) -> None:
    files = {f"{day}.parquet": make_log(2_500, seed=day) for day in range(3)}
    write = writer_of(tmp_path, files, train={"workers": workers, "shards": workers})
    trilith.Job(write("trained", "price")).train()
    check_both_edits(write)


def test_records_that_cannot_be_told_apart_need_consent(tmp_path) -> None:
    files = {f"{day}.parquet": make_log(5_000, seed=day) for day in range(2)}
    features = [{"name": "item", "kind": "categorical"}, {"name": "price", "kind": "numeric"}]
    write = writer_of(tmp_path, files, features=features)
    trilith.Job(write("trained", "price")).train()
    with pytest.raises(IncompatibleModelError, match="too many records are equal"):
        trilith.load(write("equivalent", "price + 0"))


def test_a_text_file_is_not_scanned_beyond_a_limit(tmp_path, monkeypatch) -> None:
    source = {"format": "csv", "path": "../data"}
    write = writer_of(tmp_path, {"log.csv": timed(make_log(9_000, seed=2))}, source=source, **TIMED)
    trilith.Job(write("trained", "price")).train()
    check_both_edits(write)

    monkeypatch.setattr(trained_records, "_MOST_SKIPPED_RECORDS", 100)
    with pytest.raises(IncompatibleModelError, match=r"log.csv.* must be read from its start"):
        trilith.load(write("large", "-price"))


def test_an_edit_is_measured_in_the_columns_that_are_computed_from_it(tmp_path) -> None:
    def write(name, expression):
        computed = COMPUTED | {"net": {"function": f"{MODULE}:keep", "of": {"price": "number"}}}
        features = [{"name": "item", "kind": "categorical"}, {"name": "net", "kind": "numeric"}]
        version = converting(
            expression, computed=computed, features=features, store={"url": "../store"}
        )
        code = f"{version.code}def keep(net):\n    return net\n"
        return replace(version, code=code).write(tmp_path / name)

    trilith.Job(write("trained", "price")).train()
    check_both_edits(write)


def test_an_edited_dictionary_of_a_function_is_measured_but_its_cache_is_no_edit(tmp_path) -> None:
    def write(name, sign):
        version = converting("remember(SEEN, price) * SIGNS['price']", store={"url": "../store"})
        helper = "def remember(seen, price):\n    seen[len(price)] = 1\n    return price\n"
        code = f"SEEN = {{}}\nSIGNS = {{'price': {sign}}}\n{helper}{version.code}"
        return replace(version, code=code).write(tmp_path / name)

    trilith.Job(write("trained", 1)).train()
    report = CliRunner().invoke(app, ["job", "validate", str(write("same", 1)), "--no-data"])
    assert report.exit_code == 0
    assert "after the change" not in report.output

    with pytest.raises(IncompatibleModelError, match="convert was edited"):
        trilith.load(write("edited", -1))


def test_other_missing_markers_are_measured(tmp_path) -> None:
    job = train(RAW, tmp_path / "trained")
    with warnings.catch_warnings():
        warnings.simplefilter("error", DataWarning)
        trilith.load(replace(RAW, keys={"missing": ["-1"]}).write(tmp_path / "unused", after=job))

    edited = replace(RAW, keys={"missing": ["0", "1", "11"]}).write(tmp_path / "used", after=job)
    with pytest.raises(IncompatibleModelError, match="the key `missing` has changed"):
        trilith.load(edited)


def test_the_edited_values_of_a_challenger_are_measured(tmp_path) -> None:
    job = train(RAW, tmp_path / "trained")
    edited = replace(RAW, keys={"missing": ["0", "1", "11"]}).write(tmp_path / "edited", after=job)

    source = ModelSource("ranker", edited.read_text(), str(edited), str(edited.parent), None)
    with pytest.raises(IncompatibleModelError, match="raises the log loss of click"):
        describe_followed_model(source, build_spec)


def test_another_event_time_is_measured_in_the_hour(tmp_path) -> None:
    shown = 1_700_006_400 + 3600 * LOG["item"].to_numpy()
    log = LOG.append_column("shown", pa.array(shown)).append_column("copy", pa.array(shown))
    log = log.append_column("logged", pa.array(shown + 6 * 3600))
    features = [{"name": "hour", "kind": "hour_of_day"}, {"name": "price", "kind": "numeric"}]

    def write(column, after=None):
        keys = {"features": features, "event_time": {"column": column, "unit": "s"}}
        job = replace(RAW, keys=keys).write(tmp_path / column, after=after)
        pq.write_table(log, job.with_name("log.parquet"))
        return job

    trilith.Job(job := write("shown")).train()
    with warnings.catch_warnings():
        warnings.simplefilter("error", DataWarning)
        trilith.load(write("copy", job))
    with pytest.raises(IncompatibleModelError, match="the key `event_time` has changed"):
        trilith.load(write("logged", job))


def test_another_exploded_list_is_measured(tmp_path) -> None:
    lists = {name: LOG[name].to_numpy().reshape(-1, 3) for name in ("item", "price", "click")}
    lists |= {"copy": lists["price"], "discount": -lists["price"]}
    log = pa.table({f"{name}_list": values.tolist() for name, values in lists.items()})

    def write(prices, after=None):
        columns = {"item": "item_list", "click": "click_list", "price": f"{prices}_list"}
        version = replace(RAW, features=("item", "price"), keys={"explode": {"columns": columns}})
        job = version.write(tmp_path / prices, after=after)
        pq.write_table(log, job.with_name("log.parquet"))
        return job

    trilith.Job(job := write("price")).train()
    with warnings.catch_warnings():
        warnings.simplefilter("error", DataWarning)
        trilith.load(write("copy", job))
    with pytest.raises(IncompatibleModelError, match=r"the key `explode.columns` has changed"):
        trilith.load(write("discount", job))
