"""The search for the best settings: its space, its budget, and the job file that it writes."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

import pytest
from typer.testing import CliRunner

from tests.e2e.jobs import write_job
from trilith.cli.app import app
from trilith.job import load_job
from trilith.job.errors import JobFileError
from trilith.tools.compare.job_text import apply_changes_to_text
from trilith.tools.compare.search_space import Dimension, parse_dimension

if TYPE_CHECKING:
    from pathlib import Path

    from trilith.job.schema.document import KeyPath

JOB = """\
# Who clicks.
job: clicks
features:
  - {name: user, kind: categorical}   # everybody
  - name: item
    kind: categorical
model: {kind: fm, dim: 4}  # small

train:
  # Not more:
  passes: 1
"""


def test_search_space_is_parsed_from_ranges_and_choices() -> None:
    assert parse_dimension("model.dim=4..32") == Dimension(
        "model.dim", ("model", "dim"), (), 4, 32, is_whole=True
    )
    rate = parse_dimension("dense.optimizer.learning_rate=1e-3..0.1")
    assert (rate.low, rate.high, rate.is_whole, rate.by_ratio) == (0.001, 0.1, False, True)
    assert parse_dimension("model.kind=fm,deepfm").choices == ("fm", "deepfm")
    with pytest.raises(JobFileError, match="a range must ascend"):
        parse_dimension("model.dim=32..4")
    with pytest.raises(JobFileError, match="changes the stream"):
        parse_dimension("source.path=a,b")


def test_the_job_file_keeps_its_comments_and_order() -> None:
    changes: dict[KeyPath, Any] = {
        ("model", "dim"): 12,
        ("features", "user", "ttl"): "3d",
        ("tables", "default", "optimizer"): {"kind": "adagrad", "learning_rate": 0.05},
    }
    before, after = JOB.splitlines(), apply_changes_to_text(JOB, changes, "better").splitlines()
    assert after[0] == "# better"
    changed = {line for line in before if line not in after}
    assert changed == {
        "  - {name: user, kind: categorical}   # everybody",
        "model: {kind: fm, dim: 4}  # small",
    }
    assert "model: {kind: fm, dim: 12} # small" in [" ".join(line.split()) for line in after]
    assert [line for line in after if line in before] == [
        line for line in before if line not in changed
    ]


@pytest.mark.system
def test_tuning_writes_a_better_job_within_its_budget(tmp_path: Path) -> None:
    """From a rate at which nothing is learned, to any that learns."""
    job = write_job(
        tmp_path,
        source={"format": "synthetic", "records": 5_000},
        tables={"default": {"optimizer": {"kind": "ftrl", "alpha": 1e-7}}},
        train={"grain": "example"},
    )
    key = "tables.default.optimizer.alpha"
    search = ["--search", f"{key}=1e-7..0.5", "--trials", "5", "--together", "3"]
    result = CliRunner().invoke(app, ["tune", str(job), *search, "--processes", "1"])
    assert result.exit_code == 0, result.output
    assert "6 settings tried" in result.output
    tuned = load_job(tmp_path / "job-tuned.yaml").document
    assert tuned.value_at(("tables", "default", "optimizer", "alpha")) > 1e-4
    assert tuned.value_at(("features",)) == load_job(job).document.value_at(("features",))
