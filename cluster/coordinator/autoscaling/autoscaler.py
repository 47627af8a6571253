"""The coordinator's loop that scales the workers between cluster.workers and cluster.max_workers."""

from __future__ import annotations

import threading
from dataclasses import dataclass
from typing import TYPE_CHECKING

from trilith.base.errors import OperationCancelledError, PsError, error_signature
from trilith.base.formatting import format_elapsed
from trilith.cluster.coordinator.autoscaling import policy
from trilith.cluster.coordinator.autoscaling.load import LoadMeter
from trilith.cluster.coordinator.autoscaling.policy import ScalingPolicy
from trilith.cluster.coordinator.operations.scaling import AUTOSCALE, change_size

if TYPE_CHECKING:
    from trilith.cluster.coordinator.autoscaling.policy import Decision, Load
    from trilith.cluster.coordinator.coordinator import Coordinator
    from trilith.cluster.coordinator.operation_tracker import RunningOperation

_POLL_S = 1.0
# A stopping coordinator waits this long for a canceled change to free its reservations.
_WITHDRAW_S = 4.0
# The first words of the operations to which a change gives way. Added workers must not take the resources that another
# operation waits for, while a release may free them.
_BEFORE_ADDING = ("scale", "reshard", "drain")
_BEFORE_RELEASING = ("scale",)


@dataclass(slots=True)
class _Change:
    """A decision that a thread carries out. That thread sets `operation`, then `error`, and then `ended`.

    is_withdrawn: Whether the autoscaler has canceled the change itself.
    """

    decision: Decision
    ended: threading.Event
    operation: RunningOperation | None = None
    error: Exception | None = None
    is_withdrawn: bool = False


class Autoscaler:
    """Measures a job's load, and carries out the policy's decisions, one at a time.

    A change runs in its own thread, because it may wait minutes for machines. The loop meanwhile keeps measuring, and
    withdraws the change if it is no longer wanted.
    """

    def __init__(self, coordinator: Coordinator) -> None:
        job = self._job = coordinator.job
        self._coordinator = coordinator
        self._least = job.plan.cluster.workers
        self._most = job.plan.cluster.most_workers
        self._policy = ScalingPolicy(self._least, self._most, job.ownership.usable_workers)
        self._meter = LoadMeter(job)
        self._change: _Change | None = None

        # The number of workers that the policy knows of. Any other number was set by an operator.
        self._workers = job.fleet.workers
        self._manual_scalings = coordinator.manual_scalings
        self._bottlenecks = self._possible_bottlenecks()

    def run(self) -> None:
        """Run until the coordinator stops. An unexpected error is logged once, and the loop continues."""
        job = self._job
        if job.fleet.shared_cpu_count is not None:
            job.notify(
                f"cluster.max_workers applies only with --cluster, so this process keeps {job.fleet.workers} "
                "worker(s); to scale on this machine, use --cluster local"
            )
            return

        reported = None
        while not job.lifecycle.stopped.wait(_POLL_S):
            try:
                self._step()
            except Exception as error:  # noqa: BLE001  # reported and retried
                fault = f"automatic scaling: {type(error).__name__}: {error}"
                if error_signature(fault) != reported:
                    job.notify(fault)
                reported = error_signature(fault)

        if self._change is not None:
            self._withdraw(self._change, "the job is stopping")
            self._change.ended.wait(_WITHDRAW_S)

    def _step(self) -> None:
        change = self._change
        if change is not None and change.ended.is_set():
            self._change = None
            self._record_outcome(change)
        if self._change is None:
            self._notice_other_changes()

        load = self._meter.poll(is_paused=self._coordinator.holds.is_training_paused)
        if self._change is not None:
            self._withdraw_if_unwanted(self._change, load)
        elif load is not None:
            decision = self._policy.decide(load)
            if decision is not None and self._obstacle(decision) is None:
                self._begin(decision)

    def _notice_other_changes(self) -> None:
        """Tell the policy about an operator's scaling or resharding, and about the end of the history."""
        bottlenecks = self._possible_bottlenecks()
        if bottlenecks != self._bottlenecks:
            self._bottlenecks = bottlenecks
            self._policy.forget_bottleneck()

        manual_scalings = self._coordinator.manual_scalings
        workers = self._job.fleet.workers
        if workers != self._workers or manual_scalings != self._manual_scalings:
            self._manual_scalings = manual_scalings
            self._workers = workers
            self._hold()

    def _possible_bottlenecks(self) -> tuple[int, bool]:
        return self._job.shard_count, self._job.ownership.is_in_history

    def _hold(self) -> None:
        """Leave the number of workers as an operator wants it."""
        self._policy.hold()
        self._meter.restart()
        if self._least <= self._workers <= self._most:
            how_long = f"for {format_elapsed(policy.HOLD_PERIODS * policy.PERIOD_S)}"
        else:
            how_long = f"until ps-admin scale sets a number from {self._least} to {self._most}"
        self._job.notify(f"automatic scaling keeps {self._workers} worker(s) {how_long}")

    def _obstacle(self, decision: Decision) -> str | None:
        """Return why a decision should not be carried out now, or None."""
        coordinator = self._coordinator
        if self._job.ownership.is_stopping:
            return "the job is stopping"

        is_adding = decision.kind == "add"
        for operation in coordinator.operations.list_running():
            if operation.name.startswith(_BEFORE_ADDING if is_adding else _BEFORE_RELEASING):
                return f"{operation.name} goes first"

        if is_adding and coordinator.is_finished:
            return "the stream has ended"
        if is_adding and coordinator.holds.is_training_paused:
            return "training is paused"
        return None

    def _begin(self, decision: Decision) -> None:
        change = self._change = _Change(decision, threading.Event())
        threading.Thread(target=self._carry_out, args=[change], name=AUTOSCALE, daemon=True).start()

    def _carry_out(self, change: _Change) -> None:
        """Run the scaling operation. The loop reports its outcome."""
        job = self._job
        decision = change.decision
        name = f"{AUTOSCALE} to {decision.workers} worker(s)"
        try:
            with self._coordinator.operations.track(name) as operation:
                change.operation = operation
                # An operator's scaling waits for a tracked change. One that began earlier is noticed here.
                if self._obstacle(decision) is not None or job.fleet.workers != decision.before:
                    change.is_withdrawn = True
                    raise OperationCancelledError(f"{name} is no longer wanted")  # noqa: TRY301

                job.notify(
                    f"automatic scaling from {decision.before} to {decision.workers} worker(s): {decision.reason}"
                )
                change_size(self._coordinator, decision.workers, job.fleet.replicas, operation)
        except Exception as error:  # noqa: BLE001  # the loop reports it
            change.error = error
        finally:
            change.ended.set()

    def _withdraw_if_unwanted(self, change: _Change, load: Load | None) -> None:
        why = self._obstacle(change.decision)
        has_caught_up = load is not None and not load.is_behind
        if why is None and has_caught_up and change.decision.kind == "add":
            why = "the backlog is gone"
        if why is not None:
            self._withdraw(change, why)

    def _withdraw(self, change: _Change, why: str) -> None:
        """Cancel a change, which frees its reservations, unless it is already being committed."""
        if change.operation is not None and change.operation.cancel(why):
            change.is_withdrawn = True

    def _record_outcome(self, change: _Change) -> None:
        job = self._job
        decision = change.decision
        error = change.error
        if error is None:
            self._workers = decision.workers
            self._policy.record_success(decision)
            self._meter.restart()
            job.notify(f"automatic scaling: the job has {decision.workers} worker(s)")
            return

        if isinstance(error, PsError) and job.lifecycle.stop_if_replaced(error):
            return
        if not isinstance(error, OperationCancelledError):
            self._policy.record_failure(decision)
            job.notify(f"automatic scaling failed, and training continues: {error}")
            return

        job.notify(str(error))
        is_canceled_by_operator = not change.is_withdrawn and not job.ownership.is_stopping
        if is_canceled_by_operator:
            self._hold()
