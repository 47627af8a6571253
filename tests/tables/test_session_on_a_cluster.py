"""A loop on encrypted Ray shards ends with the rows of an undisturbed run, although processes are killed."""

from __future__ import annotations

import threading

import ray

from tests.conditions import DEADLINE_S, until
from tests.tables.jobs import write_tables_job
from tests.tables.loops import STEPS, all_rows, train
from trilith.cluster.admin.client import AdminClient
from trilith.cluster.fleet.ray.actors import find_actor, find_coordinator, member_actors
from trilith.cluster.fleet.ray.launch import launch_job
from trilith.cluster.fleet.ray.shipping import JobText
from trilith.job.opening.runtime import ProcessCounts
from trilith.ps.store.resume import ResumeSpec
from trilith.tables.session import TableSession


def kill_leader(session):
    """Kill the process that leads shard 0. Ray restarts it without its rows."""
    address = session._reader.refresh().routing.leaders[0].address
    shards = [name for name, actor in member_actors("feed").items() if "shard" in actor.member]
    actors = map(find_actor, shards)
    [leader] = [actor for actor in actors if ray.get(actor.hello.remote()).address == address]
    ray.kill(leader, no_restart=False)


def test_a_loop_survives_a_leader_a_coordinator_and_a_resharding(cluster, tmp_path, undisturbed):
    file = write_tables_job(tmp_path, cluster={"encrypt": True}, serve={"notice": "0s"})
    store = str(tmp_path / "store")
    job = JobText.read(
        file, spread=ProcessCounts(shards=2, standbys=1, replicas=1), store=store, serve=True
    )

    with launch_job(job, cluster.address, wanted=ResumeSpec(), notify=print, step=print) as run:
        stop = threading.Event()
        assert run.wait_until_serving(stop, lambda _: None, DEADLINE_S)
        poll = run.monitor(stop, lambda _: stop.set())

        with (
            TableSession(store, timeout_s=3 * DEADLINE_S) as session,
            AdminClient(poll.admin, token=poll.admin_secret) as admin,
        ):
            assert session._reader.state.access.tls is not None
            train(session, 0, 2)
            mark = session.mark()
            until(lambda: not admin.status().problems, "the standbys to follow")

            train(session, 2, 5)
            kill_leader(session)
            train(session, 5, 7)
            admin.reshard(1, dry_run=False)
            train(session, 7, 9)
            ray.kill(find_coordinator("feed"), no_restart=False)
            train(session, 9, STEPS)
            assert all_rows(session) == undisturbed[STEPS]

            session.restore(mark)
            train(session, 2, 4)
            assert all_rows(session) == undisturbed[4]
        run.finish()
