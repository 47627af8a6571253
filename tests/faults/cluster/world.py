"""A counting job on a cluster, with users, until it is ended in order: to be broken, and waited for."""

from __future__ import annotations

import os
import threading
from contextlib import ExitStack
from typing import TYPE_CHECKING, Self

from tests.faults.cluster.counting import BATCH, PARTITIONS, REPLICAS, SHARDS, WORKERS, write_job
from tests.faults.cluster.load import Load
from tests.faults.cluster.machines import Machines
from tests.faults.cluster.sight import Sight
from tests.ports import free_port
from trilith.base.clock import SystemClock
from trilith.cluster.admin.client import AdminClient, replicas_from_admin
from trilith.cluster.admin.errors import AdminError
from trilith.cluster.fleet.ray.launch import launch_job
from trilith.cluster.fleet.ray.shipping import JobText
from trilith.job.opening.runtime import ProcessCounts
from trilith.ps.store.resume import ResumeSpec

if TYPE_CHECKING:
    from collections.abc import Callable, Sequence
    from pathlib import Path

    from ray.cluster_utils import Cluster

    from trilith.cluster.coordinator.reports import JobStatus
    from trilith.ps.stream import Positions

# Of a push that was on its way at a kill: so many more positions are no sign of recovery.
IN_FLIGHT = 3 * BATCH
# For everything that must happen; on a machine with much else to do, it takes its time.
TIMEOUT_S = 120.0
# Kernels may have to be compiled, in all processes at once.
_FIRST_S = 400.0
# Each look asks processes that have better things to do.
_POLL_S = 0.1 if "TRILITH_FAULTS" in os.environ else 0.3
_CALL_TIMEOUT_S = 1.0


class World:
    """A context manager: the job runs and is asked for predictions until finish()."""

    def __init__(
        self, cluster: Cluster, folder: Path, *, standbys: int, store: str = "kept"
    ) -> None:
        self._standbys = standbys
        self._cluster = cluster
        self.clock = SystemClock()
        self._pause = threading.Event()
        self._resources = ExitStack()
        self._admin_address = f"127.0.0.1:{free_port()}"
        file = write_job(folder, self._admin_address, standbys=standbys, store=store)
        self.job = JobText.read(file, spread=ProcessCounts())
        self._driver_error: BaseException | None = None
        self._has_left = threading.Event()
        self._driver = threading.Thread(target=self._drive, daemon=True)
        self.sight = Sight(standbys)
        self.machines = Machines(cluster)
        self.said: list[str] = []
        # What is_healthy() last found.
        self.ailment: str | None = None

    def __enter__(self) -> Self:
        with ExitStack() as stack:
            # One that was lost here must not be missing for whoever comes next, nor the other way round.
            self.machines.replace_missing()
            stack.callback(self.machines.replace_missing)
            self._run = stack.enter_context(
                launch_job(
                    self.job,
                    self._cluster.address,
                    wanted=ResumeSpec(),
                    notify=self.said.append,
                    step=self.said.append,
                )
            )
            self._driver.start()
            stack.callback(self._stop_driver)
            self._admin = stack.enter_context(
                AdminClient(self._admin_address, timeout_s=_CALL_TIMEOUT_S)
            )
            self.wait("all are well for the first time", self.is_healthy, _FIRST_S)
            self.load = stack.enter_context(Load(replicas_from_admin(self._admin_address)))
            self._resources = stack.pop_all()
        return self

    def __exit__(self, *_: object) -> None:
        self._resources.close()

    def finish(self) -> None:
        """End load and job in order."""
        self.load.stop()
        self._stop_driver()  # who follows a job while it ends takes it for ended by somebody else, and ends no process
        outcome = self._run.finish()
        assert outcome.unsaved is None, outcome.unsaved

    def status(self) -> JobStatus | None:
        """As an operator sees it; None: nobody answers."""
        try:
            return self._admin.status()
        except AdminError:
            return None

    def is_healthy(self) -> bool:
        """Whether nothing is left to recover: everybody is there, does its duty, and has spare parts."""
        self.ailment = self._health_problem()
        return self.ailment is None

    def _health_problem(self) -> str | None:
        missing = self.machines.missing()
        if missing > 0:
            return f"{missing} machine(s) missing"
        status = self.status()
        if status is None:
            return "no coordinator answers"
        if status.state != "training" or len(status.shards) < SHARDS:
            return f"the job is {status.state}, {len(status.shards)} shards are led"
        if sum(replica.ready for replica in status.replicas) < REPLICAS or not self.sight.are_ready(
            {}
        ):
            return f"not all replicas are ready: {status.replicas}"
        for shard in range(SHARDS):
            servers = self.sight.servers(shard)
            roles = sorted(server.role for server in servers.values())
            if roles != sorted(["leading"] + ["following"] * self._standbys):
                return f"processes of shard {shard} are {roles}"
            if any(server.cursor is None for server in servers.values()):
                return f"a standby of shard {shard} has not begun"
        owned = self.sight.owned()
        if len(owned) < PARTITIONS or len(set(owned.values())) < WORKERS:
            return f"partitions are owned so: {owned}"
        return None

    def wait(self, what: str, holds: Callable[[], object], timeout_s: float = TIMEOUT_S) -> float:
        """Until something holds; how long that took. Raises TimeoutError where it takes too long."""
        began_s = self.clock.monotonic_s()
        while not holds():
            waited_s = self.clock.monotonic_s() - began_s
            if self._driver_error is not None:
                raise self._driver_error
            if waited_s > timeout_s:
                reported = "\n  ".join(self.said[-20:])
                raise TimeoutError(
                    f"{what}: not within {timeout_s:g} s ({self.ailment or 'all else is well'}); "
                    f"{self.machines.missing()} machine(s) missing, without room: "
                    f"{self.machines.unplaced_groups()}; said last:\n  {reported}"
                )
            self._pause.wait(_POLL_S)
        return self.clock.monotonic_s() - began_s

    def seen[T](self, look: Callable[[], T]) -> T:
        """What is seen once that is anything: whoever is busy does not always answer in time."""
        found: list[T] = []

        def is_there() -> bool:
            found[:] = [look()]
            return bool(found[0])

        self.wait("somebody who is there answers", is_there)
        return found[0]

    def wait_for_training(self, partitions: Sequence[str] | None = None) -> float:
        """Until all shards have learned more of all these partitions than can have been on its way."""
        before: list[Positions] = []

        def has_moved() -> bool:
            now = self.sight.positions()
            before[:] = before or now
            return len(now) > 0 and all(
                at.get(name, 0) > began.get(name, 0) + IN_FLIGHT
                for at, began in zip(now, before, strict=True)
                for name in partitions or began
            )

        return self.wait("everything is learned from again", has_moved)

    def pass_time(self, seconds: float) -> None:
        """Let the world go on for a while."""
        self._pause.wait(seconds)

    def _stop_driver(self) -> None:
        self._has_left.set()
        self._driver.join(TIMEOUT_S)

    def _drive(self) -> None:
        """As `trilith train` does."""
        try:
            poll = self._run.monitor(self._has_left, lambda _: None, hold=True)
            self._driver_error = None if poll is None else poll.failure
        except BaseException as error:  # noqa: BLE001  # raised by whoever waits
            self._driver_error = error
