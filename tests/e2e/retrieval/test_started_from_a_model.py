"""A job that recommends with an existing model keeps its withdrawals, and reports the items that it lacks."""

import json

import pytest
from typer.testing import CliRunner

import trilith
from tests.e2e.jobs import write_job
from trilith.cli.app import app

pytestmark = pytest.mark.system

ITEMS = {f"i{n}" for n in range(6)}
RECOMMEND = {"recommend": {"item": "item"}}
UNNAMED = "lacks the original IDs of item"


def write_log(folder, name, records):
    (folder / f"{name}.jsonl").write_text("".join(f"{json.dumps(row)}\n" for row in records))


@pytest.fixture
def train(tmp_path):
    """Return a function that trains a job on the folder's logs, and returns the output."""
    log = [
        {
            "user": f"u{n % 7}",
            "item": f"i{n % 6}",
            "click": int(n % 5 == 0),
            "ts": 1_700_000_000 + n,
        }
        for n in range(60)
    ]
    write_log(tmp_path, "0", log)

    def run(store, **keys):
        job = write_job(
            tmp_path,
            source={"format": "jsonl", "path": "*.jsonl"},
            event_time={"column": "ts", "unit": "s"},
            label={"column": "click"},
            features=[{"name": name, "kind": "categorical"} for name in ("user", "item")],
            store={"url": store},
            admin="off",
            **keys,
        )
        return command("train", job, "--plain", "--no-report")

    return run


def command(*words):
    result = CliRunner().invoke(app, [*map(str, words)])
    assert result.exit_code == 0, result.output
    return " ".join(result.output.split())


def recommended(model):
    return set(model.recommend({"user": "u1"}, 10).items)


@pytest.mark.parametrize("resume", [False, True])
def test_a_new_store_keeps_the_withdrawals_of_its_source_model(tmp_path, train, resume):
    train("old", serve=RECOMMEND)
    command("items", "withdraw", tmp_path / "job.yaml", "i2")

    output = train("new", serve=RECOMMEND, init_from={"store": "old", "resume": resume})
    assert recommended(trilith.load(tmp_path / "new")) == ITEMS - {"i2"}
    assert output.count("items that stay withdrawn: 1") == 1
    assert UNNAMED not in output

    command("items", "restore", tmp_path / "job.yaml", "i2")
    assert recommended(trilith.load(tmp_path / "new")) == ITEMS
    assert recommended(trilith.load(tmp_path / "old")) == ITEMS - {"i2"}


def test_a_new_model_keeps_and_saves_the_withdrawals_of_its_source_model(tmp_path, train):
    train("old", serve=RECOMMEND)
    command("items", "withdraw", tmp_path / "job.yaml", "i2")

    keys = {"serve": RECOMMEND, "init_from": {"store": str(tmp_path / "old")}}
    model = trilith.Model("logistic", label="click", features=["user", "item"], **keys)
    with pytest.warns(trilith.DataWarning, match="items that stay withdrawn: 1"):
        model.fit({"user": ["u1", "u2"], "item": ["i1", "i2"], "click": [0, 1]})
    assert recommended(model) == ITEMS - {"i2"}

    model.save(tmp_path / "saved")
    assert recommended(trilith.load(tmp_path / "saved")) == ITEMS - {"i2"}


def test_enabling_recommend_reports_the_missing_items_until_updates_add_them(tmp_path, train):
    assert UNNAMED not in train("store")
    for _ in range(2):  # a checkpoint without any item does not end the warning
        assert train("store", serve=RECOMMEND).count(UNNAMED) == 1
    with pytest.warns(trilith.DataWarning, match=UNNAMED):
        assert recommended(trilith.load(tmp_path / "job.yaml")) == set()

    write_log(tmp_path, "1", [{"item": item, "ts": 1_700_000_100} for item in ITEMS])
    train("store", serve=RECOMMEND)
    assert recommended(trilith.load(tmp_path / "job.yaml")) == ITEMS
    assert UNNAMED not in train("store", serve=RECOMMEND)


def test_a_warm_start_that_enables_recommend_reports_the_missing_items(train):
    train("old")
    assert train("new", serve=RECOMMEND, init_from={"store": "old"}).count(UNNAMED) == 1
