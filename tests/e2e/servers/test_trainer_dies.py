"""The job that serves a promoted model reports it if that model's training job dies."""

from __future__ import annotations

import signal
from typing import TYPE_CHECKING

import pytest

from tests.conditions import until
from tests.e2e.processes import Process, start
from tests.e2e.served_models import background_requests, is_ready, plan_of, source_of
from tests.e2e.serving import serving
from trilith.cluster.status_page.health import find_problems
from trilith.ps.store.catalog import CheckpointCatalog
from trilith.ps.store.opening import open_location

if TYPE_CHECKING:
    from pathlib import Path

    from trilith.cluster.coordinator.reports import ServedModel
    from trilith.cluster.fleet.local.run import LocalRun

__all__ = ["start"]


def reported_problems(run: LocalRun) -> list[tuple[str, str]]:
    """What the page calls wrong with the job behind the model that answers."""
    found = find_problems(run.job.snapshot())
    return [(problem.level, problem.text) for problem in found if "The live model" in problem.text]


def state_of(model: ServedModel) -> str:
    return "" if model.trainer is None else model.trainer.state


@pytest.mark.system
def test_trainer_death_of_the_served_model_is_reported(
    tmp_path: Path, start: type[Process]
) -> None:
    candidate = source_of(tmp_path, "candidate")
    file = tmp_path / candidate.file
    file.write_text(candidate.text, encoding="utf-8")
    trainer = start("serve", file, "--plain")
    trainer.wait_for("serving candidate on")
    catalog = CheckpointCatalog(open_location(str(tmp_path / "store-candidate")))
    until(lambda: (newest := catalog.newest_intact()) and newest.has_trained_model, "a checkpoint")
    with (
        serving(plan_of(source_of(tmp_path, "champion"), tmp_path)) as run,
        background_requests(run.addresses) as answers,
    ):
        run.target.add_model(candidate, 0.0, new_columns=False)
        until(lambda: is_ready(run.target, "candidate"))
        until(lambda: all(model.behind_s == 0.0 for model in run.target.models()))
        run.target.promote("candidate", max_behind_s=60.0)
        until(lambda: state_of(run.target.status().models[0]) == "alive")
        assert reported_problems(run) == []  # its stream has ended, and it lives
        trainer.end(signal.SIGKILL)
        until(lambda: reported_problems(run))
        [(level, text)] = reported_problems(run)
        assert level == "bad"
        assert f"the job candidate has died (process {trainer.pid} on " in text
        live, own = run.target.status().models
        assert (live.name, live.label, live.ready, state_of(live)) == (
            "candidate",
            "live",
            1,
            "vanished",
        )
        assert (own.name, state_of(own)) == ("champion", "alive")
        before = answers["candidate"]
        until(lambda: answers["candidate"] > before + 10)  # users are answered all the same
