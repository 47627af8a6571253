"""Faults that the seed injects: kills, hangs, network partitions, outages, and a store that is full or damaged."""

from __future__ import annotations

from typing import TYPE_CHECKING

from tests.simulation.threads import Future
from trilith.ps.store.names import BASES, LEASES, MANIFESTS

if TYPE_CHECKING:
    from collections import Counter
    from collections.abc import Callable, Sequence

    from tests.simulation.cluster import Cluster, Instance
    from tests.simulation.scheduler import Process

# Most bugs need a fault within a short step of a protocol. So half of the faults wait for one of these calls or writes.
_TRIGGERS = (
    *("seal", "save", "save", "restore", "lead", "follow", "roll_back", "fence", "push"),
    *(MANIFESTS, LEASES, BASES),
)
_TRIGGER_S = 3.0
_NOTICE_S, _RESTART_S = 0.5, 1.5
_LONGEST_OUTAGE_S = 14.0


class Faults:
    """Injects faults into a cluster, each of which ends by itself.

    counts: how many faults of each kind were injected.
    """

    def __init__(self, cluster: Cluster, counts: Counter[str]) -> None:
        self.counts = counts
        self._cluster = cluster
        self._scheduler = cluster.scheduler
        self._random = cluster.scheduler.random
        self._active = 0
        self._busy: list[Instance] = []
        self._awaited: list[tuple[str, bool, Future]] = []
        cluster.network.observers.append(self._on_call)
        cluster.store.observers.append(self._on_file)

    @property
    def is_calm(self) -> bool:
        """Whether all faults that were scheduled have ended."""
        return self._active == 0

    def schedule(self, within_s: float, steps: Sequence[str] = ()) -> None:
        """Schedule one fault for a random moment within this time, or for a protocol step.

        steps: names of calls and folders of the store; the fault waits for one of them. Empty: the seed decides.
        """

        def run() -> None:
            if steps:
                involved = self._await_step(steps)
            else:
                self._scheduler.sleep(within_s * self._random.random())
                involved = self._await_step(_TRIGGERS) if self._random.random() < 0.5 else None
            self._choose()(involved)
            self._active -= 1

        self._active += 1
        self._scheduler.spawn("fault", run, self._scheduler.main.process)

    def kill(self, instance: Instance) -> None:
        """Kill a process now, unless another fault has it, and restart it soon."""

        def run() -> None:
            if instance not in self._busy:
                self._record("kill", instance.name)
                self._busy.append(instance)
                instance.kill()
                self._restart(instance)
                self._busy.remove(instance)
            self._active -= 1

        self._active += 1
        self._scheduler.spawn("fault", run, self._scheduler.main.process)

    def fail_store(self) -> None:
        """Begin a fault of the store now."""

        def run() -> None:
            self._random.choice([self._full_disk, self._store_errors, self._slow_store])(None)
            self._active -= 1

        self._active += 1
        self._scheduler.spawn("fault", run, self._scheduler.main.process)

    def _choose(self) -> Callable[[Process | None], None]:
        of_store = [self._store_outage, self._store_errors, self._slow_store]
        of_store += [self._full_disk, self._unreadable_shard]
        if self._cluster.setup.is_local:  # nothing dies alone in one process, and calls are direct
            return self._random.choice([*of_store, self._stalls])
        of_process = [*[self._kill] * 7, self._hang, self._isolate, *[self._replace_alive] * 2]
        return self._random.choice([*of_process, *of_store, self._bad_network, self._stalls])

    def _await_step(self, steps: Sequence[str]) -> Process | None:
        """Wait for one of these protocol steps. Returns the process that takes it; None if it does not come."""
        step = Future()
        self._awaited.append((self._random.choice(steps), self._random.random() < 0.5, step))
        if not step.wait(_TRIGGER_S):
            step.finish(None)
        self._scheduler.sleep(self._random.choice([0.0, 0.002, 0.02]) * self._random.random())
        return step.result()

    def _on_call(self, name: str, process: Process, is_handled: bool) -> None:
        for trigger, when, step in self._awaited:
            if trigger == name and when == is_handled:
                step.finish(process)

    def _on_file(self, name: str, is_written: bool) -> None:
        for trigger, _, step in self._awaited:
            if is_written and name.startswith(trigger):
                step.finish(self._scheduler.current.process)

    def _kill(self, involved: Process | None) -> None:
        def fault(instance: Instance, _: Process) -> None:
            instance.kill(is_noticed=False)
            self._scheduler.sleep(_NOTICE_S * self._random.random() ** 2)
            self._restart(instance)

        self._on_process("kill", involved, fault)

    def _hang(self, involved: Process | None) -> None:
        def fault(instance: Instance, process: Process) -> None:
            self._scheduler.suspend(process)
            self._outage()
            if self._random.random() < 0.3:  # the fleet gives up on it
                instance.kill()
                self._restart(instance)
            self._scheduler.resume(process)

        self._on_process("hang", involved, fault)

    def _isolate(self, involved: Process | None) -> None:
        def fault(_: Instance, process: Process) -> None:
            self._cluster.network.isolated.append(process)
            self._outage()
            self._cluster.network.isolated.remove(process)

        self._on_process("network partition", involved, fault)

    def _replace_alive(self, involved: Process | None) -> None:
        """Replace a process that only seems dead. It then runs beside its successor for a while."""

        def fault(instance: Instance, process: Process) -> None:
            if process.name.startswith("worker"):
                self._cluster.has_replaced_live_worker = True
            self._scheduler.suspend(process)
            self._restart(instance)
            self._scheduler.sleep(_RESTART_S * 2 * self._random.random())
            self._scheduler.log(f"fault: {process.name} runs again")
            self._scheduler.resume(process)
            self._outage()
            self._scheduler.kill(process)

        self._on_process("replacement of a live process", involved, fault)

    def _bad_network(self, _: Process | None) -> None:
        self._override_during_outage(
            "lossy network", self._cluster.network, loss_share=0.04, delay_share=0.08
        )

    def _store_outage(self, _: Process | None) -> None:
        self._override_during_outage("store outage", self._cluster.store, is_down=True)

    def _full_disk(self, _: Process | None) -> None:
        self._override_during_outage("full disk", self._cluster.store, is_full=True)

    def _unreadable_shard(self, _: Process | None) -> None:
        store = self._random.choice([self._cluster.store] * 3 + [self._cluster.challenger.store])
        shard = self._random.choice([0, 1, 1])
        self._override_during_outage("unreadable shard", store, unreadable=f"shard-{shard:04d}")

    def _store_errors(self, _: Process | None) -> None:
        self._override_during_outage("store errors", self._cluster.store, error_share=0.08)

    def _slow_store(self, _: Process | None) -> None:
        self._override_during_outage("slow store", self._cluster.store, delay_share=0.15)

    def _stalls(self, _: Process | None) -> None:
        self._override_during_outage(
            "stalled threads", self._scheduler, stall_share=0.2, longest_stall_s=3.0
        )

    def _override_during_outage(self, kind: str, target: object, **settings: float | str) -> None:
        """Change some settings for the length of an outage."""
        self._record(kind)
        for name, value in settings.items():
            setattr(target, name, value)
        self._outage()
        for name, value in settings.items():
            setattr(target, name, type(value)())
        self._scheduler.log(f"fault: {kind} ends")

    def _on_process(
        self, kind: str, involved: Process | None, fault: Callable[[Instance, Process], None]
    ) -> None:
        """Apply a fault to the process of a protocol step, to the coordinator, to a worker, or to any process."""
        cluster = self._cluster
        free = [
            instance
            for instance in cluster.instances
            if instance.running is not None
            and instance.running.is_alive
            and instance not in self._busy
        ]
        worker = (
            self._random.choice(cluster.worker_instances).running
            if cluster.worker_instances
            else None
        )
        preferred = self._random.choice(
            [*[involved] * 3, None, worker, cluster.coordinator_instance.running]
        )
        chosen = [instance for instance in free if instance.running is preferred] or free
        if not chosen:
            return
        instance = self._random.choice(chosen)
        assert instance.running is not None
        self._record(kind, instance.running.name)
        self._busy.append(instance)
        fault(instance, instance.running)
        self._busy.remove(instance)

    def _restart(self, instance: Instance) -> None:
        instance.announce(None)
        self._scheduler.sleep(_RESTART_S * self._random.random() ** 2)
        if not self._cluster.is_ending:
            instance.start()

    def _outage(self) -> None:
        self._scheduler.sleep(_LONGEST_OUTAGE_S * self._random.random() ** 3 + 0.2)

    def _record(self, kind: str, victim: str = "") -> None:
        self.counts[kind] += 1
        self._scheduler.log(f"fault: {kind} {victim}".rstrip())
