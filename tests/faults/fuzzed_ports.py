"""A process with every port that takes requests, for tests that send it anything: Predict, events, admin, a shard's data.

Prints their addresses as a JSON object, then serves until its standard input ends. With --job the admin service is
that of a job with a coordinator; otherwise the job only records what it is told, which starts in less time.
"""

from __future__ import annotations

import json
import logging
import sys
import tempfile
import threading
from contextlib import ExitStack
from pathlib import Path
from typing import TYPE_CHECKING

from tests.cluster.admin.job import RecordingJob
from tests.conditions import until
from tests.e2e.plans import Job, plan_of
from tests.ps.net import served
from tests.ps.shards import make_shard
from tests.serving.world import make_world
from trilith.base.clock import SystemClock
from trilith.cluster.admin.job_target import JobTarget
from trilith.cluster.admin.server import AdminServer
from trilith.cluster.fleet.local.run import LocalRun
from trilith.ingest.events_service.server import EventsServer

if TYPE_CHECKING:
    from trilith.cluster.coordinator.reports import ReshardReport

ADMIN_SECRET = "the-admin-secret"  # noqa: S105


class _Planning(JobTarget):
    """A job that plans to have another number of shards, and does not begin to: hundreds are legal, and take gigabytes."""

    def reshard(self, shards: int, *, dry_run: bool) -> ReshardReport:
        del dry_run
        return super().reshard(shards, dry_run=True)


def start_job(folder: Path, stack: ExitStack) -> JobTarget:
    """Start a job in this process, and wait until it has trained on its stream and saved a checkpoint."""
    job = Job("counting", shards=2, records=700, replicas=0, store=folder, commit_every_s=0.05)
    run = stack.enter_context(LocalRun(plan_of(job), clock=SystemClock(), serve=False))
    coordinator, stop = run.coordinator, threading.Event()
    thread = threading.Thread(target=run.run, args=(stop,), kwargs={"hold": True})
    thread.start()
    stack.callback(thread.join)
    stack.callback(stop.set)

    def is_saved() -> bool:
        newest = coordinator.job.store.newest
        return newest is not None and sum(newest.positions.values()) == job.records

    until(lambda: coordinator.is_finished and is_saved(), "the whole stream is saved")
    return _Planning(coordinator)


def main() -> None:
    """Serve. What the services log goes to standard error."""
    logging.basicConfig(level=logging.WARNING, stream=sys.stderr)
    with ExitStack() as stack:
        folder = Path(stack.enter_context(tempfile.TemporaryDirectory()))
        job = start_job(folder / "store", stack) if "--job" in sys.argv else RecordingJob()
        predict = stack.enter_context(make_world().server())
        events = stack.enter_context(EventsServer(folder / "streams"))
        admin = stack.enter_context(AdminServer(job, secret=ADMIN_SECRET))
        data = stack.enter_context(served.serve(served.ConcurrentShard(make_shard())))
        ports = {
            "predict": predict.target,
            "events": events.address,
            "admin": admin.address,
            "data": data.address,
        }
        print(json.dumps(ports), flush=True)
        sys.stdin.read()


if __name__ == "__main__":
    main()
