"""Serve a job on the tests' Ray cluster."""

import threading
from contextlib import contextmanager

from tests.conditions import DEADLINE_S
from trilith.cluster.admin.client import AdminClient
from trilith.cluster.fleet.ray.launch import launch_job
from trilith.cluster.fleet.ray.shipping import JobText
from trilith.job.opening.runtime import ProcessCounts
from trilith.ps.store.resume import ResumeSpec


@contextmanager
def served_job(cluster, file):
    """Serve a job with one replica of each part, and yield its admin client."""
    spread = ProcessCounts(shards=1, standbys=0, workers=1, replicas=1)
    job = JobText.read(file, spread=spread, serve=True)
    with launch_job(job, cluster.address, wanted=ResumeSpec(), notify=print, step=print) as run:
        stop = threading.Event()
        assert run.wait_until_serving(stop, lambda _: None, DEADLINE_S)
        poll = run.monitor(stop, lambda _: stop.set())
        with AdminClient(poll.admin, token=poll.admin_secret) as admin:
            yield admin
        run.finish()
