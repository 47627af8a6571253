"""Commands work with a running job of an earlier release, and reject one that is too old."""

from contextlib import nullcontext
from types import SimpleNamespace
from unittest.mock import Mock

import pytest
import ray
from typer.testing import CliRunner

from tests.e2e.jobs import write_job
from trilith.cli.admin.app import app as admin_app
from trilith.cli.app import app
from trilith.cluster.fleet.ray import actors, connect, job_finder, launch, replacing
from trilith.cluster.fleet.ray.coordinator import CoordinatorActor
from trilith.worker.metrics.progress import RunProgress

ADVICE = "stop it with the release that started it (trilith stop small --cluster ADDRESS)"


@pytest.fixture
def run_coordinator(monkeypatch):
    """Return a function that makes Ray list a job whose coordinator is the given handle."""

    def run(handle):
        monkeypatch.setattr(ray.util, "list_named_actors", lambda: ["small.coordinator"])
        monkeypatch.setattr(ray, "get_actor", lambda *_, **__: handle)

    # Any other call of Ray would start a local cluster.
    monkeypatch.setattr(ray, "init", Mock(side_effect=AssertionError("Ray must not start")))
    for module in (connect, launch):
        monkeypatch.setattr(module, "connect_to_cluster", lambda *_, **__: nullcontext())
    for module in (job_finder, replacing):
        monkeypatch.setattr(module, "is_being_replaced", lambda _: False)
    monkeypatch.setattr(launch, "monitor_head_node", lambda *_: nullcontext())
    monkeypatch.setattr(launch._JobLauncher, "_inspect_cluster", Mock())
    monkeypatch.setattr(replacing, "replacement_lock", lambda _: nullcontext())
    return run


@pytest.mark.system
@pytest.mark.parametrize(
    ("program", "words", "exit_code"),
    [
        (app, ["serve"], 1),
        (app, ["serve", "--replace"], 1),
        (app, ["stop"], 1),
        (admin_app, ["status", "--target"], 3),
    ],
)
def test_a_job_that_is_too_old_is_rejected_and_left_running(
    run_coordinator, monkeypatch, tmp_path, program, words, exit_code
):
    kill = Mock()
    monkeypatch.setattr(ray, "kill", kill)
    coordinator = Mock(spec=["job", "phase", "look", "finish", "hand_over"])
    run_coordinator(coordinator)
    file = write_job(tmp_path, store={"url": "kept"})

    result = CliRunner().invoke(program, [*words, str(file), "--cluster", "auto"])

    assert result.exit_code == exit_code, result.output
    assert ADVICE in " ".join(result.output.split())
    assert coordinator.mock_calls == kill.mock_calls == []


def test_a_coordinator_of_this_release_is_found(run_coordinator):
    coordinator = SimpleNamespace(**dict.fromkeys(vars(CoordinatorActor)))
    run_coordinator(coordinator)
    assert actors.find_coordinator("small") is coordinator


def test_the_progress_of_another_release_may_have_other_fields():
    progress = RunProgress.__new__(RunProgress)
    progress.__setstate__((None, {"examples": 900, "removed_field": 1}))
    assert progress == RunProgress(examples=900)
