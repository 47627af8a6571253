"""Run the demo: a simulated site and a model that trains on its events."""

from __future__ import annotations

from dataclasses import dataclass
from typing import TYPE_CHECKING

from trilith.api.loading import load
from trilith.demo.audit import audit_checkpoint
from trilith.demo.comparison import Comparison
from trilith.demo.earnings import Earnings, FrozenCopy, compute_earnings
from trilith.demo.loop import DemoLoop
from trilith.demo.site import ClickModel, Site

if TYPE_CHECKING:
    import threading
    from collections.abc import Callable, Mapping
    from pathlib import Path

    from trilith.api.loop import Loop
    from trilith.base.clock import Clock
    from trilith.demo.audit import Audit
    from trilith.demo.loop import Outage
    from trilith.demo.site import TimedResponse
    from trilith.job.plan import Plan
    from trilith.serving.replica.replica import SyncTotals
    from trilith.worker.metrics.progress import RunProgress
    from trilith.worker.metrics.progressive import ProgressiveMetrics

# Two minutes of event time pass per second, so the value of an hour's freshness shows after 30 s.
SPEED = 120.0
_ONE_TIME_SHARE = 0.3
# The shard is killed early, because the hour-old copy of the model is reset by a recovery.
_KILL_AT_S, _DOWN_S = 8.0, 1.0
_POLL_S = 0.02


@dataclass(frozen=True, slots=True)
class DemoResult:
    """The measurements of a demo run. `shown` and `clicks` are counted by the simulated site.

    `metrics` is grouped by event time, and `comparison` by wall-clock second. `syncs` holds a replica's
    totals at some seconds since the start. `outage` and `earnings` are None if the run ended too early.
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
    syncs: tuple[tuple[float, SyncTotals], ...] = ()
    outage: Outage | None = None
    audit: Audit | None = None
    earnings: Earnings | None = None


def run_demo(
    plan: Plan,
    folder: Path,
    *,
    seconds: float,
    clock: Clock,
    stop: threading.Event,
    on_start: Callable[[Loop], None],
    on_progress: Callable[[RunProgress], None],
    notify: Callable[[str], None],
) -> DemoResult:
    """Simulate visitors and train on them for `seconds`, or until `stop` is set. Kill the shard once.

    `folder` is the one given to demo_plan(). `on_start` is called when everything is up. See LocalRun for
    `notify`. Raises the errors of DemoLoop.
    """
    taste = ClickModel()
    comparison = Comparison(clock, taste)
    history: list[RunProgress] = []
    syncs: list[tuple[float, SyncTotals]] = []
    started: list[DemoLoop] = []
    outage = frozen = None

    def record_progress(progress: RunProgress) -> None:
        history.append(progress)
        syncs.extend((progress.elapsed_s, loop.sync_totals) for loop in started)
        on_progress(progress)

    with DemoLoop(
        plan, on_progress=record_progress, on_batch=comparison.observe, say=notify
    ) as loop:
        started.append(loop)
        on_start(loop)
        comparison.start()
        site = Site(
            loop, clock, taste, seconds=seconds, speed=SPEED, one_time_share=_ONE_TIME_SHARE
        )
        began_s = clock.monotonic_s()
        site.start()
        try:
            stop.wait(min(_KILL_AT_S, 0.4 * seconds))
            while clock.monotonic_s() < began_s + seconds and not stop.wait(_POLL_S):
                if outage is None and loop.has_unsaved_examples():
                    down_s = min(_DOWN_S, 0.1 * seconds)
                    outage = loop.kill_shard(
                        clock, stop, began_s=began_s, down_s=down_s, notify=notify
                    )
                # The frozen ranking uses the model of a checkpoint from a third of the way into the run.
                if outage and not frozen and (at_s := clock.monotonic_s() - began_s) > seconds / 3:
                    frozen = FrozenCopy(load(folder / "store"), at_s)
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
        syncs=tuple(syncs),
        outage=outage,
        audit=audit_checkpoint(plan, folder / "events" / "examples"),
        earnings=compute_earnings(site.visits, taste, frozen),
    )
