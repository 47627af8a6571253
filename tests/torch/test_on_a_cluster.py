"""On Ray, a DistributedDataParallel loop ends with the weights of an undisturbed run, whatever happens to its job."""

from __future__ import annotations

import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager

import numpy as np
import pytest

pytest.importorskip("torch")

from tests.conditions import DEADLINE_S, until
from tests.tables.jobs import write_tables_job
from tests.tables.test_session_on_a_cluster import kill_leader
from tests.torch.shard_loops import STEPS, Loop, Model, job_options
from tests.torch.shard_ranks import run_scenarios
from trilith.cluster.admin.client import AdminClient
from trilith.cluster.fleet.ray.launch import launch_job
from trilith.cluster.fleet.ray.shipping import JobText
from trilith.job.opening.runtime import ProcessCounts
from trilith.ps.store.resume import ResumeSpec
from trilith.tables.session import TableSession

FIRST_RUN = "train_through_a_kill_and_a_reshard_and_die"
SECOND_RUN = "resume_and_save_the_weights"


@pytest.mark.slow
def test_a_loop_trains_through_a_kill_a_reshard_and_a_resume_on_more_ranks(cluster, tmp_path):
    store = str(tmp_path / "store")
    options = job_options()
    # The standbys get no step by themselves, so the loop must resend its steps after the kill.
    options["serve"] |= {"notice": "0s", "sync_interval": "1h"}
    counts = ProcessCounts(shards=2, standbys=1, replicas=1)
    job = JobText.read(
        write_tables_job(tmp_path, **options), spread=counts, store=store, serve=True
    )

    with launch_job(job, cluster.address, wanted=ResumeSpec(), notify=print, step=print) as run:
        stop = threading.Event()
        assert run.wait_until_serving(stop, lambda _: None, DEADLINE_S)
        poll = run.monitor(stop, lambda _: stop.set())

        with (
            ThreadPoolExecutor(2) as pool,
            AdminClient(poll.admin, token=poll.admin_secret) as admin,
            TableSession(store) as session,
        ):
            until(lambda: not admin.status().problems, "the standbys to follow")
            ranks = pool.submit(run_scenarios, store, [FIRST_RUN], world_size=2)

            @contextmanager
            def ranks_waiting_at(point):
                reached = tmp_path / f"{point}.reached"
                until(lambda: reached.exists() or ranks.done(), f"the ranks to reach {point}")
                assert reached.exists(), ranks.result()
                yield
                (tmp_path / f"{point}.passed").touch()

            with ranks_waiting_at("kill"):
                kill_leader(session)
            with ranks_waiting_at("reshard"):
                reshard = pool.submit(admin.reshard, 1, dry_run=False)
            with ranks_waiting_at("checkpoint"):
                reshard.result()

        assert (tmp_path / "checkpoint.pt").exists(), ranks.result()
        assert run_scenarios(store, [SECOND_RUN], world_size=3) == {SECOND_RUN: ["passed"] * 3}
        run.finish()

    undisturbed = Loop(Model("adam")).train_until(STEPS).model.weights()
    for rank in range(3):
        weights = np.load(tmp_path / f"weights-{rank}.npy")
        np.testing.assert_allclose(weights, undisturbed, rtol=0, atol=1e-5)
