"""A job of tables alone runs on Ray with standbys and a replica, but without workers."""

from __future__ import annotations

import threading

import numpy as np
import pytest

from tests.conditions import DEADLINE_S, until
from tests.tables.jobs import write_tables_job
from tests.tables.test_running_job import train, wait_until_served, weights
from trilith.cluster.admin.client import AdminClient
from trilith.cluster.errors import NotReplacedError
from trilith.cluster.fleet.ray.actors import member_actors
from trilith.cluster.fleet.ray.launch import launch_job
from trilith.cluster.fleet.ray.shipping import JobText
from trilith.job.opening.runtime import ProcessCounts
from trilith.ps.store.resume import ResumeSpec
from trilith.serving.client import PredictClient
from trilith.tables.session import TableSession


@pytest.mark.slow
def test_job_serves_its_loop_through_a_failover_and_a_replacement(cluster, tmp_path):
    file = write_tables_job(tmp_path, serve={"lookup": ["user"], "notice": "0s"})
    store = str(tmp_path / "store")
    counts = ProcessCounts(shards=2, standbys=1, replicas=1)

    def deploy(store):
        job = JobText.read(file, spread=counts, store=store, serve=True)
        return launch_job(
            job, cluster.address, wanted=ResumeSpec(), notify=print, step=print, replace=True
        )

    def wait_until_serving(run):
        """Return the job's first status after it has begun to serve."""
        stop = threading.Event()
        assert run.wait_until_serving(stop, lambda _: None, DEADLINE_S)
        return run.monitor(stop, lambda _: stop.set())

    with deploy(store) as run:
        poll = wait_until_serving(run)
        members = {actor.member for actor in member_actors("feed").values()}
        shards = {"shard-0.0", "shard-0.1", "shard-1.0", "shard-1.1"}
        assert members == {"coordinator", "replica-0", *shards}

        with (
            TableSession(store) as session,
            AdminClient(poll.admin, token=poll.admin_secret) as admin,
            PredictClient(poll.serving, timeout_s=60.0) as client,
        ):
            train(session, [1, 2, 3])
            until(lambda: not admin.status().problems, "the standbys follow")
            admin.failover(0)
            train(session, [3, 4])
            expected = weights(session, [1, 2, 3, 4])
            wait_until_served(client, [1, 2, 3, 4], [True] * 4)
            until(lambda: admin.status().steps == 2, "the status shows both steps")
            scaled = admin.scale(replicas=2)
            assert (scaled.workers, scaled.replicas) == (0, 2)
        run.detach()

    with pytest.raises(NotReplacedError, match="tables alone"), deploy(str(tmp_path / "other")):
        pass

    with deploy(store) as run:
        with PredictClient(wait_until_serving(run).serving, timeout_s=60.0) as client:
            np.testing.assert_array_equal(client.lookup("user", [1, 2, 3, 4]).embeddings, expected)
        result = run.finish()
    assert (result.progress.steps, result.progress.rows, result.unsaved) == (2, 4, None)
