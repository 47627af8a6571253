"""Run the demo's phases: catch up on the history, serve the site, and recover from a killed shard."""

from __future__ import annotations

from contextlib import suppress
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, NamedTuple

from trilith.api.loading import load
from trilith.base.units import AddressMessage
from trilith.cluster.errors import RunError
from trilith.demo.audit import audit_checkpoint
from trilith.demo.comparison import Comparison
from trilith.demo.earnings import compute_earnings
from trilith.demo.loop import DemoLoop
from trilith.demo.site import Site
from trilith.serving.replica.replica import SyncTotals

if TYPE_CHECKING:
    import threading
    from collections.abc import Callable, Mapping, Sequence
    from pathlib import Path

    from trilith.api.model import Model
    from trilith.base.clock import Clock
    from trilith.cluster.fleet.ray.cluster_run import ClusterRun
    from trilith.demo.audit import Audit
    from trilith.demo.cluster_loop import ClusterLoop
    from trilith.demo.earnings import Earnings
    from trilith.demo.history import History
    from trilith.demo.site import ClickModel, TimedResponse
    from trilith.job.plan import Plan
    from trilith.serving.replica.freshness import ShardVersion
    from trilith.worker.metrics.progress import RunProgress

# Six minutes of event time pass per second, so the site replaces half of its items within 15 s.
SPEED = 360.0
# Below 30 visits a second, the site's time slows down too. Otherwise items would retire before anyone had seen them.
_LONGEST_STEP_S = 1 / 30
# How long a new shard server takes to start, and how long after a checkpoint the old one is killed.
_DOWN_S = 1.0
_UNSAVED_S = 0.75
# Each step takes a few seconds at most, so only a stalled job reaches this limit.
_STEP_TIMEOUT_S = 120.0


class Sync(NamedTuple):
    """The first replica's totals after a sync, and the delay from reading its oldest example to serving it."""

    at_s: float
    totals: SyncTotals
    staleness_s: float | None


@dataclass(frozen=True, slots=True)
class Outage:
    """The outage of a killed shard.

    recovered_s: When the new shard server had caught up with the killed one.
    synced_s: When all replicas served weights that include the examples from during the outage.
    lost_records: Stream records that the killed server had applied since its last checkpoint.
    """

    killed_s: float
    recovered_s: float
    synced_s: float
    lost_records: int


@dataclass(slots=True)
class DemoResult:
    """The measurements of a demo run. Times are seconds since training began.

    caught_up_s, live_s: When the shard had applied the whole history, and when the site began to send requests.
    history_rows: The number of embeddings after the history.
    shown, clicks: The site's own counts. A field is None if the run was stopped before its phase.
    """

    history_events: int
    comparison: Comparison
    replicas: int
    progress: list[RunProgress] = field(default_factory=list)
    syncs: list[Sync] = field(default_factory=list)
    answers: Sequence[TimedResponse] = ()
    errors: Mapping[str, int] = field(default_factory=dict)
    shown: int = 0
    clicks: int = 0
    caught_up_s: float | None = None
    live_s: float | None = None
    history_rows: int | None = None
    outage: Outage | None = None
    audit: Audit | None = None
    earnings: Earnings | None = None
    on_cluster: bool = False

    def live_syncs(self, *, with_outage: bool = True) -> list[Sync]:
        """Return the syncs since the site went live, optionally without those that the outage delayed."""
        if self.live_s is None:
            return []

        syncs = [sync for sync in self.syncs if sync.at_s > self.live_s]
        outage = self.outage
        if with_outage or outage is None:
            return syncs
        return [sync for sync in syncs if not outage.killed_s < sync.at_s <= outage.synced_s]


class _StoppedError(Exception):
    """The user stopped the demo."""


class Demo:
    """One run of the demo. Each phase waits for a condition, so a slow machine only takes longer."""

    _loop: DemoLoop | ClusterLoop
    _result: DemoResult
    _began_s: float

    def __init__(
        self,
        history: History,
        taste: ClickModel,
        *,
        clock: Clock,
        stop: threading.Event,
        on_phase: Callable[[str], None],
        on_progress: Callable[[RunProgress], None],
        notify: Callable[[str], None],
    ) -> None:
        """`on_phase` receives the title of each phase as it begins. See LocalRun for the other callbacks."""
        self._history = history
        self._taste = taste
        self._clock = clock
        self._stop = stop
        self._on_phase = on_phase
        self._on_progress = on_progress
        self._notify = notify

    def run(
        self, plan: Plan, folder: Path, seconds: float, cluster: ClusterRun | None = None
    ) -> DemoResult:
        """Train on the history, and then serve the site for at least `seconds`, or until `stop` is set.

        `folder` is the one given to demo_plan(). `cluster` is the job, if it runs on Ray.
        Raises the errors of Loop, and RunError if the job stalls.
        """
        history = self._history
        frozen: Model | None = None
        self._result = result = DemoResult(
            history.events,
            Comparison(self._clock, self._taste),
            plan.serve.replicas,
            on_cluster=cluster is not None,
        )

        self._on_phase("Catch up on the history")
        with self._open_loop(plan, cluster) as self._loop:
            self._began_s = self._clock.monotonic_s()
            site = Site(
                self._loop,
                self._clock,
                self._taste,
                start_us=history.end_us,
                speed=SPEED,
                per_s=self._loop.visits_per_s,
                longest_step_s=_LONGEST_STEP_S,
                draw_users=history.draw_live_users,
            )
            try:
                with suppress(_StoppedError):
                    self._catch_up()
                    frozen = load(folder / "store")
                    # Count in the checkpoint, because the job's own count can be a second old.
                    result.history_rows = frozen.metrics["rows"]
                    self._serve(site, seconds)
            finally:
                site.stop()

        result.answers = site.answers
        result.errors = dict(site.errors)
        result.shown = site.shown
        result.clicks = site.clicks
        result.audit = audit_checkpoint(plan, folder)
        result.earnings = compute_earnings(site.visits, self._taste, frozen)
        return result

    def _open_loop(self, plan: Plan, cluster: ClusterRun | None) -> DemoLoop | ClusterLoop:
        if cluster is not None:
            from trilith.demo.cluster_loop import ClusterLoop

            return ClusterLoop(cluster, self._record_progress)
        loop = DemoLoop(
            plan,
            on_progress=self._record_progress,
            on_batch=self._result.comparison.observe,
            say=self._notify,
        )
        self._notify(AddressMessage(f"status page: {loop.page_url}"))
        return loop

    def _served(self) -> list[ShardVersion]:
        """Return the version of shard 0 that each replica serves."""
        return [self._loop.sync_state(n).version.shards[0] for n in range(self._result.replicas)]

    def _catch_up(self) -> None:
        """Wait until the whole history is trained on, saved in a checkpoint, and served by every replica."""
        loop = self._loop
        events = self._history.events

        def wait_for_more_than(applied: int) -> None:
            self._wait_until(lambda: loop.applied_records("history") > applied, "training")

        # Wait for one advance at a time, so that the timeout limits a stall and not the whole history.
        while (applied := loop.applied_records("history")) < events:
            wait_for_more_than(applied)
        self._result.caught_up_s = self._now_s()

        self._wait_until(lambda: loop.saved_records("history") >= events, "a checkpoint")
        epoch = loop.progress.saved_epoch or 0
        self._wait_until(lambda: all(v.epoch >= epoch for v in self._served()), "a sync")
        self._record_sync()

    def _serve(self, site: Site, seconds: float) -> None:
        """Run the site for at least `seconds`, and kill the shard once 30% of that time has passed."""
        loop = self._loop
        self._on_phase("Go live: serve the site, train on its clicks, and add its new items")
        for line in loop.instructions():
            self._notify(AddressMessage(line))

        self._result.live_s = live_s = self._now_s()
        site.start(live_s)
        self._wait_s(0.3 * seconds)
        self._wait_until(
            lambda: loop.progress.examples > self._history.events, "the first live examples"
        )
        self._result.outage = self._kill_shard(site, min(_DOWN_S, 0.1 * seconds))

        # The comparison with the frozen copy needs enough visits, however slowly they are served.
        # The site's own time, `site.elapsed_s`, falls behind the clock if visits are slow.
        least_after_outage_s = 0.15 * seconds
        enough_s = site.elapsed_s + min(least_after_outage_s, 5.0)
        remaining_s = live_s + seconds - self._now_s()
        self._wait_s(max(remaining_s, least_after_outage_s))
        self._wait_until(lambda: site.elapsed_s >= enough_s, "the last visits")

    def _kill_shard(self, site: Site, down_s: float) -> Outage:
        """Kill the shard between two checkpoints, and wait until the job has recovered."""
        loop = self._loop

        # Wait for a new checkpoint, and then for examples that it lacks, so that the kill loses some training.
        before = loop.saved_records("live")
        self._wait_until(lambda: loop.saved_records("live") > before, "a checkpoint")
        self._wait_s(min(_UNSAVED_S, down_s))
        self._wait_until(
            lambda: loop.applied_records("live") > loop.saved_records("live"), "new examples"
        )

        self._on_phase("Kill the shard, while the replicas keep serving")
        old_generation = max(version.generation for version in self._served())
        killed_s = self._now_s()
        applied = loop.kill_shard()
        try:
            self._wait_s(down_s)
            # No checkpoint can be taken while the shard is down.
            lost = max(0, applied - loop.saved_records("live"))
        finally:
            loop.restart_shard()  # even after Ctrl-C, because the job needs it to stop gracefully

        self._wait_until(lambda: loop.applied_records("live") >= applied, "the shard's recovery")
        recovered_s = self._now_s()
        shown = site.shown
        self._wait_until(lambda: loop.applied_records("live") >= shown, "the outage's examples")

        # Every replica must follow the new shard server, and then serve a block that was sealed after that.
        self._wait_until(
            lambda: all(v.generation > old_generation for v in self._served()), "the replicas"
        )
        reloaded_us = self._clock.now_us()
        self._wait_until(lambda: all(v.sealed_us > reloaded_us for v in self._served()), "a sync")
        self._record_sync()
        self._on_phase(f"Recovered: the shard replayed the {lost:,} records that it had lost")
        return Outage(killed_s, recovered_s, self._now_s(), lost)

    def _wait_s(self, seconds: float) -> None:
        until_s = self._now_s() + seconds
        while self._now_s() < until_s:
            self._poll()

    def _wait_until(self, is_done: Callable[[], bool], awaited: str) -> None:
        deadline_s = self._now_s() + _STEP_TIMEOUT_S
        while not is_done():
            if self._now_s() > deadline_s:
                raise RunError(
                    f"the demo timed out after {_STEP_TIMEOUT_S:g} s waiting for {awaited}"
                )
            self._poll()

    def _poll(self) -> None:
        if self._stop.wait(self._loop.poll_s):
            raise _StoppedError
        self._loop.raise_if_failed()
        self._record_sync()

    def _record_sync(self) -> None:
        """Record the first replica's totals if it has synced since the last record. The staleness is that of shard 0."""
        state = self._loop.sync_state(0)
        syncs = self._result.syncs
        before = syncs[-1].totals if syncs else SyncTotals()
        totals = state.totals
        if totals.updates > before.updates:
            has_rows = totals.rows > before.rows
            staleness_s = state.staleness_s.get(0) if has_rows else None
            syncs.append(Sync(self._now_s(), totals, staleness_s))

    def _record_progress(self, progress: RunProgress) -> None:
        self._result.progress.append(progress)
        self._on_progress(progress)

    def _now_s(self) -> float:
        return self._clock.monotonic_s() - self._began_s
