"""The verdict that starts `ps-admin status`: healthy, or what is wrong and what to do."""

from __future__ import annotations

from typing import TYPE_CHECKING

from rich.table import Table
from rich.text import Text

if TYPE_CHECKING:
    from collections.abc import Mapping

    from rich.console import RenderableType

    from trilith.cluster.coordinator.reports import JobStatus, Kind

_RESTARTS = "wait for the restart; if the problem lasts, check the job's log and the machine"
_CHECK_LOG = "if the problem lasts, check the job's log"
# The next step for each kind of problem. None: the problem's own advice is that step.
NEXT_STEPS: Mapping[Kind, str | None] = {
    "job": None,
    "paused": None,
    "guard": "fix the data, or accept it as normal with ps-admin resume publishing",
    "store": "check the store's free space and credentials, and the network to it",
    "shard": _RESTARTS,
    "worker": _RESTARTS,
    "replica": _RESTARTS,
    "events": _RESTARTS,
    "leader": _RESTARTS,
    "standby": _CHECK_LOG,
    "source": "check that the source is reachable and its data is readable",
    "joining": "check the joiner's input streams and the disk with its folder",
    "learning": "check the job's log, and the CPU load of its machines",
    "trainer": "check the job that trains the model; trilith models list shows it",
    "serving": _CHECK_LOG,
    "following": _CHECK_LOG,
    "weights": "check the job's log, and the CPU load of the replicas",
    "requests": None,
    "predictions": "if the problem lasts, check whether the labels or features have changed",
    "quality": None,
    "loop": None,
    "memory": None,
}


def render_verdict(status: JobStatus) -> RenderableType:
    """Render the verdict, then each problem with its next step and its effects, worst first."""
    if not status.problems:
        if status.state == "stopped":
            return Text(f"STOPPED: {status.job} no longer trains", "bold")
        return Text(f"HEALTHY: {status.job} has no problems", "bold green")
    grid = Table.grid(padding=(0, 1))
    grid.add_column(no_wrap=True)
    grid.add_column(overflow="fold")
    for problem in status.problems:
        color = "red" if problem.level == "bad" else "yellow"
        if problem.cause:
            grid.add_row(Text("  effect:", "dim"), Text(problem.text, color))
            continue
        label = "UNHEALTHY:" if problem.level == "bad" else "WARNING:"
        grid.add_row(Text(label, f"bold {color}"), Text(problem.text, color))
        step = NEXT_STEPS.get(problem.kind)
        if step and problem.advice:
            grid.add_row("", Text(problem.advice, "dim"))
        grid.add_row(Text("  to do:", "dim"), Text(step or problem.advice or _CHECK_LOG))
    return grid
