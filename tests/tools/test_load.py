"""The open loop, what is sent in it, and trilith load against a real server."""

from __future__ import annotations

import json
import threading
from typing import TYPE_CHECKING

import numpy as np
import pytest
from typer.testing import CliRunner, Result

from tests.e2e.jobs import job_text
from tests.e2e.serving import serving
from trilith.base.clock import ManualClock, SystemClock
from trilith.cli.app import app
from trilith.job import parse_job
from trilith.job.planner import resolve_plan
from trilith.serving import predict_pb2 as pb
from trilith.serving.errors import NoReplicaError
from trilith.tools.load.open_loop import (
    OK,
    UNSENT,
    LoadSettings,
    OpenLoop,
    Recording,
    request_send_times,
)
from trilith.tools.load.ramp import best_passing_step, find_max_rate
from trilith.tools.load.request_log import read_requests
from trilith.tools.load.summary import summarize
from trilith.tools.load.synthetic import SyntheticRequests

if TYPE_CHECKING:
    from collections.abc import Iterator
    from pathlib import Path

FEATURES = [
    {"name": "user", "kind": "categorical", "column": "user_id"},
    {"name": "item", "kind": "categorical", "column": "item_id"},
    {"name": "tags", "kind": "multi_valued", "column": "item_tags"},
    {"name": "age", "kind": "numeric", "column": "user_age"},
]
FIELDS = [
    pb.Feature(name="user_id", kind="categorical"),
    pb.Feature(name="item_id", kind="categorical"),
    pb.Feature(name="item_tags", kind="multi_valued", multi_valued=True),
    pb.Feature(name="user_age", kind="numeric"),
]


def test_server_stall_counts_toward_the_latency_of_all_queued_requests() -> None:
    due_s, clock = np.linspace(0.0, 0.05, 6), ManualClock()

    def ask(number: int, timeout_s: float) -> pb.PredictResponse:
        clock.advance_s(0.0 if number else 10.0)
        return pb.PredictResponse()

    recording = OpenLoop(ask, due_s, callers=1, deadline_s=60.0, clock=clock).run(threading.Event())
    assert recording.statuses == [OK] * 6
    # One caller: the last is sent once all others are answered, and its latency has all of that in it.
    np.testing.assert_allclose(recording.ended_s - recording.ended_s[0], 0.0, atol=1e-9)
    assert (recording.ended_s - recording.due_s > 9.0).all()
    assert not recording.had_caller[1:].any()


def test_requests_not_sent_in_time_count_as_failed() -> None:
    def ask(number: int, timeout_s: float) -> pb.PredictResponse:
        raise NoReplicaError("gone") if number else AssertionError

    loop = OpenLoop(ask, np.zeros(3), callers=1, deadline_s=-1.0, clock=SystemClock())
    found = summarize(loop.run(threading.Event()))
    assert (found.failed, found.success_count) == ({UNSENT: 3}, 0)


@pytest.mark.parametrize("arrivals", ["poisson", "even"])
def test_requests_are_scheduled_at_the_target_rate(arrivals: str) -> None:
    settings = LoadSettings(1_000.0, 20.0, arrivals=arrivals)  # type: ignore[arg-type]
    due_s = request_send_times(settings, np.random.default_rng(1))
    assert abs(len(due_s) - 20_000) < 5 * 20_000**0.5
    gaps = np.diff(due_s)
    assert (gaps >= 0.0).all()
    # The deviation of exponential gaps is their mean.
    assert gaps.std() == pytest.approx(1e-3 if arrivals == "poisson" else 0.0, rel=0.1, abs=1e-9)


def test_ramp_converges_to_the_highest_sustainable_rate() -> None:
    def measure(rate_per_s: float) -> Recording:
        recording = Recording(np.linspace(0.0, 1.0, 100))
        recording.statuses = [
            OK if number < 98 or rate_per_s <= 730.0 else UNSENT for number in range(100)
        ]
        return recording

    for first_per_s in (3.0, 5_000.0):
        found = best_passing_step(find_max_rate(measure, first_per_s, 0.99, threading.Event()))
        assert found is not None
        assert 730.0 / 1.05 <= found.rate_per_s <= 730.0


def test_synthetic_requests_have_every_feature_once() -> None:
    for shared in (0.0, 0.5, 1.0):
        made = next(SyntheticRequests(7, shared, 10).generate(FIELDS, np.random.default_rng(1)))
        columns = [*made.packed.context, *made.packed.candidates]
        assert sorted(column.name for column in columns) == sorted(field.name for field in FIELDS)
        assert {len(column.lengths) or len(column.ints.values) or len(column.numbers.values) for column in made.packed.candidates} == {7}  # fmt: skip


def test_log_gives_the_same_requests_in_any_format(tmp_path: Path) -> None:
    rows = [(5, 1, "4|5"), (5, 2, "4"), (6, 3, "")]
    table = tmp_path / "log.csv"
    table.write_text(
        "request_id,user_id,item_id,item_tags,score\n"
        + "".join(f"{user}x,{user},{item},{tags},0.5\n" for user, item, tags in rows)
    )
    objects = tmp_path / "log.jsonl"
    objects.write_text(
        '{"context": {"user_id": "5"},\n "candidates": [{"item_id": "1", "item_tags": ["4", "5"]}, '
        '{"item_id": "2", "item_tags": ["4"]}]}\n'
        '{"candidates": [{"user_id": "6", "item_id": "3"}]}\n'
    )
    of_table = list(read_requests(str(table), FIELDS, 100))
    of_objects = list(read_requests(str(objects), FIELDS, 100))
    assert [column.name for column in of_table[0].packed.context] == ["user_id"]
    assert of_table[0] == of_objects[0]
    assert len(of_table) == len(of_objects) == 2


@pytest.fixture(scope="module")
def target() -> Iterator[str]:
    plan = resolve_plan(parse_job(job_text(features=FEATURES, model={"kind": "fm", "dim": 4})))
    with serving(plan) as run:
        yield run.addresses[0]


def load(*words: object) -> Result:
    return CliRunner().invoke(app, ["load", *map(str, words)])


@pytest.mark.system
def test_load_test_produces_metrics_and_a_report(target: str, tmp_path: Path) -> None:
    page = tmp_path / "load.html"
    result = load(target, "--rate", 100, "-d", "300ms", "--deadline", "60s", "--report", page, "--json")  # fmt: skip
    assert result.exit_code == 0, result.output
    found = json.loads(result.stdout)
    assert found["failed"] == {}
    assert found["latency_ms"]["p50"] <= found["latency_ms"]["max"]
    assert sum(found["models"].values()) == found["requests"]
    assert "Age of the weights" in page.read_text()


@pytest.mark.system
def test_load_test_with_invalid_requests_is_rejected_before_it_starts(
    target: str, tmp_path: Path
) -> None:
    log = tmp_path / "log.jsonl"
    log.write_text('{"candidates": [{"itm_id": 1}]}')
    result = load(target, "--requests", log)
    assert (result.exit_code, "itm_id" in result.output) == (2, True)
    log.write_text('{"itm_id": 1}')
    result = load(target, "--requests", log)
    assert (result.exit_code, "none of the columns" in result.output) == (3, True)
