"""What an operator has a running job do, on either fleet: every example still counts once."""

from __future__ import annotations

import json
import os
import signal
import threading
import urllib.request
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager, suppress
from typing import TYPE_CHECKING, Any

import pytest

from tests.cluster.fleet.counting import USER_SLOT, write_job
from tests.cluster.fleet.running import SHARDS, TIMEOUT_S, running_locally, running_on_cluster
from trilith.base.clock import SystemClock
from trilith.base.errors import JobBusyError, NoCheckpointError, SpecError
from trilith.cluster.admin.client import replicas_from_admin
from trilith.cluster.admin.errors import AdminError
from trilith.cluster.admin.offline import OfflineStore
from trilith.cluster.fleet.local.run import LocalRun
from trilith.job import load_job
from trilith.job.planner import resolve_plan
from trilith.ps.store.records.serving_record import ModelSource
from trilith.serving.client import PredictClient

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator
    from contextlib import AbstractContextManager
    from pathlib import Path

    from tests.cluster.fleet.running import RunningCounts
    from trilith.ps.store.manifest import Skips

pytestmark = [pytest.mark.system, pytest.mark.timeout(600)]
# So many that each partition is well beyond what a rollback leaves out of one.
SKIPPED, SEVERAL = 500, 5_000


class SharedJob:
    """One job for the tests of a fleet, because a start on Ray takes long. A test that ends it calls discard()."""

    def __init__(self, start: Callable[[], AbstractContextManager[RunningCounts]]) -> None:
        self._start = start
        self._stack = ExitStack()
        self._job: RunningCounts | None = None

    def get(self) -> RunningCounts:
        self._job = self._job or self._stack.enter_context(self._start())
        return self._job

    def discard(self) -> None:
        self._job = None
        self._stack.close()


@pytest.fixture(
    scope="module",
    params=[pytest.param(fleet, marks=getattr(pytest.mark, fleet)) for fleet in ("local", "ray")],
)
def shared_job(
    request: pytest.FixtureRequest, tmp_path_factory: pytest.TempPathFactory
) -> Iterator[SharedJob]:
    cluster = request.getfixturevalue("cluster") if request.param == "ray" else None

    def start() -> AbstractContextManager[RunningCounts]:
        folder = tmp_path_factory.mktemp(request.param)
        return running_locally(folder) if cluster is None else running_on_cluster(folder, cluster)

    shared = SharedJob(start)
    yield shared
    shared.discard()


@pytest.fixture
def running_job(shared_job: SharedJob) -> RunningCounts:
    return shared_job.get()


@pytest.fixture
def job(running_job: RunningCounts) -> Iterator[RunningCounts]:
    """It learns during a test, and stands still between them."""
    running_job.target.resume("training")
    running_job.learn()
    yield running_job
    running_job.target.pause("training")


def test_a_snapshot_has_all_shards_at_one_position(job: RunningCounts) -> None:
    point = job.target.create_snapshot("first")
    assert (point.pinned_by, point.aligned) == ("first", True)
    job.check(point)
    with pytest.raises(SpecError, match="already"):
        job.target.create_snapshot("first")


def test_status_page_lists_all_processes(job: RunningCounts) -> None:
    def reported() -> dict[str, Any]:
        with urllib.request.urlopen(f"{job.page_url}/status.json", timeout=TIMEOUT_S) as response:
            found: dict[str, Any] = json.load(response)
        return found

    def is_whole() -> bool:
        page = reported()
        ready = [replica["ready"] and replica["staleness_s"] for replica in page["replicas"]]
        learning = [worker["phase"] for worker in page["workers"]]
        return (
            len(page["shards"]) == SHARDS
            and all(shard["standby_epoch"] is not None for shard in page["shards"])
            and len(ready) == 1
            and all(ready)
            and learning == ["learning"] * 2
        )

    job.until("all processes are on the page", is_whole)
    job.target.create_snapshot("told")
    job.until(
        "an operator's doing is told",
        lambda: any("snapshot told" in incident["text"] for incident in reported()["incidents"]),
    )


@pytest.mark.slow
def test_model_does_not_change_while_training_is_paused(job: RunningCounts) -> None:
    job.target.pause("training")
    before = job.target.create_snapshot("paused")
    after = job.target.create_snapshot("paused-still")  # though nothing happened in between
    assert after.epoch > before.epoch
    assert after.positions == before.positions
    status = job.target.status()
    assert (status.state, status.paused, status.examples_per_s) == ("paused", ("training",), 0.0)
    job.check(after)
    job.target.resume("training")
    job.learn()


@pytest.mark.slow
def test_replicas_keep_their_version_while_publishing_is_paused(job: RunningCounts) -> None:
    def served() -> int:
        [replica] = job.target.status().replicas
        return min(replica.epochs) if replica.ready else 0

    job.until("the replica is ready", served)
    job.target.pause("publishing")
    with pytest.raises(SpecError, match="publishing is paused"):
        job.target.reshard(3, dry_run=False)

    # The shards' epoch at which each of the replica's versions was first seen.
    first_seen: dict[int, int] = {}

    def stays_while_epochs_go_on() -> bool:
        """Return whether the replica has kept one version for over ten epochs."""
        sealed = job.target.status().epoch
        return sealed > first_seen.setdefault(served(), job.target.status().epoch) + 10

    job.until("the replica stays where it is", stays_while_epochs_go_on)
    sealed = job.target.status().epoch
    assert served() < sealed
    job.target.resume("publishing")
    job.until("the replica has caught up", lambda: served() >= sealed)


def test_rollback_discards_later_updates_and_skips_the_given_ranges(
    job: RunningCounts,
) -> None:
    good = job.target.create_snapshot("good")
    begin = good.positions["synthetic-1"] + 100
    skips: Skips = {"synthetic-1": ((begin, begin + SKIPPED),)}
    job.learn(SEVERAL)
    # By the store: the status that learn() begins from may be older than the snapshot.
    job.until("more is saved", lambda: job.target.checkpoints()[-1].positions != good.positions)
    planned = job.target.rollback(good.epoch, skips, dry_run=True)
    report = job.target.rollback(good.epoch, skips, dry_run=False)
    assert (planned.positions, report.positions) == (good.positions, good.positions)
    assert planned.skips == report.skips == job.target.status().skips == skips
    assert report.rows_changed >= planned.rows_changed > 0
    job.learn(SEVERAL)
    job.check(job.target.create_snapshot("without"), skips)
    # It can be taken back: then the range is learned from again.
    again = job.target.rollback(good.epoch, {}, dry_run=False, lifts=True)
    assert again.learned_again == skips
    job.learn(SEVERAL)
    later = job.target.create_snapshot("with")
    with pytest.raises(SpecError, match="has already trained on records that you want to skip"):
        job.target.rollback(later.epoch, skips, dry_run=False)
    assert not job.target.status().skips
    job.check(later)


def test_standby_takes_over_from_its_leader(job: RunningCounts) -> None:
    def stands_by() -> bool:
        shards = job.target.status().shards
        return len(shards) == SHARDS and all(shard.standby_epoch is not None for shard in shards)

    job.until("every shard has a standby", stands_by)
    before = job.target.status().shards[1]
    report = job.target.failover(1)
    assert report.source == "standby"
    assert report.generation > before.generation
    job.learn()
    job.check(job.target.create_snapshot("after-failover"))
    job.until("the old leader stands by", stands_by)


def test_job_continues_after_resharding(job: RunningCounts) -> None:
    def served_by() -> int:
        [replica] = job.target.status().replicas
        return len(replica.epochs)

    reported: set[str | None] = set()
    has_ended = threading.Event()

    def look() -> None:
        while not has_ended.wait(0.05):
            reported.update(replica.last_error for replica in job.target.status().replicas)

    onlooker = threading.Thread(target=look)
    onlooker.start()
    try:
        _reshard_and_back(job, served_by)
    finally:
        has_ended.set()
        onlooker.join(TIMEOUT_S)
    # Who leads is looked up, not told.
    assert not [error for error in reported if error and "NotLeadingError" in error]


def _reshard_and_back(job: RunningCounts, served_by: Callable[[], int]) -> None:
    for before, after in ((SHARDS, 3), (3, SHARDS)):
        planned = job.target.reshard(after, dry_run=True)
        assert (planned.shards_before, planned.shards_after) == (before, after)
        report = job.target.reshard(after, dry_run=False)
        assert (report.shards_before, report.shards_after) == (before, after)
        assert report.rows > 0
        job.learn()
        manifest = job.check(job.target.create_snapshot(f"on-{after}"))
        assert len(manifest.shards) == after
        job.until("the replica has changed over", lambda after=after: served_by() == after)  # type: ignore[misc]


@contextmanager
def requests_in_flight(job: RunningCounts) -> Iterator[None]:
    """Send requests to the discovered replicas meanwhile, and raise the first failure."""
    has_ended = threading.Event()

    def send() -> None:
        with PredictClient(replicas_from_admin(job.target.target), timeout_s=TIMEOUT_S) as client:
            while not has_ended.wait(0.02):
                client.predict({"user_id": 1}, [{"item_id": 1}])

    job.until("a replica is ready", replicas_from_admin(job.target.target))
    with ThreadPoolExecutor(1) as pool:
        sending = pool.submit(send)
        try:
            yield
        finally:
            has_ended.set()
        sending.result()


def reserved_and_running() -> list[tuple[int, int]]:
    """Count the workers and replicas among the job's placement groups, and among its actors."""
    from trilith.cluster.fleet.ray.actors import actor_names
    from trilith.cluster.fleet.ray.placement import job_groups

    listings = (" ".join(names("counts")) for names in (job_groups, actor_names))
    return [(names.count("worker"), names.count("replica")) for names in listings]


def test_scaling_fails_no_request_and_frees_resources(job: RunningCounts, request) -> None:
    target = job.target
    if request.node.callspec.params["shared_job"] == "local":
        with pytest.raises(SpecError, match="only a job on a Ray cluster"):
            target.scale(workers=3)
        return
    from trilith.cluster.fleet.ray.placement import group_node_id, replica_groups

    with pytest.raises(JobBusyError, match=r"no capacity.*workers: 98 × 0.5 CPU each"):
        target.scale(workers=100)

    def scale(workers: int, replicas: int) -> None:
        target.scale(workers=workers, replicas=replicas)
        job.until("Ray agrees", lambda: reserved_and_running() == [(workers, replicas)] * 2)
        job.until(
            "all replicas serve", lambda: len(replicas_from_admin(target.target)()) == replicas
        )

    with requests_in_flight(job):
        scale(1, 1)
        target.pause("training")  # leaves the CPU to the processes that start
        scale(2, 2)
        assert len(set(map(group_node_id, replica_groups("counts")))) == 2
        target.resume("training")
        scale(2, 1)
        job.learn()
    job.check(target.create_snapshot("scaled"))
    assert len(target.status().replicas) == 1


# Only Ray restarts a coordinator.
@pytest.mark.parametrize("shared_job", [pytest.param("ray", marks=pytest.mark.ray)], indirect=True)
@pytest.mark.more
def test_restarted_coordinator_keeps_size_and_pause_and_undoes_partial_scaling(
    shared_job: SharedJob, request
) -> None:
    job = shared_job.get()
    request.addfinalizer(shared_job.discard)
    target, pid = job.target, job.target.status().pid

    def has_restarted() -> bool:
        with suppress(AdminError):
            return target.status().pid != pid
        return False

    with requests_in_flight(job), ThreadPoolExecutor(1) as pool:
        target.scale(workers=1)
        target.pause("training")
        pool.submit(target.scale, workers=2, replicas=2)
        job.until("resources are reserved", lambda: reserved_and_running()[0] == (2, 2))
        os.kill(pid, signal.SIGKILL)
        job.until("the coordinator has restarted", has_restarted)
        job.until("the surplus is gone", lambda: reserved_and_running() == [(1, 1)] * 2)
        assert target.scale(replicas=1).workers == 1
        assert target.status().paused == ("training",)
        target.resume("training")
        job.learn()
    job.check(target.create_snapshot("restarted"))


def test_model_of_another_job_can_be_promoted_and_demoted(
    job: RunningCounts, tmp_path: Path
) -> None:
    """What a replica needs of it reaches replicas anywhere."""
    other = write_job(tmp_path, job="other", source={"format": "synthetic", "records": 500})
    with LocalRun(resolve_plan(load_job(other)), clock=SystemClock(), serve=False) as run:
        run.run()
    source = ModelSource("", other.read_text(), str(other), str(tmp_path))
    job.target.add_model(source, 0.0, new_columns=False)
    job.until("it is ready", lambda: all(model.ready for model in job.target.models()))
    with pytest.raises(SpecError, match="behind the most recent served model"):
        job.target.promote("other", max_behind_s=0.0)
    [replica] = job.target.status().replicas
    with PredictClient(replica.address, timeout_s=TIMEOUT_S) as client:
        for name in ("other", "counts"):
            job.target.promote(name, max_behind_s=1e12)
            assert client.predict({"user_id": 1}, [{"item_id": 1}]).model == name
    assert [model.name for model in job.target.remove_model("other")] == ["counts"]


def test_tables_rows_and_slots_can_be_inspected(job: RunningCounts) -> None:
    target = job.target
    target.pause("training")
    point = target.create_snapshot("looked-at")
    [table] = target.tables()
    assert len(table.rows_by_shard) == SHARDS
    assert table.rows == sum(table.rows_by_shard) == point.rows
    [slot] = target.inspect_slot(USER_SLOT, None, 5)
    assert slot.rows > len(slot.examples) == 5
    [row] = target.inspect_fid(slot.examples[0].fid, table.name)
    assert row == slot.examples[0]
    assert row.weights[0] > 0
    assert target.inspect_slot("user", None, 5) == [slot]
    assert target.inspect_fid(row.fid & (1 << 48) - 1, None, "user") == [row]
    with pytest.raises(SpecError, match=r"'usr' is not a feature; .* one of: user, item"):
        target.inspect_slot("usr", None, 5)
    assert target.expire(dry_run=True) == target.expire() == {table.name: 0}


def test_status_covers_every_component(job: RunningCounts) -> None:
    status = job.target.status()
    assert (status.job, status.state, len(status.shards)) == ("counts", "training", SHARDS)
    assert status.examples_per_s > 0
    assert status.store is not None
    assert (status.store.state, status.store.last_error) == ("ok", None)
    saved = status.store.committed_epoch or 0
    job.until(
        "checkpoints are made",
        lambda: (store := job.target.status().store) and (store.committed_epoch or 0) > saved,
    )


def test_invalid_operations_are_rejected(
    job: RunningCounts, request: pytest.FixtureRequest
) -> None:
    target = job.target
    if request.node.callspec.params["shared_job"] == "ray":
        for dry_run in (True, False):
            with pytest.raises(
                JobBusyError, match=r"no capacity for more shards.*free: .* has .* CPU"
            ):
                target.reshard(100, dry_run=dry_run)
    with pytest.raises(SpecError, match="no operation in progress"):
        target.cancel()
    with pytest.raises(SpecError, match="no shard 7"):
        target.failover(7)
    with pytest.raises(SpecError, match="has 2 shard"):
        target.reshard(SHARDS, dry_run=False)
    with pytest.raises(NoCheckpointError):
        target.rollback(10**6, {}, dry_run=False)
    assert target.prune(dry_run=True).dry_run


@pytest.mark.slow
def test_stop_saves_everything_and_the_job_can_resume_locally(
    shared_job: SharedJob, request: pytest.FixtureRequest
) -> None:
    """It also shows that the earlier tests on this job have lost nothing, and counted nothing twice."""
    running_job = shared_job.get()
    request.addfinalizer(shared_job.discard)
    running_job.target.resume("training")
    running_job.learn()
    running_job.stop()
    before = running_job.check()
    store = OfflineStore.open(str(running_job.folder / "kept"))
    assert store.inspect_slot("user", None, 5, at=None) == store.inspect_slot(
        USER_SLOT, None, 5, at=None
    )
    with running_locally(running_job.folder) as again:
        again.learn()
        again.stop()
        after = again.check()
    assert all(after.positions[name] >= at for name, at in before.positions.items())
    assert sum(after.positions.values()) > sum(before.positions.values())
