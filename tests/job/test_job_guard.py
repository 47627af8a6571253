"""The guard section: allowed ranges of columns, and invalid settings."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

import pytest

from tests.cluster.recipes import run
from tests.e2e.jobs import job_text, write_job
from trilith.job import parse_job
from trilith.job.errors import JobFileError
from trilith.job.planner import resolve_job_config

if TYPE_CHECKING:
    from pathlib import Path


@pytest.mark.system
def test_records_out_of_range_are_quarantined_with_their_reason(tmp_path: Path) -> None:
    prices = ["5", "-1", "", "2000", "cheap", "7"] * 20
    lines = [f"{n % 7},{price},{n % 2}" for n, price in enumerate(prices)]
    (tmp_path / "shown.csv").write_text("\n".join(["user_id,price,click", *lines]) + "\n")
    job = write_job(
        tmp_path,
        source={"format": "csv", "path": "shown.csv"},
        features=[{"name": "user", "kind": "categorical", "column": "user_id"}],
        label={"column": "click"},
        train={"quarantine": "bad.jsonl"},
        guard={"columns": {"price": {"min": 0, "max": 1000, "required": True}}},
    )
    result = run("train", job, "--quiet", "--keep-going")
    assert result.exit_code == 0, result.output
    bad = (tmp_path / "bad.jsonl").read_text()
    for reason in ("is below 0", "is above 1000", "is missing", "is not a number"):
        assert bad.count(f"check: 'price' {reason}") == 20


TIMED = {"source": {"format": "synthetic", "records": 100}}
UNTIMED = {"source": {"format": "csv", "path": "a.csv"}, "label": {"column": "click"}}


@pytest.mark.parametrize(
    ("changes", "message"),
    [
        (
            TIMED | {"guard": {"window": "10ms"}},
            "guard.window: the guard's window must be 1s or more",
        ),
        (TIMED | {"guard": {"on_alarm": "roll_back"}}, "add store:"),
        (TIMED | {"guard": {"webhook": "hooks/T0/secret"}}, "must be an https:// or http:// URL"),
        (TIMED | {"guard": {"columns": {"price": {}}}}, "rule is empty; set min, max or required"),
        (TIMED | {"guard": {"columns": {"price": {"min": 2, "max": 1}}}}, "found 2, above max"),
        (UNTIMED | {"guard": {"window": "1m"}}, "guard: this needs timestamps"),
    ],
)
def test_invalid_guard_settings_are_rejected(changes: dict[str, Any], message: str) -> None:
    with pytest.raises(JobFileError, match=message) as error:
        resolve_job_config(parse_job(job_text(**changes)))
    assert "secret" not in str(error.value)


def test_the_guard_can_be_turned_off_and_needs_event_time() -> None:
    def guard(**changes: Any) -> object:
        return resolve_job_config(parse_job(job_text(**changes))).guard

    assert guard(**TIMED, guard="off") is None
    assert guard(**UNTIMED) is None
    assert guard(**TIMED, guard={"window": "1m"}) is not None
