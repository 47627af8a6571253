"""The verdict that starts `ps-admin status`: healthy, or what is wrong and what to do."""

from __future__ import annotations

from typing import TYPE_CHECKING

from rich.table import Table
from rich.text import Text

from trilith.cli.admin.exit_codes import AdminExit

if TYPE_CHECKING:
    from collections.abc import Mapping

    from rich.console import RenderableType

    from trilith.cluster.coordinator.reports import JobStatus, Kind, Problem

_RESTARTS = "wait for the restart; if the problem lasts, check the job's log and the machine"
_CHECK_LOG = "if the problem lasts, check the job's log"
# The next step for each kind of problem. None: the problem's own advice is that step.
NEXT_STEPS: Mapping[Kind, str | None] = {
    "job": None,
    "paused": None,
    "guard": "fix the data, or accept it as normal with ps-admin resume publishing",
    "store": "check the store's free space and credentials, the network to it, and the CPU load",
    "shard": _RESTARTS,
    "worker": _RESTARTS,
    "replica": _RESTARTS,
    "events": _RESTARTS,
    "leader": _RESTARTS,
    "standby": _CHECK_LOG,
    "source": "check that the source is reachable and its data is readable",
    "joining": "check the joiner's input streams and the disk with its folder",
    "learning": "check the job's log, and the CPU load of its machines",
    "quarantine": None,
    "trainer": "check the job that trains the model; trilith models list shows it",
    "serving": _CHECK_LOG,
    "following": _CHECK_LOG,
    "weights": "check the job's log, and the CPU load of the replicas",
    "requests": None,
    "predictions": "if the problem lasts, check whether the labels or features have changed",
    "slice": None,
    "quality": None,
    "loop": None,
    "memory": None,
    "expiry": None,
    "drain": None,
}


def render_verdict(status: JobStatus) -> RenderableType:
    """Render the verdict, then each problem with its next step and its effects, worst first."""
    if not status.problems:
        return _render_without_problems(status)

    grid = Table.grid(padding=(0, 1))
    grid.add_column(no_wrap=True)
    grid.add_column(overflow="fold")
    for problem in status.problems:
        color = "red" if problem.level == "bad" else "yellow"
        # A problem with a cause is an effect of another problem, so it gets no advice of its own.
        if problem.cause:
            grid.add_row(Text("  effect:", "dim"), Text(problem.text, color))
            continue

        label = "UNHEALTHY:" if problem.level == "bad" else "WARNING:"
        grid.add_row(Text(label, f"bold {color}"), Text(problem.text, color))
        explanation, step = _explain(problem)
        if explanation:
            grid.add_row("", Text(explanation, "dim"))
        grid.add_row(Text("  to do:", "dim"), Text(step or _CHECK_LOG))
    return grid


def verdict_exit_code(status: JobStatus) -> AdminExit:
    """Return the exit code of `status --check`."""
    if any(problem.level == "bad" for problem in status.problems):
        return AdminExit.UNHEALTHY
    return AdminExit.NO_JOB if status.state == "stopped" else AdminExit.OK


def _render_without_problems(status: JobStatus) -> Text:
    if status.state == "stopped":
        return Text(f"STOPPED: {status.job} no longer trains", "bold")
    return Text(f"HEALTHY: {status.job} has no problems", "bold green")


def _explain(problem: Problem) -> tuple[str, str]:
    """Return a problem's explanation and its next step. Either may be empty."""
    from trilith.cluster.coordinator.reports import LIKELY_CAUSE

    if step := NEXT_STEPS.get(problem.kind):
        return problem.advice, step
    if problem.advice.startswith(LIKELY_CAUSE):
        cause, _, remedy = problem.advice.partition("; ")
        return cause, remedy
    return "", problem.advice
