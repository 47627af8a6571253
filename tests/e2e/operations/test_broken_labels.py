"""A served job with four labels reports a fault of one label, of one slice, or of most of its records."""

from __future__ import annotations

import json
from pathlib import Path

import numpy as np
import pytest
import yaml

import trilith
from tests.cli.admin.commands import run
from tests.conditions import DEADLINE_S, until
from trilith.worker.guard import observer

pytestmark = pytest.mark.system

EXAMPLES = Path(__file__).parents[3] / "examples"
LABELS = ("click", "like", "seconds", "share")
COUNTRIES = [f"c{number}" for number in range(20)]
BEGIN_S = 1_700_006_400
WINDOW_S = 3_600


class Site:
    """A live stream in which each of 20 countries has 5% of the traffic, and the job that trains on it."""

    def __init__(self, folder: Path, **sections) -> None:
        self._path = folder / "live.jsonl"
        self._path.touch()
        self._random = np.random.default_rng(7)
        self.windows = 0
        self.examples = 0
        self.job = trilith.Job(
            {
                "job": "site",
                "source": {"format": "jsonl", "path": str(self._path), "follow": True},
                "event_time": {"column": "time", "unit": "s"},
                "labels": [
                    {"column": name} | ({"loss": "squared"} if name == "seconds" else {})
                    for name in LABELS
                ],
                "features": [
                    {"name": name, "kind": "categorical"} for name in ("video", "country")
                ],
                "model": {"kind": "deepfm"},
                "train": {"batch_size": 200, "metrics": {"window": "1h", "group_by": ["country"]}},
                "serve": {"listen": "127.0.0.1:0"},
                "admin": {"listen": "127.0.0.1:0"},
                **sections,
            }
        )

    def append_window(self, size: int, without_shares=()) -> None:
        """Append an hour of records. In the countries `without_shares`, no share is logged."""
        random = self._random
        videos = random.integers(0, 30, size)
        countries = random.choice(COUNTRIES, size)
        is_positive = random.random((4, size)) < 0.15 + videos / 100
        is_positive[3] &= ~np.isin(countries, without_shares)
        labels = is_positive.astype(float)
        labels[2] = random.exponential(10 + videos)
        times = BEGIN_S + self.windows * WINDOW_S + np.arange(size) * WINDOW_S // size

        columns = {
            "time": times,
            "video": videos,
            "country": countries,
            **dict(zip(LABELS, labels, strict=True)),
        }
        rows = zip(*(values.tolist() for values in columns.values()), strict=True)
        with self._path.open("a") as file:
            file.writelines(json.dumps(dict(zip(columns, row, strict=True))) + "\n" for row in rows)
        self.windows += 1
        self.examples += size

    def wait_until_trained(self, loop) -> None:
        until(lambda: status_of(loop)["examples"] == self.examples, "all records are trained on")


def status_of(loop) -> dict:
    return json.loads(run("status", "--json", "-t", loop.admin_address).stdout)


def problems_of(loop, kind: str) -> list[dict]:
    return [problem for problem in status_of(loop)["problems"] if problem["kind"] == kind]


def test_a_fault_of_the_fourth_label_holds_publishing_within_two_windows(tmp_path, monkeypatch):
    # The guard samples every example, however fast the machine reads them.
    monkeypatch.setattr(observer, "_PER_S", 1e9)
    site = Site(tmp_path, guard={"window": "1h", "warm_up": "14h"})
    for _ in range(20):
        site.append_window(600)

    with site.job.serve() as loop:
        site.wait_until_trained(loop)
        until(lambda: status_of(loop)["guard"]["state"] == "watching", "the guard has a baseline")
        for _ in range(2):
            site.append_window(600, without_shares=COUNTRIES)

        until(lambda: problems_of(loop, "guard"), "the guard raises an alarm")
        reasons = status_of(loop)["guard"]["reasons"]
        assert reasons[0].startswith("label share: positive labels: 0.")
        assert all(reason.startswith("label share: ") for reason in reasons)


@pytest.mark.slow
def test_a_fault_of_a_slice_with_a_twentieth_of_the_traffic_is_reported(tmp_path):
    site = Site(tmp_path)
    for _ in range(5):
        site.append_window(6_000)

    with site.job.serve() as loop:
        site.wait_until_trained(loop)
        assert problems_of(loop, "slice") == []
        for _ in range(2):
            site.append_window(6_000, without_shares=["c7"])
        site.wait_until_trained(loop)

        until(lambda: problems_of(loop, "slice"), "the slice is reported")
        [problem] = problems_of(loop, "slice")
        assert problem["text"].startswith("Label share has changed sharply where country is 'c7'")
        assert problem["advice"]


@pytest.mark.slow
def test_a_closed_loop_is_unhealthy_while_most_examples_are_quarantined(tmp_path):
    """Each impression also has a view in the stream, which is never quarantined."""
    job = yaml.safe_load((EXAMPLES / "closed-loop.yaml").read_text())
    job["stages"]["history"]["path"] = str(EXAMPLES / job["stages"]["history"]["path"])
    job["source"]["path"] = str(tmp_path / "events" / "examples")
    job["serve"] |= {"listen": "127.0.0.1:0", "http": "127.0.0.1:0"}
    job["events"] = {"path": str(tmp_path / "events"), "listen": "127.0.0.1:0"}
    job["join"] = {"labels": {"cooked": {"window": "1s"}}}
    job["store"] = {"url": str(tmp_path / "store")}
    job["guard"] = {"columns": {"minutes": {"min": 0, "max": 600}}}

    with trilith.Job(job).serve() as loop:
        loop.wait_for(240, DEADLINE_S)
        for number, minutes in enumerate([30] * 20 + [1_800] * 400):
            candidates = [{"recipe": recipe, "minutes": minutes} for recipe in ("r12", "r14")]
            loop.predict(
                {"reader": f"u{number}", "device": "phone"},
                candidates,
                places=2,
                timeout_s=DEADLINE_S,
            )
        until(
            lambda: sum(status_of(loop)["quarantined"].values()) == 800,
            "the examples are quarantined",
        )

        def is_reported() -> bool:
            check = run("status", "--check", "-t", loop.admin_address)
            return check.exit_code != 0 and "adjust guard.columns" in check.stdout

        until(is_reported, "the check fails")
        assert run("pause", "training", "-t", loop.admin_address).exit_code == 0
        assert is_reported()
