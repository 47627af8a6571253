"""`--json` writes the results to a file, or without a file to standard output."""

import json
from functools import partial
from pathlib import Path

import pytest
import yaml
from typer.testing import CliRunner

from tests.e2e.jobs import write_job
from trilith.cli.app import app

pytestmark = pytest.mark.system


@pytest.fixture
def job(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> str:
    monkeypatch.chdir(tmp_path)
    return str(write_job(tmp_path, source={"format": "synthetic", "records": 1_000}))


@pytest.mark.parametrize("later", [[], ["-q"], ["--report", "report.html"]])
def test_train_prints_only_json_without_a_file(job: str, later: list[str]) -> None:
    result = CliRunner().invoke(app, ["train", job, "--json", *later])
    assert result.exit_code == 0, result.output
    assert json.loads(result.stdout)["examples"] == 1_000
    assert "progressive AUC" in result.stderr
    assert not Path("<stdout>").exists()


@pytest.mark.parametrize("option", [["--json", "out.json"], ["--json=out.json"]])
def test_train_writes_the_file_and_prints_its_tables(job: str, option: list[str]) -> None:
    result = CliRunner().invoke(app, ["train", *option, job])
    assert result.exit_code == 0, result.output
    assert json.loads(Path("out.json").read_text())["examples"] == 1_000
    assert "progressive AUC" in result.stdout


def test_compare_prints_only_json_without_a_file(job: str) -> None:
    options = ["--vary", "train.seed=1,2", "--processes", "1"]
    result = CliRunner().invoke(app, ["compare", job, "--json", *options])
    assert result.exit_code == 0, result.output
    assert len(json.loads(result.stdout)["settings"]) == 2


def test_a_missing_job_file_leaves_standard_output_empty() -> None:
    result = CliRunner().invoke(app, ["train", "missing.yaml", "--json"])
    assert result.exit_code == 2
    assert not result.stdout
    assert "missing.yaml" in result.stderr


def test_tune_lists_its_trials_best_first(job: str) -> None:
    pytest.importorskip("optuna", reason="needs the tune extra")
    options = ["--search", "train.batch_size=8..64", "--trials", "2", "--processes", "1"]
    result = CliRunner().invoke(app, ["tune", job, *options, "--json"])
    assert result.exit_code == 0, result.output

    results = json.loads(result.stdout)
    losses = [setting["loss"] for setting in results["settings"]]
    assert len(losses) == 3  # with the unchanged job
    assert losses == sorted(losses)
    assert (results["job_file"] is not None) == Path("job-tuned.yaml").exists()


def test_tune_does_not_write_json_over_the_job_file(job: str) -> None:
    pytest.importorskip("optuna", reason="needs the tune extra")
    before = Path(job).read_text()
    options = ["--search", "train.batch_size=8..64", "--processes", "1"]
    assert CliRunner().invoke(app, ["tune", job, *options, "--json", job]).exit_code == 2
    assert Path(job).read_text() == before


def test_earlier_results_with_a_yaml_name_are_replaced(job: str) -> None:
    for _ in range(2):
        result = CliRunner().invoke(app, ["train", "--json", "out.yaml", job])
        assert result.exit_code == 0, result.output
    assert json.loads(Path("out.yaml").read_text())["examples"] == 1_000


@pytest.mark.parametrize(
    "dump", [json.dumps, yaml.safe_dump, partial(yaml.safe_dump, default_flow_style=True)]
)
def test_a_job_file_after_the_option_is_not_overwritten(job: str, dump) -> None:
    text = dump(yaml.safe_load(Path(job).read_text()))
    Path(job).write_text(text)

    result = CliRunner().invoke(app, ["train", "--json", job])
    assert json.loads(result.stdout)["examples"] == 1_000
    assert Path(job).read_text() == text
