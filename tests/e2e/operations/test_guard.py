"""If bad data enters the stream, the guard serves the last good model until the data recovers."""

from __future__ import annotations

import threading
from contextlib import contextmanager
from dataclasses import dataclass, field, replace
from typing import TYPE_CHECKING

import numpy as np
import pyarrow as pa
import pytest

from tests.conditions import until
from tests.e2e.plans import Job, plan_of
from trilith.base.clock import SystemClock
from trilith.cluster.coordinator.operations.skip_watch import SkipWatch
from trilith.cluster.fleet.local.run import LocalRun
from trilith.ingest.arrow import filter_rows
from trilith.ingest.sources.datasets.synthetic import ClickStreamSpec, SyntheticClicks
from trilith.ingest.sources.staged import StagedSource
from trilith.ingest.stream.events import idle_marker_chunk
from trilith.ingest.stream.source import Source
from trilith.job.opening.checkpoint import open_checkpoint
from trilith.ps.stream import EVENT_TIME
from trilith.serving.client import PredictClient
from trilith.worker.guard import observer
from trilith.worker.guard.settings import GuardSection

if TYPE_CHECKING:
    from collections.abc import Iterator, Sequence
    from pathlib import Path

    from trilith.base.arrays import F32
    from trilith.cluster.coordinator.reports import GuardStatus
    from trilith.ingest.stream.events import EventChunk
    from trilith.job.plan import Plan

pytestmark = pytest.mark.system

# Event time passes much faster than the test does, so that no pause of the machine's is one of the stream.
WINDOW = 500
GUARD = GuardSection(window_s=WINDOW, warm_up_s=14 * WINDOW)
BAD, GOOD = 18 * WINDOW, 23 * WINDOW


CLICKS = ClickStreamSpec(records_per_s=1.0, users=400, items=200)


@dataclass
class Followed(Source):
    """A live stream, so far up to `upto`, a record a second. From BAD to GOOD its labels are turned round, or nothing comes."""

    upto: int = 0
    is_live: bool = True
    stops: bool = False
    moved: threading.Event = field(default_factory=threading.Event)

    def advance_to(self, upto: int) -> None:
        self.upto = upto
        self.moved.set()

    def wait(self, timeout_s: float) -> None:
        self.moved.wait(timeout_s)
        self.moved.clear()

    def partitions(self) -> Sequence[str]:
        return SyntheticClicks(CLICKS).partitions()

    def read(self, partition: str, begin: int) -> Iterator[EventChunk]:
        at = begin
        while True:
            upto = self.upto
            if at < upto:
                records = SyntheticClicks(replace(CLICKS, records=upto))
                yield from map(self._corrupt_chunk, records.read(partition, at))
                at = upto
            yield idle_marker_chunk(partition, at)

    def _corrupt_chunk(self, chunk: EventChunk) -> EventChunk:
        here = (chunk.offsets >= BAD) & (chunk.offsets < GOOD)
        if self.stops:
            return replace(
                chunk,
                offsets=chunk.offsets[~here],
                columns=filter_rows(chunk.columns, ~here),
                skipped=int(here.sum()),
            )
        at = chunk.columns.schema.get_field_index("click")
        clicks = chunk.columns.column(at).to_numpy(zero_copy_only=False).astype(np.int64)
        turned = pa.array(np.where(here, 1 - clicks, clicks)).cast(chunk.columns.schema.types[at])
        return replace(chunk, columns=chunk.columns.set_column(at, "click", turned))


@pytest.fixture(autouse=True)
def every_example_is_looked_at(monkeypatch: pytest.MonkeyPatch) -> None:
    """However fast the machine reads them."""
    monkeypatch.setattr(observer, "_PER_S", 1e9)
    monkeypatch.setattr(observer, "_MOST_SAVED", 1e9)
    monkeypatch.setattr(observer, "_SAMPLED", 1_000_000)


def guarded_plan(source: Followed, store: Path, on_alarm: str) -> Plan:
    job = Job("logistic", source=source, store=store, commit_every_s=0.05)
    return replace(plan_of(job), guard=replace(GUARD, on_alarm=on_alarm))


@contextmanager
def running(plan: Plan, **options) -> Iterator[LocalRun]:
    stop = threading.Event()
    with LocalRun(plan, clock=SystemClock(), serve=True, **options) as run:
        run.start_servers()
        thread = threading.Thread(target=run.run, args=(stop,), kwargs={"hold": True})
        thread.start()
        try:
            yield run
        finally:
            stop.set()
            thread.join()


def served_probabilities(run: LocalRun) -> F32:
    user = {"user_id": 3, "user_segment": 1, "user_age": 31.0, "user_interests": [4, 5]}
    items = [{"item_id": item, "item_price": 2.5} for item in range(20)]
    with PredictClient(run.addresses[0], timeout_s=60.0) as client:
        return client.predict(user, items).probabilities  # type: ignore[arg-type]


def guard_of(run: LocalRun) -> GuardStatus:
    found = run.target.status().guard
    assert found is not None
    return found


def served_epochs(run: LocalRun) -> Sequence[int]:
    [replica] = run.target.status().replicas
    return replica.epochs


def learn(run: LocalRun, source: Followed, upto: int) -> None:
    source.advance_to(upto)
    last_us = CLICKS.start_us + (upto - 1) * 1_000_000
    until(lambda: run.target.status().event_ts_us == last_us, f"all up to {upto}")


def train_on_good_data(run: LocalRun, source: Followed) -> None:
    """Learn up to BAD; the guard then knows a checkpoint that replicas can go back to."""
    guard = run.target._guard
    assert guard is not None
    for upto in range(BAD - 3 * WINDOW, BAD + 1, WINDOW):
        learn(run, source, upto)
        until(lambda: event_ts_us(run) == run.target.status().event_ts_us, "a checkpoint of it")
        polled_s = guard._polled_s
        until(lambda: guard._polled_s > polled_s, "the guard looks")  # noqa: B023
    until(lambda: guard_of(run).state == "watching", "what is usual is known")


def event_ts_us(run: LocalRun) -> int:
    """How far the newest checkpoint has learned."""
    newest = run.coordinator.job.store.newest
    return 0 if newest is None else newest.event_ts_us


def learn_until_released(run: LocalRun, source: Followed) -> None:
    """A window after another: the model has to get over what it has learned."""
    while guard_of(run).state == "holding":
        learn(run, source, source.upto + WINDOW)


def learn_until_left_to_operator(run: LocalRun, source: Followed) -> None:
    while not any("stays held" in problem.text for problem in run.target.status().problems):
        assert guard_of(run).state == "holding"
        learn(run, source, source.upto + WINDOW)


def until_held(run: LocalRun) -> int:
    """Wait until the replica serves the last good checkpoint; its epoch."""
    until(lambda: guard_of(run).state == "holding" and guard_of(run).epoch > 0, "an alarm")
    epoch = guard_of(run).epoch
    until(lambda: served_epochs(run) == [epoch], "the last good checkpoint is served")
    return epoch


@pytest.mark.slow
def test_served_model_is_frozen_during_bad_data_and_after_a_restart(tmp_path: Path) -> None:
    source = Followed()
    plan = guarded_plan(source, tmp_path / "store", "hold")
    with running(plan) as run:
        train_on_good_data(run, source)
        source.advance_to(BAD + 3 * WINDOW)
        epoch = until_held(run)
        held = served_probabilities(run)
        learn(run, source, GOOD)
        assert np.array_equal(served_probabilities(run), held)

    messages: list[str] = []
    assert open_checkpoint(plan, plan.store_url, None, messages.append).manifest.at.epoch == epoch
    assert "last good checkpoint" in messages[0]

    with running(plan) as run:  # which begins with all that was learned
        assert until_held(run) == epoch
        assert np.array_equal(served_probabilities(run), held)
        learn_until_left_to_operator(run, source)
        assert np.array_equal(served_probabilities(run), held)

    with running(replace(plan, guard=None)) as run:
        until(lambda: served_epochs(run) == [epoch], "the last good checkpoint is served")
        assert run.target.status().paused == ("publishing",)
        run.target.resume("publishing")
        until(lambda: served_epochs(run)[0] > epoch, "the replica goes on")
        assert not np.array_equal(served_probabilities(run), held)
    assert open_checkpoint(plan, plan.store_url, None, messages.append).manifest.at.epoch > epoch


@pytest.mark.slow
def test_a_job_without_a_store_holds_until_an_operator_accepts_the_data(monkeypatch) -> None:
    source = Followed()
    with running(replace(plan_of(Job("logistic", source=source)), guard=GUARD)) as run:
        monkeypatch.setattr(source, "removal_boards", lambda: ["an event log"])
        learn(run, source, BAD)
        until(lambda: guard_of(run).state == "watching", "the guard has warmed up")
        learn(run, source, GOOD)
        until(lambda: guard_of(run).state == "holding", "an alarm")
        learn_until_left_to_operator(run, source)
        assert guard_of(run).state == "holding"

        # The next run would leave the bad data out.
        skips = run.coordinator.job.skips
        [(begin_us, end_us)] = skips.current.ranges[EVENT_TIME]
        assert begin_us <= CLICKS.start_us + BAD * 1_000_000
        assert end_us >= CLICKS.start_us + GOOD * 1_000_000

        watch = SkipWatch(run.coordinator)
        watch.step()
        assert watch.problems() == []  # the range is this job's own

        run.target.resume("publishing")
        until(lambda: guard_of(run).state == "watching", "the hold ends")
        assert skips.current.ranges == {}


def test_bad_data_is_rolled_back_even_if_good_data_follows_at_once(tmp_path: Path) -> None:
    source = Followed()
    with running(guarded_plan(source, tmp_path / "store", "roll_back")) as run:
        train_on_good_data(run, source)
        source.advance_to(GOOD + 4 * WINDOW)
        until(lambda: bool(run.target.status().skips), "the rollback")
        [[(begin, end)]] = run.target.status().skips.values()
        assert BAD - 3 * WINDOW <= begin <= BAD
        assert GOOD <= end <= source.upto
        learn_until_released(run, source)
        assert run.target.status().skips == {"synthetic-0": ((begin, end),)}


def test_paused_stream_causes_no_rollback(tmp_path: Path) -> None:
    source = Followed(stops=True)
    with running(guarded_plan(source, tmp_path / "store", "roll_back")) as run:
        train_on_good_data(run, source)
        source.advance_to(GOOD + WINDOW // 2)
        until_held(run)
        learn_until_released(run, source)
        assert run.target.status().skips == {}


def backfill_plan(live: Followed, store: Path) -> Plan:
    """Return a job whose history ends at BAD."""
    plan = guarded_plan(live, store, "roll_back")
    history = SyntheticClicks(replace(CLICKS, records=BAD))
    until_us = CLICKS.start_us + BAD * 1_000_000
    staged = StagedSource(history, live, plan.examples.event_time, until_us=lambda: until_us)
    return replace(plan, source=staged)


def test_live_stream_that_starts_long_after_the_history_raises_no_alarm(tmp_path: Path) -> None:
    source, messages = Followed(stops=True), []
    with running(backfill_plan(source, tmp_path / "store"), notify=messages.append) as run:
        learn(run, source, GOOD + 4 * WINDOW)
        last = (CLICKS.start_us // 1_000_000 + source.upto) // WINDOW - 2
        until(lambda: run.target._guard._latest_window >= last, "the windows are checked")
        assert guard_of(run).state == "watching"
    assert [message for message in messages if "guard" in message] == []


def test_bad_data_right_after_a_backfill_is_rolled_back_to_its_end(tmp_path: Path) -> None:
    source = Followed(upto=GOOD + 4 * WINDOW)
    with running(backfill_plan(source, tmp_path / "store")) as run:
        until(lambda: bool(run.target.status().skips), "the rollback")
        [(partition, [(begin, end)])] = run.target.status().skips.items()
        assert partition.startswith("live@")
        assert begin <= BAD < GOOD <= end
        learn_until_released(run, source)
