"""Settings that learn side by side: each comes to what it comes to alone, and the table says which to choose."""

from __future__ import annotations

import json
import threading
from typing import TYPE_CHECKING, Any

import pytest
from typer.testing import CliRunner

from tests.e2e.jobs import TORCH, write_job
from tests.e2e.slates import check_self_contained
from tests.more import extra_cases
from trilith.base.clock import SystemClock
from trilith.cli.app import app
from trilith.job import load_job
from trilith.job.planner import resolve_plan
from trilith.ps.stream import display_name
from trilith.tools.compare.comparison import TrialConfig, compare_trials
from trilith.tools.compare.configurations import job_variants, parse_variation, trial_configs
from trilith.tools.compare.findings import rank_trials

if TYPE_CHECKING:
    from pathlib import Path

    from typer.testing import Result

    from trilith.job.schema.document import KeyPath

pytestmark = pytest.mark.system

MODELS = "model={kind: logistic},{kind: fm, dim: 2},{kind: deepfm, dim: 2, hidden: [4]}"
WITH_TORCH = f"model={{kind: fm}},{json.dumps(TORCH)},{json.dumps({**TORCH, 'dim': 2})}"
# Figures that tell how long a run took.
_TIMES = ("elapsed_s", "examples_per_s")


def run(*arguments: object) -> Result:
    return CliRunner().invoke(app, [str(argument) for argument in arguments])


def metrics_of(found: dict[str, Any]) -> dict[str, Any]:
    return {name: value for name, value in found.items() if name not in _TIMES}


@pytest.mark.parametrize("models", [MODELS, *extra_cases([WITH_TORCH])], ids=["built in", "torch"])
def test_each_variant_has_the_same_metrics_as_when_run_alone(tmp_path: Path, models: str) -> None:
    """Bit for bit: metrics, windows, rows and the hash of all that was learned."""
    changes = {
        "source": {"format": "synthetic", "records": 6_000},
        "train": {
            "batch_size": 64,
            "passes": 2,
            "early_stopping": False,
            "metrics": {"frozen": None, "group_by": ["device"]},
        },
    }
    job, file, report = write_job(tmp_path, **changes), tmp_path / "c.json", tmp_path / "c.html"
    result = run(
        *("compare", job, "--vary", models, "--all", "--digest", "--quiet"),
        *("--json", file, "--out", report),
    )
    assert result.exit_code == 0, result.output
    check_self_contained(report.read_text(encoding="utf-8"))
    compared = json.loads(file.read_text())["settings"]
    assert len(compared) == 3
    for setting in compared:
        write_job(tmp_path, **changes, model=setting["changes"]["model"])
        alone = run("train", job, "--digest", "--quiet", "--no-report", "--json", file)
        assert alone.exit_code == 0, alone.output
        assert metrics_of(json.loads(file.read_text())) == metrics_of(setting["alone"])
        assert setting["compared"]["loss"] == pytest.approx(setting["alone"]["log_loss"], abs=1e-12)


def settings(tmp_path: Path, *dims: int, records: int = 70_000) -> list[TrialConfig]:
    job = write_job(
        tmp_path,
        source={"format": "synthetic", "records": records},
        tables={"default": {"optimizer": {"kind": "ftrl", "alpha": 0.1}}},
        train={"grain": "example", "batch_size": 1_024},
    )
    rate: KeyPath = ("tables", "default", "optimizer", "alpha")
    changes = [{rate: 0.1 * 0.001**n} for n in dims]
    return [
        TrialConfig(f"setting {n}", resolve_plan(load_job(job, changes=c)))
        for n, c in zip(dims, changes, strict=True)
    ]


def test_variant_that_does_not_learn_is_stopped_deterministically(tmp_path: Path) -> None:
    seen = []
    for _ in range(2):
        found = compare_trials(
            settings(tmp_path, 0, 1), SystemClock(), threading.Event(), keep_all=False
        )
        table = rank_trials(found)
        assert table is not None
        seen.append(
            [(trial.name, trial.examples, trial.loss, trial.stopped) for trial in table.contenders]
        )
    assert seen[0] == seen[1]
    [best, hopeless] = seen[0]
    assert best[:2] == ("setting 0", 70_000)
    assert not best[3]
    assert hopeless[3]
    assert hopeless[1] < 70_000


def test_stopped_comparison_keeps_its_partial_results(tmp_path: Path) -> None:
    stop = threading.Event()
    found = compare_trials(
        settings(tmp_path, 0, 0, records=500_000_000),
        SystemClock(),
        stop,
        keep_all=True,
        on_progress=lambda trials: stop.set() if min(trial.examples for trial in trials) else None,
    )
    assert all(result.error is None for result in found)
    assert rank_trials(found) is not None


@pytest.mark.parametrize(
    ("vary", "message"),
    [
        ("model.dims=2,4", "model.dims: unknown key, did you mean dim?"),
        ("model.dim=2,many", 'model.dim: found "many"; it should be an integer'),
        ("model.dim", "--vary: model.dim: has no values; list them as in model.dim=4,8"),
        (
            "source.records=1,2",
            "source.records: changes the stream, which all compared models share",
        ),
        ("serve.listen=a,b", "serve.listen: does not affect the model; vary a key under"),
        ("features[shop].ttl=1d,2d", "features: this list has no item shop; allowed: user, item"),
        ("job.name=1,2", "job.name: does not affect the model"),
        ("model.kind=logistic,fm", "--vary 'model={kind: …},{kind: …}'"),
    ],
)
def test_incomparable_jobs_are_rejected_with_advice(
    tmp_path: Path, vary: str, message: str
) -> None:
    job = write_job(tmp_path, model={"kind": "fm", "dim": 2})
    result = run("compare", job, "--vary", vary)
    assert result.exit_code == 2
    assert message in result.output


def test_streaming_job_is_compared_from_scratch_on_its_historical_data(
    tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    for name in ("past", "present"):
        (tmp_path / f"{name}.csv").write_text("ts,user,click\n1,a,1\n2,b,0\n")
    job = write_job(
        tmp_path,
        source={"format": "csv", "path": "present.csv", "follow": True},
        stages={"history": {"format": "csv", "path": "past.csv"}},
        init_from={"store": "other/store"},
        store={"url": "own"},
        model={"kind": "fm"},
        event_time={"column": "ts"},
        label={"column": "click"},
        features=[{"name": "user", "kind": "categorical"}],
    )
    settings = trial_configs(
        job_variants([job], [parse_variation("model.dim=2,4")]), max_examples=None, keep_going=False
    )
    assert [display_name(name) for name in settings[0].plan.source.partitions()] == ["past.csv"]
    assert [setting.plan.init_from for setting in settings] == [None, None]
    assert caplog.text.count("only stages.history") == caplog.text.count("train from scratch") == 1


def test_jobs_with_different_streams_are_rejected(tmp_path: Path) -> None:
    (tmp_path / "other").mkdir()
    job = write_job(tmp_path)
    other = write_job(tmp_path / "other", source={"format": "synthetic", "records": 3_000})
    result = run("compare", job, other)
    assert result.exit_code == 2
    assert f"{other}:1: source: differs from {job}" in result.output
