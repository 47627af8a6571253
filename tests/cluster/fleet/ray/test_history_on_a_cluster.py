"""History, then the live stream, of events that come again, with several workers and shards on a Ray cluster: each is learned once."""

from __future__ import annotations

import threading
from typing import TYPE_CHECKING

import pytest

from tests.cluster.fleet.counting import counts, newest
from tests.e2e.twice import RECORDS, job, write_log
from trilith.base.clock import SystemClock
from trilith.cluster.fleet.local.run import LocalRun
from trilith.cluster.fleet.ray.launch import launch_job
from trilith.cluster.fleet.ray.shipping import JobText
from trilith.job import load_job
from trilith.job.opening.runtime import ProcessCounts
from trilith.job.planner import resolve_plan
from trilith.ps.store.resume import ResumeSpec
from trilith.ps.stream import current_stream_stage

if TYPE_CHECKING:
    from pathlib import Path

    from ray.cluster_utils import Cluster

COUNTING = {"model": {"kind": "counting"}, "store": {"url": "kept"}}
LOG = {"format": "jsonl", "path": "log"}
# Half of the events are later.
MIDDLE = "2023-11-15T00:43:20"


@pytest.mark.slow
@pytest.mark.timeout(300)
def test_each_event_is_trained_on_once_from_the_backfill_or_the_live_stream(
    cluster: Cluster, tmp_path: Path
) -> None:
    once, again = tmp_path / "once", tmp_path / "again"
    for folder in (once, again):
        folder.mkdir()
        write_log(folder, again=folder is again)
    plain = resolve_plan(load_job(job(once, **COUNTING)))
    with LocalRun(plain, clock=SystemClock(), serve=False) as here:
        here.run()
    stages = {"history": LOG, "until": MIDDLE}
    text, messages = (
        JobText.read(
            job(
                again, stages=stages, train={"batch_size": 32, "active_workers": "all"}, **COUNTING
            ),
            spread=ProcessCounts(shards=2, workers=2),
        ),
        list[str](),
    )
    with launch_job(
        text, cluster.address, wanted=ResumeSpec(), notify=messages.append, step=messages.append
    ) as run:
        poll = run.monitor(threading.Event(), lambda _: None)
        outcome = run.finish()
    assert poll is not None
    assert poll.failure is None
    assert "the history is finished; continuing with the live stream" in messages
    assert (outcome.progress.examples, outcome.progress.repeated) == (RECORDS, RECORDS // 3)
    manifest = newest(again)
    assert current_stream_stage(manifest.positions) == "live"
    assert counts(again, text.config(), manifest) == counts(once, plain, newest(once))
