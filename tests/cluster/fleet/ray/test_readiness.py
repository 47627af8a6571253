"""`trilith serve --detach` returns when the job serves, and fails if it makes no progress toward that."""

from __future__ import annotations

import signal
from contextlib import contextmanager
from dataclasses import replace
from types import SimpleNamespace
from typing import TYPE_CHECKING

import pytest
from typer.testing import CliRunner

from tests.cluster.fleet.ray.test_cluster_run import FAILED_TO_START, NOT_READY, SERVING, Cluster
from tests.e2e.jobs import write_job
from trilith.cli import on_cluster
from trilith.cli.app import app
from trilith.cluster.errors import RunError
from trilith.cluster.fleet.ray import cluster_run
from trilith.cluster.fleet.ray.old_replicas import FoundReplica
from trilith.cluster.fleet.ray.readiness import NotServingError, find_wait
from trilith.cluster.fleet.ray.report import JobPoll, JobResult
from trilith.worker.metrics.progress import RunProgress

if TYPE_CHECKING:
    from collections.abc import Iterator
    from pathlib import Path

TRAINING = JobPoll("first", None, (), serving=("host:8500",))
STARTING = JobPoll("first", "opening the source", ())
TIMEOUT_S = 60.0


@pytest.fixture
def ray(monkeypatch: pytest.MonkeyPatch) -> Cluster:
    """Ten seconds pass between two polls."""
    return Cluster(monkeypatch)


def replica(run: int, state: dict[str, bool] | None) -> FoundReplica:
    return FoundReplica("replica", 0, run, None, state)


def catching_up(examples: int) -> JobPoll:
    return replace(TRAINING, progress=RunProgress(examples=examples, history="half"))


@pytest.mark.parametrize(
    ("poll", "replicas", "reason"),
    [
        (STARTING, [replica(1, SERVING)], "opening the source"),
        (TRAINING, [replica(1, SERVING), replica(1, NOT_READY)], "1 of 2 replica(s) serve"),
        (TRAINING, [replica(1, None)], "0 of 1 replica(s) serve"),
        (TRAINING, [replica(1, SERVING), replica(0, SERVING)], "1 old replica(s) have not stopped"),
    ],
)
def test_a_run_does_not_serve_until_only_its_own_replicas_do(poll, replicas, reason) -> None:
    assert reason in find_wait(poll, replicas, run=1).reason


def test_a_run_without_replicas_only_has_to_train() -> None:
    assert find_wait(replace(TRAINING, serving=()), [], run=0) is None


def test_the_wait_ends_once_the_old_replicas_have_stopped(ray, monkeypatch) -> None:
    both = [replica(0, SERVING), replica(7, SERVING)]
    listings = [both, both, both[:1]]
    monkeypatch.setattr(cluster_run, "find_replicas", lambda _: listings.pop(0))
    ray.glances = [STARTING, *[TRAINING] * 3, replace(TRAINING, said=("taken over",))]
    assert ray._run().wait_until_serving(ray, print, TIMEOUT_S)
    assert not listings
    assert "taken over" in ray.said


def test_a_late_job_fails_the_command_and_keeps_running(ray) -> None:
    ray.glances, ray.states = [TRAINING] * 10, [NOT_READY]
    late = pytest.raises(NotServingError, match=r"for 60 s \(0 of 1 replica")
    with late, ray.running() as run:
        run.wait_until_serving(ray, print, TIMEOUT_S)
    assert len(ray.glances) == 3
    assert not ray.is_ended


def test_a_model_may_catch_up_for_as_long_as_it_trains(ray) -> None:
    ray.states = [NOT_READY]
    ray.glances = [catching_up(min(poll, 50)) for poll in range(60)]
    with pytest.raises(NotServingError, match="catching up"):
        ray._run().wait_until_serving(ray, print, TIMEOUT_S)
    assert len(ray.glances) == 3


def test_old_replicas_may_wait_for_the_model_of_a_new_store() -> None:
    poll = replace(TRAINING, progress=SimpleNamespace(examples=7, history=None))
    replicas = [replica(0, SERVING), replica(1, NOT_READY)]
    assert find_wait(poll, replicas, run=1, is_catching_up=True).examples == 7
    assert find_wait(poll, replicas, run=1).examples == 0


def test_repeating_the_steps_of_a_start_is_no_progress(ray) -> None:
    ray.glances = [STARTING, replace(STARTING, step="opening the store")] * 30
    with pytest.raises(NotServingError, match="for 360 s"):
        ray._run().wait_until_serving(ray, print, TIMEOUT_S)


@pytest.mark.parametrize(
    ("polls", "error", "message"),
    [
        ([FAILED_TO_START], RuntimeError, "a defect"),
        ([replace(TRAINING, failure=RuntimeError("bad data"))], RuntimeError, "bad data"),
        ([replace(TRAINING, result=JobResult(RunProgress(), {}))], RunError, "another command"),
        ([], RunError, "has not responded"),
    ],
)
def test_a_run_that_fails_or_ends_fails_the_wait(ray, polls, error, message) -> None:
    ray.glances = list(polls)
    with pytest.raises(error, match=message):
        ray._run().wait_until_serving(ray, print, TIMEOUT_S)


@pytest.mark.parametrize(("is_canceled", "code"), [(False, 0), (True, 143)])
def test_the_job_outlives_the_command(ray, tmp_path: Path, monkeypatch, is_canceled, code) -> None:
    @contextmanager
    def open_run(*_: object, **__: object) -> Iterator[object]:
        stop = SimpleNamespace(is_set=lambda: is_canceled)
        signals = SimpleNamespace(stop=stop, signal_name="SIGTERM", exit_code=128 + signal.SIGTERM)
        with ray.running() as run:
            yield run, SimpleNamespace(notify=print, show_progress=print), signals

    monkeypatch.setattr(on_cluster, "_open_cluster_run", open_run)
    ray.glances = [TRAINING]
    job = write_job(tmp_path, store={"url": "kept"})
    result = CliRunner().invoke(app, ["serve", str(job), "--cluster", "auto", "--detach"])
    assert result.exit_code == code, result.output
    assert "stopped" not in result.output
    assert "keeps running" in ray.said[-1]
    assert not ray.is_ended


@pytest.mark.parametrize("options", [[], ["--cluster", "local"]])
def test_detach_needs_a_cluster_that_outlives_the_command(tmp_path: Path, options) -> None:
    result = CliRunner().invoke(app, ["serve", str(write_job(tmp_path)), "--detach", *options])
    assert result.exit_code == 2
    assert "--detach" in result.output
