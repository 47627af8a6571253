"""One counting job that runs on either fleet, as an operator and a client have it."""

from __future__ import annotations

import threading
from contextlib import contextmanager
from typing import TYPE_CHECKING, Any

from tests.cluster.fleet.counting import Occurrences, counts, newest, recommender_events, write_job
from tests.conditions import until
from tests.ports import free_port
from trilith.base.clock import SystemClock
from trilith.cluster.admin.client import AdminClient
from trilith.cluster.fleet.local.run import LocalRun
from trilith.job import load_job
from trilith.job.opening.runtime import ProcessCounts
from trilith.job.planner import resolve_plan
from trilith.ps.store.catalog import CheckpointCatalog
from trilith.ps.store.opening import open_location
from trilith.ps.store.resume import ResumeSpec
from trilith.recommend.model.tables import ITEMS

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator
    from pathlib import Path

    from ray.cluster_utils import Cluster

    from trilith.cluster.coordinator.reports import Checkpoint
    from trilith.job.plan import Plan
    from trilith.ps.store.manifest import Manifest, Skips

SHARDS = 2
# For whatever must happen; on a machine with much else to do it takes its time.
TIMEOUT_S = 120.0
# Six thousand examples a second for each worker. After every barrier, a worker rests for a whole chunk of 8,192 records.
REST_S = 0.01
# Each look at a job has its coordinator add up what all workers measured.
_POLL_S = 0.1


class RunningCounts:
    """SHARDS shards with a standby each, two workers, a replica. target: the job as ps-admin has it.

    said: what it has told. page_url: of its status page. folder: where its store is. stop(): end it in order, once.
    """

    def __init__(
        self,
        target: AdminClient,
        plan: Plan,
        folder: Path,
        said: list[str],
        stop: Callable[[], None],
        page_url: str,
    ) -> None:
        self.target = target
        self.said = said
        self.stop = stop
        self.page_url = page_url
        self.plan = plan
        self.folder = folder
        self._occurrences = Occurrences(plan)

    def until(self, what: str, holds: Callable[[], object]) -> None:
        """Wait for what the job does by itself."""
        until(holds, lambda: f"{what}; said {self.said[-10:]}", _POLL_S)

    def learn(self, examples: int = 1_000) -> None:
        """Wait until all shards have learned so many more."""

        def learned() -> list[int]:
            return [sum(shard.positions.values()) for shard in self.target.status().shards]

        self.until("all shards are seen", lambda: len(learned()) > 0)
        before = max(learned())
        self.until("it learns", lambda: min(learned(), default=0) >= before + examples)

    def check(self, point: Checkpoint | None = None, skips: Skips | None = None) -> Manifest:
        """See that a checkpoint (None: the newest) has every example once, but for those left out."""
        manifest = newest(self.folder)
        if point is not None:
            manifest = CheckpointCatalog(open_location(str(self.folder / "kept"))).read_epoch(
                point.epoch
            )
        assert manifest.aligned
        assert manifest.skips == (skips or {})
        found = counts(self.folder, self.plan, manifest)
        assert found == self._occurrences.up_to(manifest.positions, skips)
        if ITEMS in manifest.description.state_tables:
            items, users = recommender_events(self.folder, self.plan, manifest)
            assert items + users == found
        return manifest


@contextmanager
def running_locally(folder: Path, **sections: Any) -> Iterator[RunningCounts]:
    """On the local fleet."""
    train = {
        "batch_size": 64,
        "shards": SHARDS,
        "standbys": 1,
        "workers": 2,
        "active_workers": "all",
        **sections.pop("train", {}),
    }
    plan = resolve_plan(load_job(write_job(folder, rest_s=REST_S, train=train, **sections)))
    encoded: list[str] = []
    stop = threading.Event()
    with LocalRun(plan, clock=SystemClock(), serve=True, notify=encoded.append) as run:
        run.start_servers()
        thread = threading.Thread(target=run.run, args=(stop,), kwargs={"hold": True})
        thread.start()

        def end() -> None:
            stop.set()
            thread.join(TIMEOUT_S)
            assert not thread.is_alive()

        assert run.admin_address is not None
        try:
            with AdminClient(run.admin_address) as target:
                yield RunningCounts(target, plan, folder, encoded, end, run.page_url or "")
        finally:
            end()


@contextmanager
def running_on_cluster(
    folder: Path,
    cluster: Cluster,
    memory: int | None = None,
    replicas: int = 1,
    standbys: int = 1,
    max_workers: int | None = None,
    rest_s: float = REST_S,
    **sections: Any,
) -> Iterator[RunningCounts]:
    """On the Ray fleet. memory: The bytes to reserve for each shard."""
    from trilith.cluster.fleet.ray.launch import launch_job
    from trilith.cluster.fleet.ray.shipping import JobText

    needs = {role: {"num_cpus": 0.5} for role in ("shard", "worker", "replica")}
    needs["shard"]["memory"] = memory
    spread = {
        "shards": SHARDS,
        "standbys": standbys,
        "workers": 2,
        "max_workers": max_workers,
        "replicas": replicas,
        "resources": needs,
    }
    admin = f"127.0.0.1:{free_port()}"
    file = write_job(
        folder,
        rest_s=rest_s,
        train={"batch_size": 64, "active_workers": "all", **sections.pop("train", {})},
        admin={"listen": admin},
        cluster=spread,
        **sections,
    )
    job = JobText.read(file, spread=ProcessCounts())
    encoded: list[str] = []
    stop = threading.Event()
    with (
        launch_job(
            job, cluster.address, wanted=ResumeSpec(), notify=encoded.append, step=encoded.append
        ) as run,
        AdminClient(admin) as target,
    ):
        run.monitor(stop, lambda _: stop.set())

        def end() -> None:
            assert run.finish().unsaved is None

        [page_url] = [line.split()[-1] for line in encoded if line.startswith("status page: ")]
        yield RunningCounts(target, job.plan(), folder, encoded, end, page_url)
