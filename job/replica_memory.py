"""Check that the memory that a job reserves for each replica can hold its model."""

from __future__ import annotations

import math
from typing import TYPE_CHECKING

from trilith.base.formatting import size
from trilith.ps.table.memory import row_bytes, rows_budget
from trilith.serving.replica.row_store import ServingTable

if TYPE_CHECKING:
    from collections.abc import Mapping

    from trilith.job.plan import Plan
    from trilith.job.schema.document import ErrorLocations


def check_replica_memory(plan: Plan, stored: Mapping[str, int], errors: ErrorLocations) -> None:
    """Raise JobFileError unless replicas hold the `stored` rows by table, and the model at its limits."""
    cluster, needs = plan.cluster, plan.cluster.resources
    if not needs.replica.memory_bytes or cluster.replicas == 0:
        return
    spec = plan.shards[0]
    served = [(one, ServingTable(one, spec.seed).row_bytes) for one in spec.tables if one.is_served]
    embeddings = [(one, each) for one, each in served if not one.is_state]
    most = len(plan.shards) * sum(
        (one.capacity_rows or math.inf) * each for one, each in embeddings
    )
    if limit := spec.memory_bytes or rows_budget(needs.shard.memory_bytes or 0):
        # The mix of tables is unknown, so assume the one that is smallest in a replica.
        most = min(most, *(cluster.shards * limit * each / row_bytes(one) for one, each in served))
    now = sum(stored.get(one.name, 0) * each for one, each in served)
    model = max(now, most if most < math.inf else 0)

    def room(parts: int) -> int:
        # After a shard fails, all replicas reload their rows of it at once, while they serve the old ones.
        return rows_budget(needs.replica.memory_bytes or 0, 1 + min(parts / cluster.shards, 1))

    if model > room(parts := plan.serve.parts) * parts:
        enough = math.ceil(model / room(cluster.shards))
        enough = next((n for n in range(parts, cluster.shards) if model <= room(n) * n), enough)
        errors.reject(
            ("cluster", "resources", "replica", "memory"),
            f"a replica has room for {size(room(parts))} of rows, but the served model "
            f"{'has' if model == now else 'can grow to'} {size(model)}; raise this memory, set serve.parts "
            f"to {enough}, or shrink the model with served_as or train.memory",
        )
