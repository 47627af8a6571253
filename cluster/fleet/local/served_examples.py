"""Wait until the servers of a single-process job respond with a model that has trained on a number of examples.

The wait is a series of *attempts*. Each publishes a model version, and waits for every server to load it. A new shard
leader may lack examples that its predecessor had, so an attempt counts only if no leader has changed during it.
"""

from __future__ import annotations

from contextlib import nullcontext
from typing import TYPE_CHECKING

from trilith.base.errors import JobBusyError, SpecError
from trilith.base.formatting import summarize_reason_counts
from trilith.cluster.coordinator.checkpointing.barrier import paused_workers, poll_leaders
from trilith.cluster.errors import RunError
from trilith.ps.shard.layer_sync import Layers

if TYPE_CHECKING:
    from collections.abc import Callable, Sequence

    from trilith.cluster.coordinator.coordinator import Coordinator
    from trilith.serving.replica_process import ReplicaProcess

_OPERATION = "publish the trained examples"
_POLL_S = 0.01
# A replica that lacks a model version after this time may have missed its layers, so another version is published.
_ATTEMPT_S = 10.0


class ServedExamplesWait:
    """One wait for `examples` examples, which ends `timeout_s` after its creation.

    raise_if_failed: Raises the error that has ended training, if any.
    """

    def __init__(
        self,
        coordinator: Coordinator,
        replicas: Sequence[ReplicaProcess],
        examples: int,
        timeout_s: float,
        raise_if_failed: Callable[[], None],
    ) -> None:
        self._coordinator = coordinator
        self._job = coordinator.job
        self._replicas = replicas
        self._examples = examples
        self._deadline_s = self._job.clock.monotonic_s() + timeout_s
        self._raise_if_failed = raise_if_failed
        # The count of examples at the latest poll to which all leaders responded.
        self._trained = 0

    def run(self) -> None:
        """Wait. Raises TimeoutError, JobBusyError while publishing is suspended, SpecError and RunError."""
        while True:
            self._check_can_publish()
            if self._has_trained() and self._publish_and_wait():
                return
            if not self._time_left_s():
                raise TimeoutError(self._describe_timeout())
            self._job.lifecycle.stopped.wait(_POLL_S)

    def _has_trained(self) -> bool:
        """Return whether the shards have applied the examples. The workers would report them only later."""
        job = self._job
        if (loop := self._coordinator.supervisor.loop_progress) is not None:
            self._trained = loop.examples
        elif (leaders := poll_leaders(job)) and len(leaders) == job.shard_count:
            # The pause in _publish() lets the other shards catch up.
            self._trained = job.members.prior_examples + max(leader.examples for leader in leaders)
        else:
            return False
        return self._trained >= self._examples

    def _publish_and_wait(self) -> bool:
        """Make one attempt, and return whether all servers now have the examples."""
        job = self._job
        routing_version = job.leaders.routing_table.version
        epochs = self._publish()
        if epochs is None:
            return False

        def has_same_leaders() -> bool:
            return job.leaders.routing_table.version == routing_version

        retry_s = min(job.clock.monotonic_s() + _ATTEMPT_S, self._deadline_s)
        while not all(process.replica.has_reached(epochs) for process in self._replicas):
            self._check_can_publish()
            if not has_same_leaders() or job.clock.monotonic_s() >= retry_s:
                return False
            job.lifecycle.stopped.wait(_POLL_S)

        is_served = all(process.wait_current(self._time_left_s()) for process in self._replicas)
        self._check_can_publish()
        return is_served and has_same_leaders()

    def _publish(self) -> list[int] | None:
        """Create a model version with the examples and all layers. Return its epoch on each shard, or None after a failure."""
        job = self._job
        operations = self._coordinator.operations
        # During the pause, all shards have the same examples, and the workers have reported their metrics.
        # A user's own loop is not paused, because it may be the caller, which would then wait for itself.
        pause = paused_workers(job, _OPERATION, self._time_left_s())
        try:
            with (
                operations.track(_OPERATION) as operation,
                operations.hold_operation_lock(operation, None, timeout_s=self._time_left_s()),
                pause if job.loop is None else nullcontext(),
            ):
                if not self._has_trained():  # a rollback or a failover came first
                    return None
                epoch = self._coordinator.checkpoints.seal(layers=Layers.SERVED)
                leaders = poll_leaders(job) or []
        except JobBusyError:  # the time is up, or the job has stopped
            return None

        # A shard that has sealed versions on its own is ahead of `epoch`, and one that missed the seal is behind.
        epochs = {leader.shard: leader.cursor.epoch for leader in leaders if leader.cursor}
        by_shard = [epochs.get(shard, 0) for shard in range(job.shard_count)]
        return by_shard if min(by_shard) >= epoch else None

    def _check_can_publish(self) -> None:
        """Raise an error if further waiting cannot bring the examples into the predictions."""
        self._raise_if_failed()
        job = self._job
        if job.lifecycle.stopped.is_set():
            raise RunError("the job has stopped, so it serves no further examples; start it again")

        hold = job.publishing.hold
        if hold is not None:
            raise JobBusyError(
                f"the servers get no new examples, because the guard holds publishing: {'; '.join(hold.reasons)}. "
                "Correct the data, or accept it with ps-admin resume publishing"
            )
        if job.publishing.is_paused:
            raise JobBusyError(
                "the servers get no new examples, because publishing is paused; run ps-admin resume publishing"
            )

        models = self._coordinator.models
        if not models.is_trained_here(models.live_model):
            raise SpecError(
                f"this job's examples do not reach the live model {models.live_model}, which another job "
                f"trains; to serve this job's model again, run: trilith promote {job.plan.name}"
            )

    def _describe_timeout(self) -> str:
        if self._trained >= self._examples:
            return (
                f"timed out waiting for the servers to get the {self._trained:,} trained examples; "
                "raise timeout_s, or check ps-admin status"
            )
        text = f"timed out after training on {self._trained:,} of {self._examples:,} examples"
        if self._coordinator.holds.is_training_paused:
            return f"{text}, because training is paused; run ps-admin resume training"

        state = self._job.members.merged_state()
        if state is not None and (reasons := state.quarantine.reasons):
            return (
                f"{text}; these records were quarantined: {summarize_reason_counts(reasons, '; ')}"
            )
        return text

    def _time_left_s(self) -> float:
        return max(self._deadline_s - self._job.clock.monotonic_s(), 0.0)
