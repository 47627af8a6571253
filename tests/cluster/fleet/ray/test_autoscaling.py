"""On Ray, a backlog in a live stream adds a worker, whose reservation is free once the job has caught up."""

import json
import sys
from contextlib import contextmanager

import pytest
import ray
from ray.util.placement_group import placement_group, remove_placement_group

from tests.cluster.fleet.counting import counts, newest
from tests.cluster.fleet.running import running_on_cluster
from trilith.cluster.fleet.ray.actors import actor_names, find_coordinator
from trilith.cluster.fleet.ray.internals import free_resources_by_node
from trilith.cluster.fleet.ray.placement import job_groups

pytestmark = [pytest.mark.system, pytest.mark.ray, pytest.mark.more, pytest.mark.timeout(600)]
JOB = "counts"
FILES, IDS = 3, 100
# A worker trains on at most 16,000 examples per second, so a backlog lasts two workers several seconds.
REST_S = 0.004
BACKLOG = 120_000
# The records that are appended to a file at once. They have every user and item equally often.
APPENDED = 2_000


class LiveFiles:
    """The partitions of a live stream, which grow as fast as the job trains."""

    def __init__(self, folder):
        folder.mkdir()
        self.paths = [folder / f"{number}.jsonl" for number in range(FILES)]
        self.written = 0
        self.fill_to(1)

    def fill_to(self, total):
        while self.written < total:
            for path in self.paths:
                with path.open("a") as file:
                    file.write(
                        "".join(map(record_line, range(self.written, self.written + APPENDED)))
                    )
                self.written += APPENDED


def record_line(row):
    ids = {"user_id": row % IDS, "item_id": row % IDS}
    return json.dumps({"ts": 1_700_000_000 + row // 1_000, **ids, "click": row % 2}) + "\n"


def shorten_periods():
    """Make the running coordinator decide every second. It ignores gains and stalls, which depend on the machine."""

    def patch(_):
        from trilith.cluster.coordinator.autoscaling import load, policy

        policy.PERIOD_S = 1.0
        policy.SPEED_PERIODS = sys.maxsize
        load._is_stuck = lambda _: False

    ray.get(find_coordinator(JOB).__ray_call__.remote(patch))


def free_cpus():
    return ray.available_resources().get("CPU", 0.0)


def third_worker():
    """Return the names of the third worker's actor and reservation, as far as they exist."""
    return [name for name in (*job_groups(JOB), *actor_names(JOB)) if "worker-2" in name]


@contextmanager
def no_free_cpus():
    """Let another user of the cluster hold all free CPUs."""
    free = (resources.get("CPU", 0.0) for resources in free_resources_by_node().values())
    group = placement_group([{"CPU": cpus} for cpus in free if cpus])
    try:
        assert group.wait(60)
        yield
    finally:
        remove_placement_group(group)


def test_a_backlog_adds_a_worker_whose_reservation_is_free_afterward(tmp_path, cluster):
    files = LiveFiles(tmp_path / "live")
    settings = {
        "source": {"format": "jsonl", "path": "live/*.jsonl", "follow": True},
        "event_time": {"column": "ts", "unit": "s"},
        "label": {"column": "click"},
    }
    with running_on_cluster(
        tmp_path, cluster, replicas=0, standbys=0, max_workers=8, rest_s=REST_S, **settings
    ) as job:

        def keep_backlog_until(what, holds):
            def feed():
                status = job.target.status()
                files.fill_to(status.examples + BACKLOG)
                return holds(status)

            job.until(what, feed)

        job.until("it has caught up", lambda: job.target.status().examples == files.written)
        free_before = free_cpus()
        shorten_periods()

        # The stream has three partitions, so the job does not double its two workers.
        keep_backlog_until("three workers train", lambda status: status.active_workers == 3)
        assert len(third_worker()) == 2
        assert not any("worker-3" in name for name in job_groups(JOB))

        job.until("the worker is released", lambda: not third_worker())
        job.until("its CPU is free", lambda: free_cpus() >= free_before)

        # In a full cluster, training continues, and the request ends with the backlog.
        with no_free_cpus():
            keep_backlog_until("a reservation is pending", lambda _: third_worker())
            job.until("it is withdrawn", lambda: not third_worker())
            assert job.target.status().active_workers == 2

        job.until("it has caught up", lambda: job.target.status().examples == files.written)
        job.stop()
        trained = counts(tmp_path, job.plan, newest(tmp_path))
        assert [*trained.values()] == [files.written // IDS] * 2 * IDS
