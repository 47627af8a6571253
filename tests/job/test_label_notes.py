"""A feature that leaks the label is reported before training."""

from __future__ import annotations

import random
from typing import TYPE_CHECKING, Any

import pytest
from typer.testing import CliRunner

from tests.e2e.jobs import write_job
from trilith.cli.app import app

if TYPE_CHECKING:
    from pathlib import Path

pytestmark = pytest.mark.system

RECORDS = 600


def output(folder: Path, *command: str, feature: dict[str, Any], **job: Any) -> str:
    """Return a command's output for a log in which only purchases have a value in `paid`."""
    draws = random.Random(4)  # noqa: S311
    lines = ["user,event,paid,price,weekend"]
    for number in range(RECORDS):
        price, bought = draws.randrange(1, 90), draws.random() < 0.3
        event, paid = ("purchase", str(price)) if bought else ("view", "")
        lines.append(
            f"u{number % 9},{event},{paid},{price},{int(draws.random() < 0.3 + 0.6 * bought)}"
        )
    (folder / "log.csv").write_text("\n".join(lines) + "\n")
    (folder / "its_functions.py").write_text("def same(values):\n    return values\n")
    features = [{"name": "user", "kind": "categorical"}, feature]
    label = {"column": "event", "positive_if": "== purchase"}
    source = {"format": "csv", "path": "log.csv"}
    path = write_job(folder, source=source, features=features, label=label, admin="off", **job)
    result = CliRunner().invoke(app, [*command, str(path)])
    assert result.exit_code == 0, result.output
    return result.output


COMPUTED = {"kind": {"function": "its_functions:same", "of": {"event": "text"}}}
READS = "reads event, the label, which is unknown at request time: leave it out"


@pytest.mark.parametrize("command", [("job", "validate"), ("train", "--plain", "--no-report")])
def test_a_feature_that_reads_the_label_is_reported(
    command: tuple[str, ...], tmp_path: Path
) -> None:
    event = {"name": "what", "kind": "categorical", "column": "event"}
    assert f"feature what {READS}" in output(tmp_path, *command, feature=event)
    kind = {"name": "what", "kind": "categorical", "column": "kind"}
    reported = output(tmp_path, *command, feature=kind, computed=COMPUTED)
    assert "feature what reads kind, computed from event, the label" in reported


def test_a_leaking_feature_is_reported_but_a_predictive_one_is_not(tmp_path: Path) -> None:
    note = "may leak the label"
    for column, is_reported in (("paid", True), ("price", False), ("weekend", False)):
        for kind in ("numeric", "bucketised"):
            buckets = {"buckets": "log2"} if kind == "bucketised" else {}
            feature = {"name": column, "kind": kind, **buckets}
            assert (note in output(tmp_path, "job", "validate", feature=feature)) == is_reported


def test_unsplit_lists_in_string_columns_are_reported(tmp_path: Path) -> None:
    note = "reads strings such as 'a0|b0' as one value each: set separator: '|' if | separates them"
    lines = [f"a{number}|b{number},{number % 2}" for number in range(10)]
    (tmp_path / "log.csv").write_text("\n".join(["tags,click", *lines]) + "\n")
    for separator, is_reported in ((";", True), ("|", False)):
        path = write_job(
            tmp_path,
            source={"format": "csv", "path": "log.csv"},
            features=[{"name": "tags", "kind": "multi_valued", "separator": separator}],
            label={"column": "click"},
            admin="off",
        )
        result = CliRunner().invoke(app, ["job", "validate", str(path)])
        assert (note in result.output) == is_reported, result.output
