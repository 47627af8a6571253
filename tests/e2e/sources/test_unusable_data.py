"""Unusable data ends a run with a clear message and an exit code, and no checkpoint is saved."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

import pytest
from typer.testing import CliRunner, Result

from tests.e2e.jobs import write_job
from trilith.cli.app import app
from trilith.ps.store.catalog import CheckpointCatalog
from trilith.ps.store.opening import open_location

if TYPE_CHECKING:
    from pathlib import Path

pytestmark = pytest.mark.system

FEATURES = [{"name": "user", "kind": "categorical"}]


def run(*arguments: object) -> Result:
    return CliRunner().invoke(app, [str(argument) for argument in arguments])


def job_on(folder: Path, lines: list[str], **changes: Any) -> Path:
    (folder / "log.csv").write_text("\n".join(["ts,user,stars", *lines]) + "\n")
    settings: dict[str, Any] = {
        "source": {"format": "csv", "path": "log.csv"},
        "event_time": {"column": "ts", "unit": "s"},
        "label": {"column": "stars"},
        "features": FEATURES,
        "store": {"url": "store"},
        "admin": "off",
        **changes,
    }
    return write_job(folder, **settings)


@pytest.fixture
def stars(tmp_path: Path) -> list[str]:
    """A log of ratings: one in five is 1, which may pass for a label."""
    return [f"{1_700_000_000 + i},u{i % 7},{1 + i % 5}" for i in range(500)]


def test_wrong_label_has_its_own_exit_code_and_trains_fully_once_fixed(
    tmp_path: Path, stars: list[str]
) -> None:
    result = run("train", job_on(tmp_path, stars), "--plain")
    assert result.exit_code == 5
    assert "400 of 500 records cannot be used" in result.output
    assert "label.positive_if" in result.output
    assert "--keep-going" in result.output
    newest = (
        CheckpointCatalog(open_location(str(tmp_path / "store"))).take_inventory().newest_manifest
    )
    assert newest is None or not any(newest.positions.values())
    rule = {"column": "stars", "positive_if": ">= 4"}
    result = run("train", job_on(tmp_path, stars, label=rule), "--plain")
    assert result.exit_code == 0
    assert "500 examples" in result.output


def test_empty_stream_counts_as_finished(tmp_path: Path) -> None:
    result = run("train", job_on(tmp_path, []), "--plain")
    assert result.exit_code == 0
    assert "holds no records" in result.output
    assert "No examples were trained on" in result.output


@pytest.mark.parametrize("header", ["TS,USER,STARS", "ts, user, stars", "Ts,User,Stars"])
def test_differently_spelled_header_matches_the_job_columns(tmp_path: Path, header: str) -> None:
    job = job_on(tmp_path, [])
    (tmp_path / "log.csv").write_text(f"{header}\n1,u,1\n")
    result = run("train", job, "--plain")
    assert result.exit_code == 0
    assert "1 examples" in result.output


def test_decimal_commas_are_rejected_with_the_setting_that_reads_them(tmp_path: Path) -> None:
    lines = [f"{i},u{i % 7};{i % 2};1.{i:03},50".replace(",", ";", 1) for i in range(100)]
    price = [{"name": "price", "kind": "numeric"}]
    job = job_on(tmp_path, [], features=price, source={"format": "csv", "path": "x.csv"})
    (tmp_path / "x.csv").write_text("\n".join(["ts;user;stars;price", *lines]) + "\n")
    result = run("train", job, "--plain")
    assert result.exit_code == 3
    assert "set source.decimal: ','" in " ".join(result.output.split())
    source = {"format": "csv", "path": "x.csv", "decimal": ",", "thousands": "."}
    job = job_on(tmp_path, [], features=price, source=source)
    result = run("job", "validate", job)
    assert "1,000.5" in result.output or "1000.5" in result.output, result.output


def test_keep_going_or_higher_max_unusable_lets_training_finish(
    tmp_path: Path, stars: list[str]
) -> None:
    job = job_on(tmp_path, stars)
    assert run("train", job, "--plain", "--keep-going").exit_code == 0
    job = job_on(tmp_path, stars, train={"max_unusable": 0.8}, store={"url": "other"})
    assert run("train", job, "--plain").exit_code == 0


def test_new_model_is_not_served_if_too_many_records_are_unusable(
    tmp_path: Path, stars: list[str]
) -> None:
    result = run("serve", job_on(tmp_path, stars), "--plain")
    assert result.exit_code == 5
    assert "400 of 500 records cannot be used" in result.output
