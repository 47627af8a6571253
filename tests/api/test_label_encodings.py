"""A label column has one encoding, and a value that contradicts it is never silently coerced."""

import json
import pickle

import numpy as np
import pyarrow as pa
import pyarrow.csv
import pytest
from typer.testing import CliRunner

import trilith
from tests.e2e.jobs import write_job
from trilith.cli.app import app
from trilith.job import load_job
from trilith.job.model_spec import TrainedModel
from trilith.job.planner import resolve_job_config, resolve_plan
from trilith.ps.store.description import describe_model
from trilith.tools.init.draft import draft_job
from trilith.tools.init.drafter import Options

pytestmark = pytest.mark.system

ROWS = 200
ITEMS = np.random.default_rng(0).integers(0, 4, ROWS)
CLICKS = (np.random.default_rng(1).random(ROWS) < 0.2 + 0.2 * ITEMS).astype(int)


def log(*values):
    return {"item": ITEMS, "click": np.array(values)[CLICKS]}


def model_of(kind="logistic", **keys):
    return trilith.Model(kind, **{"label": "click", "features": ["item"], **keys})


def warns(pattern):
    return pytest.warns(trilith.DataWarning, match=pattern)


@pytest.mark.parametrize(
    ("values", "stray", "reason"),
    [
        ((0, 1), -1, "has -1, but its first records use 0/1"),
        ((-1, 1), 0, "has 0, but its first records use -1/1"),
        (("no", "yes"), "maybe", "has another value, but its first records use no/yes"),
    ],
)
def test_contradicting_encoding_is_rejected_also_by_a_saved_model(values, stray, reason, tmp_path):
    first = model_of().fit(log(*values))
    first.save(tmp_path)
    for model in (pickle.loads(pickle.dumps(first)), trilith.load(tmp_path), first):  # noqa: S301
        with pytest.raises(trilith.RecordsError, match=reason):
            model.learn_one({"item": 1}, stray)
        with pytest.raises(trilith.UnusableDataError, match=reason):
            model.partial_fit(log(stray, values[1]))
        with warns(f"1 record was skipped.*{reason}"):
            model.partial_fit({"item": [1] * 11, "click": [*values * 5, stray]})
        assert model.metrics["examples"] == ROWS + 10


def test_labels_1_and_2_mean_negative_and_positive_also_in_learn_one():
    with warns("2 is read as positive"):
        model = model_of().fit(log(1, 2))
    usual = model_of().fit(log(0, 1))
    for label in (0, 0, 1):
        model.learn_one({"item": 1}, label + 1)
        usual.learn_one({"item": 1}, label)
    assert model.predict_one({"item": 1}) == usual.predict_one({"item": 1})


@pytest.mark.parametrize("values", [(-1, 1), ("no", "yes")])
def test_encoding_is_also_inferred_from_single_records(values):
    model, usual = model_of(), model_of()
    for label in (1, 1, 0, 1, 0):
        model.learn_one({"item": label}, values[label])
        usual.learn_one({"item": label}, label)
    assert model.predict_one({"item": 0}) == pytest.approx(usual.predict_one({"item": 0}))
    with pytest.raises(trilith.RecordsError, match="first records use"):
        model.learn_one({"item": 0}, 0)


def test_without_a_known_encoding_minus_one_is_reported():
    model = model_of().fit({"item": [1, 2], "click": [1, 1]})
    with warns("'click' has -1, which is read like 0"):
        model.partial_fit({"item": [1, 2, 3], "click": [0, -1, 1]})
    assert model.metrics["examples"] == 5


@pytest.mark.parametrize(
    "keys", [{}, {"bandit": {"item": "item"}}, {"kind": "deepfm", "label": ["click", "other"]}]
)
@pytest.mark.parametrize("rewards", [(-1, 0, 1), (-1, 0), (0.25, 0.5, 1.0), (1, 2, 3)], ids=str)
def test_non_binary_rewards_are_rejected_as_binary_labels(rewards, keys):
    data = {"item": ITEMS, "click": np.resize(rewards, ROWS), "other": CLICKS}
    with pytest.raises(trilith.UnusableDataError, match=r"positive_if.*loss"):
        model_of(**keys).fit(data)


def test_init_infers_regression_from_three_reward_values(tmp_path):
    table = pa.table({"item": ITEMS, "click": np.resize([-1, 0, 1], ROWS)})
    pyarrow.csv.write_csv(table, tmp_path / "a.csv")
    assert draft_job(str(tmp_path / "a.csv"), Options()).sections["label"]["loss"] == "squared"


@pytest.mark.parametrize("workers", [1, 2])
def test_all_files_workers_and_runs_of_a_job_share_one_encoding(workers, tmp_path):
    def trained():
        result = CliRunner().invoke(app, ["train", str(job), "--json", str(tmp_path / "out")])
        assert result.exit_code == 0, result.output
        return json.loads((tmp_path / "out").read_text())

    job = write_job(
        tmp_path,
        source={"format": "csv", "path": "*.csv"},
        label={"column": "click"},
        features=[{"name": "item", "kind": "categorical"}],
        store={"url": "store"},
        train={"workers": workers, "max_unusable": None},
        admin="off",
    )
    reason, negatives = "label 'click' has 0, but", ROWS - CLICKS.sum()
    pyarrow.csv.write_csv(pa.table(log(-1, 1)), tmp_path / "b.csv")
    pyarrow.csv.write_csv(pa.table(log(0, 1)), tmp_path / "c.csv")
    for files in (1, 2):
        found = trained()
        assert found["recipe"]["labels"]["summary"] == "click -1/1"
        [(why, count)] = found["quarantined_by_reason"].items()
        assert (why[: len(reason)], count) == (reason, files * negatives)
        pyarrow.csv.write_csv(pa.table(log(0, 1))[::-1], tmp_path / "a.csv")


@pytest.mark.parametrize(("cell", "every", "skipped"), [("#DIV/0!", ROWS, 1), ("?", 3, 0)])
def test_numeric_column_with_invalid_cells_stays_numeric_in_fit_and_init(
    cell, every, skipped, tmp_path, recwarn
):
    amounts = np.random.default_rng(2).uniform(5, 500, ROWS).round(2).astype(str)
    amounts[::every] = cell
    table, file = pa.table(log(0, 1) | {"basket": amounts}), str(tmp_path / "a.csv")
    pyarrow.csv.write_csv(table, file)
    draft = draft_job(file, Options())
    assert {feature.entry["name"]: feature.entry["kind"] for feature in draft.features}[
        "basket"
    ] == "numeric"
    for data in (table, file):
        model = model_of(features=None).fit(data)
        assert model.settings["features"][1] == {"name": "basket", "kind": "numeric"}
        assert model.settings.get("missing") == draft.sections.get("missing")
        assert model.metrics["examples"] == ROWS - skipped
    assert ["is not a number" in str(warning.message) for warning in recwarn] == [True] * skipped


def test_closed_loop_accepts_label_0_after_training_on_minus_one(tmp_path):
    pyarrow.csv.write_csv(pa.table(log(-1, 1)), tmp_path / "a.csv")
    keys = {"label": {"column": "click"}, "features": [{"name": "item", "kind": "categorical"}]}
    first = resolve_plan(
        load_job(write_job(tmp_path, source={"format": "csv", "path": "a.csv"}, **keys))
    )
    job = load_job(write_job(tmp_path, join={"labels": {"click": {"window": "1s"}}}, **keys))
    loop = resolve_job_config(job).with_stored_model(TrainedModel(describe_model(first.shards)))
    records, times = pa.record_batch({"item": [1], "click": [0]}), np.zeros(1, np.int64)
    assert [len(plan.examples.assemble(records, times).bad_rows) for plan in (first, loop)] == [
        1,
        0,
    ]


@pytest.mark.parametrize("files", [False, True])
def test_leading_double_clicks_do_not_imply_the_1_2_encoding(files, tmp_path, recwarn):
    clicks = pa.table({"item": [1] * 9_000, "click": ([1] * 19 + [2]) * 450})
    views = pa.table({"item": [0] * 9_000, "click": [0] * 9_000})
    pyarrow.csv.write_csv(clicks, tmp_path / "clicks.csv")
    pyarrow.csv.write_csv(views, tmp_path / "views.csv")
    data = str(tmp_path / "*.csv") if files else pa.concat_tables([clicks, views])
    model = model_of().fit(data, **({} if files else {"shuffle": False}))
    assert model.metrics["examples"] == 18_000 - 450
    assert model.predict_one({"item": 1}) > 0.5 > model.predict_one({"item": 0})
    assert any("450 records were skipped" in str(warning.message) for warning in recwarn)


@pytest.mark.parametrize(
    ("before", "after"), [((0, 1), (-1, 1)), ((-1, 1), (0, 1)), (("n", "y"), (0, 1))]
)
def test_warm_start_infers_its_own_encoding_and_keeps_it(before, after, tmp_path):
    model_of().fit(log(*before)).save(tmp_path / "a")
    model = model_of(init_from={"store": str(tmp_path / "a/store")}).fit(log(*after))
    assert model.metrics["examples"] == ROWS
    model.save(tmp_path / "b")
    with pytest.raises(trilith.RecordsError, match="first records use {}/{}".format(*after)):
        trilith.load(tmp_path / "b").learn_one({"item": 1}, -1 - after[0])


def test_encoding_is_inferred_for_a_file_with_order_by(tmp_path):
    def fitted(*values):
        file = tmp_path / f"{values[0]}.csv"
        pyarrow.csv.write_csv(pa.table(log(*values) | {"day": np.arange(ROWS)[::-1]}), file)
        return model_of(source={"order_by": "day"}).fit(str(file)).predict(log(0, 1)).tolist()

    assert fitted(0, 1) == fitted(-1, 1) == fitted("no", "yes")
    with pytest.raises(trilith.UnusableDataError, match="first records use"):
        fitted(-1, 0)
