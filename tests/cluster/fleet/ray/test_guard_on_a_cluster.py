"""The guard on a cluster: workers tell it of the stream from afar, and replicas there do as it says."""

from __future__ import annotations

import json
import threading
from dataclasses import dataclass
from typing import TYPE_CHECKING

import numpy as np
import pytest

from tests.conditions import until
from tests.e2e.jobs import write_job
from tests.ports import free_port
from trilith.cluster.admin.client import AdminClient
from trilith.cluster.fleet.ray.launch import launch_job
from trilith.cluster.fleet.ray.shipping import JobText
from trilith.job.opening.runtime import ProcessCounts
from trilith.ps.store.resume import ResumeSpec

if TYPE_CHECKING:
    from pathlib import Path

    from ray.cluster_utils import Cluster

    from trilith.cluster.coordinator.reports import GuardStatus

MOST_WINDOWS = 200
BEGIN_S, WINDOW_S, CLICKS = 1_700_000_000 // 60 * 60, 60, 300


@dataclass
class GrowingLog:
    """Of clicks, a window of event time after another. bad: of five examples four are clicked, and not one."""

    file: Path
    windows: int = 0

    def grow(self, *, bad: bool = False) -> int:
        """Add a window; its last event, in microseconds."""
        draw = np.random.default_rng(self.windows)
        begin_s = BEGIN_S + self.windows * WINDOW_S
        times = begin_s + np.arange(CLICKS) * WINDOW_S / CLICKS
        clicks = draw.random(CLICKS) < (0.8 if bad else 0.2)
        with self.file.open("a") as log:
            for at_s, click in zip(times.tolist(), clicks.tolist(), strict=True):
                user, item = draw.integers(0, 100, 2).tolist()
                record = {"ts": at_s, "user_id": user, "item_id": item, "click": int(click)}
                log.write(json.dumps(record) + "\n")
        self.windows += 1
        return round(float(times[-1]) * 1_000_000)


@pytest.mark.slow
def test_replicas_serve_the_last_good_checkpoint_while_data_is_bad(
    cluster: Cluster, tmp_path: Path
) -> None:
    log, admin = GrowingLog(tmp_path / "clicks.jsonl"), f"127.0.0.1:{free_port()}"
    log.grow()
    job = write_job(
        tmp_path,
        source={"format": "jsonl", "path": str(log.file), "follow": True},
        event_time={"column": "ts", "unit": "s"},
        label={"column": "click"},
        store={"url": "kept"},
        admin={"listen": admin},
        guard={"window": f"{WINDOW_S}s", "warm_up": f"{14 * WINDOW_S}s"},
    )
    spread = ProcessCounts(shards=1, workers=1, replicas=1)
    with (
        launch_job(
            JobText.read(job, spread=spread),
            cluster.address,
            wanted=ResumeSpec(),
            notify=print,
            step=print,
        ) as run,
        AdminClient(admin) as target,
    ):
        has_begun = threading.Event()
        run.monitor(has_begun, lambda _: has_begun.set())

        def guard() -> GuardStatus:
            found = target.status().guard
            assert found is not None
            return found

        def learn(*, state: str, bad: bool = False) -> None:
            """Add windows until the guard is in `state`, slowly enough that it samples every example."""
            limit = log.windows + MOST_WINDOWS
            while guard().state != state:
                assert log.windows < limit, f"the guard is not {state}"
                threading.Event().wait(0.2)
                last_us = log.grow(bad=bad)
                until(lambda: target.status().event_ts_us >= last_us, "it is learned")  # noqa: B023

        def served() -> int:
            [replica] = target.status().replicas
            return max(replica.epochs, default=0)

        learn(state="watching")
        learn(state="holding", bad=True)
        until(lambda: guard().epoch > 0, "the last good checkpoint is known")
        held = guard().epoch
        assert "positive labels" in guard().reasons[0]
        until(lambda: served() == held, "it is served")
        learn(state="watching")
        until(lambda: served() > held, "the replica goes on")
        run.finish()
