"""Run the demo: a simulated site and a model that trains on its events."""

from __future__ import annotations

from dataclasses import dataclass
from typing import TYPE_CHECKING

from trilith.api.loop import Loop
from trilith.tools.demo.comparison import Comparison
from trilith.tools.demo.site import ClickModel, Site

if TYPE_CHECKING:
    import threading
    from collections.abc import Callable, Mapping

    from trilith.base.clock import Clock
    from trilith.cluster.progress import RunProgress
    from trilith.job.plan import Plan
    from trilith.tools.demo.site import TimedResponse
    from trilith.worker.metrics.progressive import ProgressiveMetrics

# Two minutes of event time pass per second, so the value of an hour's freshness shows after 30 s.
SPEED = 120.0


@dataclass(frozen=True, slots=True)
class DemoResult:
    """The measurements of a demo run. `shown` and `clicks` are counted by the simulated site.

    `metrics` is grouped by event time, and `comparison` by wall-clock second.
    """

    metrics: ProgressiveMetrics
    final: RunProgress
    history: tuple[RunProgress, ...]
    comparison: Comparison
    answers: tuple[TimedResponse, ...]
    errors: Mapping[str, int]
    replicas: int
    shown: int = 0
    clicks: int = 0


def run_demo(
    plan: Plan,
    *,
    seconds: float,
    clock: Clock,
    stop: threading.Event,
    on_start: Callable[[Loop], None],
    on_progress: Callable[[RunProgress], None],
    notify: Callable[[str], None] | None = None,
) -> DemoResult:
    """Simulate visitors and train on them for `seconds`, or until `stop` is set.

    `on_start` is called when everything is up. See LocalRun for `notify`. Raises the errors of Loop.
    """
    taste = ClickModel()
    comparison = Comparison(clock, taste)
    history: list[RunProgress] = []

    def record(progress: RunProgress) -> None:
        history.append(progress)
        on_progress(progress)

    with Loop(plan, on_progress=record, on_batch=comparison.observe, say=notify) as loop:
        on_start(loop)
        comparison.start()
        site = Site(loop, clock, taste, seconds=seconds, speed=SPEED)
        site.start()
        try:
            stop.wait(seconds)
        finally:
            site.stop()
        metrics, latest = loop.metrics, loop.progress
    return DemoResult(
        metrics=metrics,
        final=history[-1] if history else latest,
        history=tuple(history),
        comparison=comparison,
        answers=tuple(site.answers),
        errors=dict(site.errors),
        replicas=plan.serve.replicas,
        shown=site.shown,
        clicks=site.clicks,
    )
