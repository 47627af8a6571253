"""The report of trilith train: its figures are those of the stream, and it goes where it is wanted."""

from __future__ import annotations

import json
import math
import re
from datetime import UTC, datetime
from itertools import pairwise
from typing import TYPE_CHECKING

import numpy as np
import pytest
from typer.testing import CliRunner

from tests.cluster.run_progress import progress_at
from tests.e2e.jobs import write_job
from tests.e2e.slates import check_self_contained, spec
from trilith.cli.app import app
from trilith.tools.report.run import RunHistory, windows_to_points
from trilith.worker.metrics.summary import WindowSummary, summarize

if TYPE_CHECKING:
    from pathlib import Path

    from typer.testing import Result

pytestmark = pytest.mark.system


DAYS, A_DAY = 8, 200
SECRET = "a-token-of-sixteen"  # noqa: S105  # nobody's


def write_clicks(folder: Path, a_day: int = A_DAY) -> list[tuple[int, str, int]]:
    """A log of several days; (day, device, clicked) of each of its records."""
    records = []
    lines = ["at,user,device,clicked"]
    for number in range(DAYS * a_day):
        day = number // a_day
        user, device = f"u{number * 7 % 23}", ("phone", "web", "tv")[number % 3]
        clicked = int((number * 7 % 23) % 5 == 0 or number % 11 == day)
        at = 1_772_323_200 + 86_400 * day + 80_000 // a_day * (number % a_day)  # from 2026-03-01 on
        lines.append(f"{at},{user},{device},{clicked}")
        records.append((day, device, clicked))
    (folder / "clicks.csv").write_text("\n".join([*lines, "yesterday,u1,tv,1", ""]))
    return records


def train(folder: Path, *options: str, **changes: object) -> Result:
    sections = {
        "source": {"format": "csv", "path": "clicks.csv"},
        "event_time": {"column": "at"},
        "label": {"column": "clicked"},
        "features": [{"name": "user", "kind": "categorical"}],
        "train": {"batch_size": 32, "metrics": {"window": "1d", "group_by": ["device"]}},
    }
    job = write_job(folder, **{**sections, **changes})
    return CliRunner().invoke(app, ["train", str(job), "--quiet", *options])


def entropy(labels: list[int]) -> float:
    rate = sum(labels) / len(labels)
    return -rate * math.log(rate) - (1 - rate) * math.log(1 - rate)


def tile(html: str, name: str) -> tuple[str, str]:
    found = re.search(rf"<span>{name}</span><strong>(.*?)</strong><small>(.*?)</small>", html)
    assert found is not None
    return found[1], found[2]


def test_the_report_has_the_metrics_of_the_stream(tmp_path: Path) -> None:
    records = write_clicks(tmp_path)
    report, metrics = tmp_path / "deep/report.html", tmp_path / "figures.json"
    result = train(tmp_path, "--report", str(report), "--json", str(metrics))
    assert result.exit_code == 0, result.output
    assert result.output.splitlines()[-1] == f"report: {report}"
    html, found = report.read_text(encoding="utf-8"), json.loads(metrics.read_text())
    check_self_contained(html)
    assert len(html) < 200_000

    labels = [clicked for _, _, clicked in records]
    assert found["base_rate_log_loss"] == pytest.approx(entropy(labels), rel=1e-9)
    assert tile(html, "Log loss") == (
        f"{found['log_loss']:.4f}",
        f"✓ base-rate baseline: {entropy(labels):.4f}",
    )
    assert tile(html, "Examples")[0] == f"{len(records):,}"
    assert found["verdict_good"] is True
    assert found["verdict"] in html
    assert found["verdict"] in result.output

    noon_s, baseline = spec(html)["data"][0]
    for day, window in enumerate(found["windows"]):
        of_day = [clicked for at, _, clicked in records if at == day]
        assert window["examples"] == len(of_day)
        assert window["base_rate_log_loss"] == pytest.approx(entropy(of_day), rel=1e-9)
        assert baseline[day] == pytest.approx(entropy(of_day), rel=1e-5)
        assert datetime.fromtimestamp(noon_s[day], UTC) == datetime(
            2026, 3, day + 1, 12, tzinfo=UTC
        )
    for device in ("phone", "web", "tv"):
        of_device = [clicked for _, on, clicked in records if on == device]
        row = f"<th scope=row>{device}</th><td>{len(of_device)}</td>"
        assert row + f"<td>{sum(of_device) / len(of_device):.3f}</td>" in html
    # The record whose time is none.
    assert re.search(r"<th scope=row>[^<]*time[^<]*</th><td>1</td>", html)


def test_report_of_several_passes_says_which_examples_its_metrics_cover(tmp_path: Path) -> None:
    write_clicks(tmp_path, a_day=30)
    report = tmp_path / "report.html"
    result = train(tmp_path, "--report", str(report), train={"passes": 3})
    assert result.exit_code == 0, result.output

    html = report.read_text(encoding="utf-8")
    assert "Trained on 720 examples" in html
    assert "The metrics cover the 240 of the first pass" in html
    [verdict] = re.findall(r'<p class="verdict.*', html)
    assert "use <code>passes</code> with" in verdict


def test_frozen_model_comparison_is_reported_and_does_not_affect_training(tmp_path: Path) -> None:
    write_clicks(tmp_path, a_day=1_600)
    found = []
    for frozen in (None, "3h"):
        learning = {"batch_size": 32, "metrics": {"window": "1d", "frozen": frozen}}
        report, metrics = tmp_path / "report.html", tmp_path / "figures.json"
        options = ("--digest", "--report", str(report), "--json", str(metrics))
        result = train(tmp_path, *options, train=learning)
        assert result.exit_code == 0, result.output
        found.append(json.loads(metrics.read_text()))
    without, compared = found
    assert without["freshness"] is None
    assert without["digest"] == compared["digest"]
    freshness = compared["freshness"]
    assert freshness["frozen_s"] == 3 * 3_600
    assert 0 < freshness["examples"] <= 0.02 * compared["examples"]
    assert freshness["gain"] == pytest.approx(
        freshness["frozen"]["log_loss"] - freshness["live"]["log_loss"]
    )


def test_the_report_shows_the_job_without_its_secrets(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("A_TOKEN", SECRET)
    write_clicks(tmp_path, a_day=25)
    report = tmp_path / "report.html"
    admin = {"listen": "127.0.0.1:0", "tokens": [{"env": "A_TOKEN"}]}
    result = train(tmp_path, "--report", str(report), admin=admin)
    assert result.exit_code == 0, result.output
    html = report.read_text(encoding="utf-8")
    assert "{name: user, kind: categorical}" in html
    assert SECRET not in html


def test_report_is_written_to_the_jobs_runs_folder_by_default(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    write_clicks(tmp_path, a_day=25)
    monkeypatch.chdir(tmp_path)
    monkeypatch.delenv("TRILITH_NO_REPORT")
    result = train(tmp_path)
    assert result.output.splitlines()[-1] == "report: runs/small/report.html"
    assert (tmp_path / "runs/small/report.html").exists()

    (tmp_path / "runs/small/report.html").unlink()
    result = train(tmp_path, "--no-report")
    assert result.exit_code == 0
    assert "report" not in result.output
    assert not (tmp_path / "runs/small/report.html").exists()


def test_unwritable_report_fails_the_run_only_if_explicitly_requested(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    write_clicks(tmp_path, a_day=25)
    monkeypatch.chdir(tmp_path)
    monkeypatch.delenv("TRILITH_NO_REPORT")
    (tmp_path / "runs").write_text("a file")
    result = train(tmp_path)
    assert result.exit_code == 0
    assert "no report: runs/small/report.html could not be written" in result.output
    result = train(tmp_path, "--report", "runs/here.html")
    assert result.exit_code == 1
    assert "runs/here.html could not be written" in result.output


def test_learning_curve_points_have_enough_examples() -> None:
    sizes = np.random.default_rng(3).integers(1, 400, 3_000)
    windows = [
        WindowSummary(
            at * 60, at * 60 + 60, True, summarize(int(n), int(n) // 2, n * 0.5, n, None, None)
        )
        for at, n in enumerate(sizes)
    ]
    points = windows_to_points(windows)
    assert 60 <= len(points) <= 120
    assert min(point.metrics.examples for point in points) >= sizes.sum() / 120
    assert [point.at_s for point in points] == sorted(point.at_s for point in points)


def test_history_of_a_long_run_stays_bounded_and_evenly_spaced() -> None:
    history = RunHistory()
    for second in range(100_000):
        history.record(progress_at(float(second)))
    times = [sample.elapsed_s for sample in history.samples]
    assert 300 <= len(times) <= 600
    assert len({after - before for before, after in pairwise(times)}) == 1
    assert times[0] == 0
