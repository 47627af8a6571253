"""A feed warns about leaked labels, ignored keys and a weak model."""

import numpy as np
import pytest
from typer.testing import CliRunner

from tests.job.test_compatibility import merged
from tests.job.test_task_conformance import TASKS, job_text, nested, resolve
from trilith.cli.app import app
from trilith.job.data_notes.notes import collect_data_warnings
from trilith.worker.metrics import diagnosis


@pytest.mark.parametrize("column", ["label", "device"])
def test_feed_warns_only_about_context_that_reads_its_label(column):
    context = nested("features.x", {"kind": "categorical", "column": column})
    config = resolve(job_text(merged(TASKS["Feed"], context)))
    notes = collect_data_warnings(config.task.job, config.examples, None)
    assert ["x reads label, the label" in note for note in notes] == [True] * (column == "label")


def test_feed_warns_about_the_ttl_of_context_but_not_of_users():
    features = {"user": {"ttl": "1d"}, "x": {"kind": "categorical", "ttl": "1d"}}
    config = resolve(job_text(merged(TASKS["Feed"], {"features": features})))
    [note] = collect_data_warnings(config.task.job, config.examples, None)
    assert note.startswith("features[x].ttl is ignored")


@pytest.mark.system
def test_feed_that_loses_to_the_base_rate_gets_advice_for_feeds(tmp_path, monkeypatch):
    monkeypatch.setattr(diagnosis, "_LEAST_EXAMPLES", 100)
    # The items that were clicked in one batch are ignored in the next.
    items = np.random.default_rng(0).integers(20, size=1_024)
    rows = (
        f"{n},{item},{1_700_000_000 + n},{(item + n // 256) % 2}" for n, item in enumerate(items)
    )
    (tmp_path / "rows").write_text("\n".join(["user,item,ts,label", *rows]))
    job = tmp_path / "job.yaml"
    job.write_text(job_text(merged(TASKS["Feed"], nested("source.format", "csv"))))
    result = CliRunner().invoke(app, ["train", str(job)])
    assert "inputs do not predict its clicks" in " ".join(result.output.split())
