"""Have the process that takes and joins events hang, on a cluster: each impression is learned once, with its label.

In make test-system it hangs once, in tests/cluster/fleet/ray/test_closed_loop.py.
"""

from __future__ import annotations

import random
import threading
import time
from collections import Counter
from typing import TYPE_CHECKING

import numpy as np
import pytest

from tests.cluster.fleet.counting import Occurrences, counts, newest, write_job
from tests.conditions import until
from tests.faults.closed_loop import expected_labels, records, wait_ready
from tests.faults.cluster.machines import hang, kill, pid_of, wake
from tests.ports import free_port
from tests.seeds import seed_of
from trilith.cluster.fleet.ray.launch import launch_job
from trilith.cluster.fleet.ray.shipping import JobText
from trilith.ingest.events_service.client import EventsClient
from trilith.job.opening.runtime import ProcessCounts
from trilith.ps.store.resume import ResumeSpec
from trilith.serving.client import PredictClient

if TYPE_CHECKING:
    from collections.abc import Callable
    from pathlib import Path

    from ray.cluster_utils import Cluster

HANGS = 12
TOP = 3
PAUSE_S = 0.03
# Half of them wake before the coordinator gives them up.
LONGEST_S = 20.0


class Visitors:
    """A thread that asks for predictions and clicks on one item of each answer, until stop()."""

    def __init__(self, predict: PredictClient, events: EventsClient) -> None:
        self._predict, self._events = predict, events
        self._stop = threading.Event()
        self._rng = random.Random(1)  # noqa: S311
        self.shown = 0
        self.errors: list[Exception] = []
        self._thread = threading.Thread(target=self._run, daemon=True)
        self._thread.start()

    def stop(self) -> None:
        """Returns once the last click is durable."""
        self._stop.set()
        self._thread.join()
        self._events.flush()

    def _run(self) -> None:
        while not self._stop.wait(PAUSE_S):
            items = self._rng.sample(range(1, 9), 4)
            try:
                response = self._predict.predict(
                    {"user_id": self._rng.randrange(50)}, [{"item_id": item} for item in items]
                )
                action = {"request_id": response.request_id, "item": items[0], "action": "click"}
                self._events.append("actions", {**action, "event_ts_us": time.time_ns() // 1_000})
            except Exception as error:  # noqa: BLE001  # told by the test
                self.errors.append(error)
            else:
                self.shown += TOP


@pytest.mark.system
@pytest.mark.slow
@pytest.mark.timeout(3_600)
@pytest.mark.more
def test_hangs_do_not_change_closed_loop_training(
    cluster: Cluster, tmp_path: Path, record_property: Callable[[str, object], None]
) -> None:
    seed = seed_of()
    print(f"seed {seed}")
    rng = np.random.default_rng(seed)
    serve, events = (f"127.0.0.1:{free_port()}" for _ in range(2))
    file = write_job(
        tmp_path,
        source={"format": "log", "path": "events/examples"},
        events={"listen": events, "path": "events"},
        join={"labels": {"click": {"window": "1s"}}, "lateness": "3s", "idle": "5s"},
        label={"column": "click"},
        serve={
            "listen": serve,
            "sync_interval": "200ms",
            "impressions": {"item": "item_id", "top": TOP},
        },
        admin={"listen": "127.0.0.1:0"},
        cluster={"hang_timeout": "5s"},
    )
    job = JobText.read(file, spread=ProcessCounts(), serve=True)
    messages: list[str] = []
    seconds: list[float] = []
    with launch_job(
        job, cluster.address, wanted=ResumeSpec(), notify=messages.append, step=messages.append
    ) as run:
        is_over = threading.Event()
        follower = threading.Thread(
            target=run.monitor, args=(is_over, lambda _: None), kwargs={"hold": True}
        )
        follower.start()
        wait_ready(serve)
        with PredictClient(serve, timeout_s=60.0) as predict, EventsClient(events) as client:
            visitors = Visitors(predict, client)
            for number in range(HANGS):
                threading.Event().wait(rng.uniform(1.0, 4.0))
                pid = pid_of(job.name, "events")
                worker = pid_of(job.name, "worker-0")
                hang(pid)
                began_s = time.monotonic()
                if number % 3 == 1:  # it wakes, whether it was given up or not
                    threading.Event().wait(LONGEST_S ** rng.uniform())
                    wake(pid)
                elif number % 3 == 2:
                    kill(worker)
                pid_of(job.name, "events")
                seconds.append(time.monotonic() - began_s)
            visitors.stop()
        until(lambda: len(records(file, "examples")) >= visitors.shown, "all examples")
        is_over.set()
        follower.join()
        result = run.finish()
    print("\n".join(messages))
    record_property("seconds events that hangs", seconds)
    assert visitors.errors == []
    wanted = expected_labels(file)
    examples = records(file, "examples")
    found = Counter((example["request_id"], example["item"]) for example in examples)
    assert found == Counter(list(wanted))
    assert {
        (example["request_id"], example["item"]): example["click"] for example in examples
    } == wanted
    assert sum(wanted.values()) > 0
    plan, manifest = job.plan(), newest(tmp_path)
    assert counts(tmp_path, plan, manifest) == Occurrences(plan).up_to(manifest.positions)
    assert result.unsaved is None
