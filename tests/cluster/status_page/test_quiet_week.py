"""No alarm while a stream is simply quiet; one within seconds where learning stands still though it is not."""

from __future__ import annotations

import json
import re
import shutil
import subprocess
from itertools import takewhile
from typing import TYPE_CHECKING, Any

import pytest
import yaml

from tests.cluster.status_page.synthetic import healthy_job
from tests.cluster.status_page.week import (
    HOUR_S,
    MINUTE_S,
    NEAR_S,
    STEP_S,
    WEEK_S,
    Stall,
    Week,
)
from trilith.cluster.status_page.app import read_asset
from trilith.cluster.status_page.health import find_problems
from trilith.cluster.status_page.metrics import JobMetrics

if TYPE_CHECKING:
    from collections.abc import Iterable, Iterator
    from pathlib import Path

    from trilith.cluster.status_page.snapshot import JobSnapshot

RULES = read_asset("trilith.cluster.status_page", "alerts.yml")
# On the third day at noon, for two minutes.
NOON_S = 2 * 86_400 + 12 * HOUR_S
SCRAPED_S = 15


def test_stream_that_is_idle_at_night_causes_no_problems_for_a_week() -> None:
    seen = 0
    for second, job in Week().snapshots():
        assert find_problems(job) == [], second
        seen += 1
    assert seen == WEEK_S // STEP_S - 1


@pytest.mark.parametrize(("of", "within_s"), [("workers", 6), ("joiner", 6)])
def test_stall_is_reported_within_seconds_and_cleared_when_it_ends(of: str, within_s: int) -> None:
    stall = Stall(NOON_S, NOON_S + 120, of)
    reported = [second for second, job in Week(stall).snapshots() if find_problems(job)]
    assert reported == list(range(reported[0], stall.end_s))
    assert reported[0] <= stall.begin_s + within_s


def test_alert_rules_use_only_exported_metrics() -> None:
    rules = [rule for group in yaml.safe_load(RULES)["groups"] for rule in group["rules"]]
    names = {name for rule in rules for name in re.findall(r"\b(?:trilith_\w+|up)\b", rule["expr"])}
    exported = {family.name for family in JobMetrics(lambda: healthy_job()[0]).collect()}
    assert names - {"up"} <= exported
    assert len(names) > 1


@pytest.mark.slow
@pytest.mark.parametrize("stall", [None, Stall(NOON_S, NOON_S + 120)])
def test_prometheus_alerts_only_on_a_stall(stall: Stall | None, tmp_path: Path) -> None:
    promtool = shutil.which("promtool")
    if promtool is None:
        pytest.skip("promtool is not installed")
    begin_s = NOON_S - NEAR_S if stall else 0
    every_s = SCRAPED_S if stall else 5 * MINUTE_S
    end_s = NOON_S + NEAR_S if stall else WEEK_S
    jobs = (
        (second, job)
        for second, job in takewhile(lambda step: step[0] < end_s, Week(stall).snapshots())
        if begin_s <= second and second % every_s == 0
    )
    # Told after 5 s, scraped within 15 s, and 15 s in a row.
    raised = [
        {"exp_labels": {"kind": "learning", "severity": "critical", "instance": "a"}}
        if stall and stall.begin_s + 45 <= second < stall.end_s
        else None
        for second in range(begin_s, end_s, 60 if stall else HOUR_S)
    ]
    times = range(0, end_s - begin_s, 60 if stall else HOUR_S)
    (tmp_path / "alerts.yml").write_bytes(without_annotations(RULES))
    test = {
        "interval": f"{every_s}s",
        "input_series": [
            {"series": name, "values": " ".join(values)} for name, values in series(jobs).items()
        ],
        "alert_rule_test": [
            {
                "eval_time": f"{time_s}s",
                "alertname": name,
                "exp_alerts": [alert] if alert and name == "TrilithUsersOrDataSuffer" else [],
            }
            for time_s, alert in zip(times, raised, strict=True)
            for name in ("TrilithUsersOrDataSuffer", "TrilithNeedsALook", "TrilithCoordinatorAway")
        ],
    }
    assert any(raised) == (stall is not None)
    file = tmp_path / "test.yml"
    file.write_text(
        json.dumps(
            {"rule_files": ["alerts.yml"], "evaluation_interval": f"{every_s}s", "tests": [test]}
        )
    )
    found = subprocess.run(
        [promtool, "test", "rules", str(file)], capture_output=True, text=True, check=False
    )
    assert found.returncode == 0, found.stdout + found.stderr


def without_annotations(rules: bytes) -> bytes:
    """The rules without annotations, which promtool would compare as well."""
    found: dict[str, Any] = yaml.safe_load(rules)
    for group in found["groups"]:
        for rule in group["rules"]:
            del rule["annotations"]
    return yaml.safe_dump(found).encode()


def series(jobs: Iterable[tuple[int, JobSnapshot]]) -> dict[str, list[str]]:
    """What rules look at, as it was scraped: by series, a value a scrape, or _ for none."""
    found: dict[str, list[str]] = {}
    scrapes = 0
    for _, job in jobs:
        for name, value in (("up{job='trilith',instance='a'}", 1.0), *samples(job)):
            values = found.setdefault(name, [])
            # Where a series ends, Prometheus is told so.
            values += ["stale" if values else "_"] * (scrapes - len(values))
            values.append(f"{value:g}")
        scrapes += 1
    for values in found.values():
        values += ["stale"] * (scrapes - len(values))
    return found


def samples(job: JobSnapshot) -> Iterator[tuple[str, float]]:
    for family in JobMetrics(lambda: job).collect():
        if family.name.startswith("trilith_job_problem"):
            for sample in family.samples:
                labels = ",".join(f"{k}='{v}'" for k, v in sample.labels.items())
                yield f"{sample.name}{{instance='a',{labels}}}", sample.value
