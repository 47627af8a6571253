"""The checkpoint that a job writes before it resumes has the row count of its contents."""

import json

import pytest
from typer.testing import CliRunner

from tests.e2e.jobs import write_job
from trilith.cli.app import app
from trilith.ps.store.catalog import CheckpointCatalog, summarize_checkpoints
from trilith.ps.store.opening import open_location

pytestmark = pytest.mark.system

ID_COUNTS = {"user": 7, "item": 5, "device": 3}


@pytest.mark.parametrize(
    ("features", "flags", "rows"),
    [
        (["user", "item", "device"], [], 12),
        (["user", "item"], ["--reset", "user"], 5),
    ],
    ids=["added feature", "reset feature"],
)
def test_the_checkpoint_of_a_changed_model_lists_its_rows(tmp_path, features, flags, rows):
    records = [
        {"click": n % 2, **{name: f"{name}{n % count}" for name, count in ID_COUNTS.items()}}
        for n in range(60)
    ]
    (tmp_path / "log.jsonl").write_text("".join(f"{json.dumps(row)}\n" for row in records))

    def train(names, *options):
        job = write_job(
            tmp_path,
            source={"format": "jsonl", "path": "log.jsonl"},
            label={"column": "click"},
            features=[{"name": name, "kind": "categorical"} for name in names],
            model={"kind": "logistic"},
            store={"url": "store"},
            admin="off",
        )
        result = CliRunner().invoke(app, ["train", str(job), "--plain", "--no-report", *options])
        assert result.exit_code == 0, result.output
        inventory = CheckpointCatalog(open_location(str(tmp_path / "store"))).take_inventory()
        return {listed.at: listed.rows for listed in summarize_checkpoints(inventory)}

    before = train(["user", "item"])
    after = train(features, *flags)
    assert before[max(before)] == 12
    assert {after[at] for at in after.keys() - before.keys()} == {rows}
