"""The demo's run: a site and the model that learns from it, for a given time, and what was seen of them."""

from __future__ import annotations

from dataclasses import dataclass
from typing import TYPE_CHECKING

from trilith.api.loop import Loop
from trilith.tools.demo.comparison import Comparison
from trilith.tools.demo.site import Site, Taste

if TYPE_CHECKING:
    import threading
    from collections.abc import Callable, Mapping

    from trilith.base.clock import Clock
    from trilith.cluster.progress import RunProgress
    from trilith.job.plan import Plan
    from trilith.tools.demo.site import Answer
    from trilith.worker.metrics.progressive import ProgressiveMetrics

# Two minutes of event time in a second: an hour is over in 30 s, and what it is worth can be seen.
SPEED = 120.0


@dataclass(frozen=True, slots=True)
class Seen:
    """What a run of the demo left: the last progress and those before, metrics, answers, errors.

    metrics: by event time, as those of any run; comparison: by second of the run, beside the oracle's.
    shown, clicks: as the site counts them.
    """

    metrics: ProgressiveMetrics
    final: RunProgress
    history: tuple[RunProgress, ...]
    comparison: Comparison
    answers: tuple[Answer, ...]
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
    say: Callable[[str], None] | None = None,
) -> Seen:
    """Have visitors for so many seconds, or until stop is set, while the model learns from them.

    on_start: told once all is up. say: see LocalRun. Raises what Loop raises.
    """
    taste = Taste()
    comparison = Comparison(clock, taste)
    history: list[RunProgress] = []

    def note(progress: RunProgress) -> None:
        history.append(progress)
        on_progress(progress)

    with Loop(plan, on_progress=note, on_batch=comparison.observe, say=say) as loop:
        on_start(loop)
        comparison.start()
        site = Site(loop, clock, taste, seconds=seconds, speed=SPEED)
        site.start()
        try:
            stop.wait(seconds)
        finally:
            site.stop()
        metrics, latest = loop.metrics, loop.progress
    return Seen(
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
