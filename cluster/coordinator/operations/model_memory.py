"""Reject a challenger that does not fit into the memory of a running job's servers."""

from __future__ import annotations

from collections import Counter
from typing import TYPE_CHECKING

from trilith.base.errors import PsError, SpecError
from trilith.job.served_memory import ServerMemory, StoredModel, describe_shortage

if TYPE_CHECKING:
    from trilith.cluster.coordinator.context import CoordinatorContext
    from trilith.cluster.coordinator.coordinator import Coordinator
    from trilith.serving.server.served_models import FollowedModel


def check_model_fits(coordinator: Coordinator, added: FollowedModel) -> None:
    """Raise SpecError if some replica cannot hold `added` besides the served models. Raises StoreError."""
    job = coordinator.job
    newest = job.store.newest
    own = StoredModel(job.plan.name, job.layout.specs, {} if newest is None else newest.rows)

    models = [own]
    for model in coordinator.models.trained_elsewhere():
        try:
            models.append(StoredModel.read(model))
        except PsError as error:  # a model whose store has failed may be the one to replace
            job.notify(f"the memory of model {model.name} was not checked: {error}")
    models.append(StoredModel.read(added))

    for memory in _server_memories(job, own):
        if shortage := describe_shortage(job.plan, models, memory):
            raise SpecError(f"{added.name} was not added, because {shortage}")


def _server_memories(job: CoordinatorContext, own: StoredModel) -> list[ServerMemory]:
    """Return the replicas' reservation, or else the memory of each machine that has replicas."""
    is_single_process = job.fleet.shared_cpu_count is not None
    if is_single_process:
        return [ServerMemory.of_single_process(job.plan, own)]
    if reserved_bytes := job.plan.cluster.resources.replica.memory_bytes:
        return [ServerMemory(reserved_bytes)]

    machines = Counter(
        (heartbeat.node, heartbeat.machine_bytes)
        for heartbeat in job.members.replica_heartbeats()
        if heartbeat.machine_bytes
    )
    return [ServerMemory(size, node, replicas) for (node, size), replicas in machines.items()]
