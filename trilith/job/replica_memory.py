"""Fit a job's model into the memory of its replicas, and of the machines that its processes share."""

from __future__ import annotations

import math
from typing import TYPE_CHECKING

from trilith.base.formatting import format_bytes
from trilith.ps.table.memory import PEAK_FACTOR, PROCESS_BYTES, row_bytes, row_memory_budget
from trilith.serving.replica.row_store import ServingTable

if TYPE_CHECKING:
    from collections.abc import Iterable, Mapping, Sequence

    from trilith.job.plan import JobConfig
    from trilith.job.schema.job_file import LoadedJob
    from trilith.ps.shard.spec import ShardSpec
    from trilith.ps.table.spec import TableSpec

# The approximate memory of a process without rows.
_EMPTY_PROCESS_BYTES = 300_000_000


def shared_rows_budget(
    plan: JobConfig, shards: int, machines: Iterable[tuple[int, Sequence[str]]]
) -> int | None:
    """Return the bytes of rows per shard that all machines can hold, or None if the shards decide alone.

    The shards decide alone if the job sets their memory, or if each machine has either no rows or just one shard process.

    machines: The memory of each machine, and the roles of the job's processes on it.
    """
    if plan.cluster.resources.shard.memory_bytes:
        return None

    budgets = []
    for memory_bytes, roles in machines:
        shard_processes = roles.count("shard")
        replicas = roles.count("replica")
        with_rows = shard_processes + replicas
        is_lone_shard = list(roles) == ["shard"]
        if not with_rows or is_lone_shard:
            continue

        fixed_bytes = PROCESS_BYTES * with_rows + _EMPTY_PROCESS_BYTES * (len(roles) - with_rows)
        peak = PEAK_FACTOR * shard_processes + replicas * shards * replica_peak_factor(plan, shards)
        if peak:
            budgets.append(row_memory_budget(memory_bytes, peak, fixed_bytes))
    return min(budgets, default=None)


def replica_peak_factor(plan: JobConfig, shards: int) -> float:
    """Return the peak memory of one replica process for each byte of rows in the job's shards."""
    spec = plan.shards[0]
    parts = plan.serve.parts
    served = (table for table in spec.tables if table.is_served)
    # The mix of tables is unknown, so assume the one that is largest in a replica.
    size_ratio = max(
        (ServingTable(table, spec.seed).row_bytes / row_bytes(table) for table in served), default=0
    )
    return reload_peak_factor(parts, shards) * size_ratio / parts


def served_row_bytes(spec: ShardSpec, rows: Mapping[str, int]) -> int:
    """Return the memory that this many rows of each table take in a replica."""
    served = (table for table in spec.tables if table.is_served)
    return sum(
        rows.get(table.name, 0) * ServingTable(table, spec.seed).row_bytes for table in served
    )


def check_replica_memory(job: LoadedJob, plan: JobConfig, stored: Mapping[str, int]) -> None:
    """Raise JobFileError if the replicas' memory is too small for the stored model, or for the size that it can grow to.

    stored: The number of stored rows of each table.
    """
    cluster = plan.cluster
    needs = cluster.resources
    if not needs.replica.memory_bytes or cluster.replicas == 0:
        return

    spec = plan.shards[0]
    served = [
        (table, ServingTable(table, spec.seed).row_bytes)
        for table in spec.tables
        if table.is_served
    ]
    stored_bytes = served_row_bytes(spec, stored)
    model_bytes = max(stored_bytes, _largest_served_bytes(plan, served))

    def budget_bytes(part_count: int) -> int:
        """Return the bytes of rows that one replica can hold, if the model is split into this many parts."""
        return row_memory_budget(
            needs.replica.memory_bytes or 0, reload_peak_factor(part_count, cluster.shards)
        )

    def fits(part_count: int) -> bool:
        return model_bytes <= budget_bytes(part_count) * part_count

    parts = plan.serve.parts
    if not fits(parts):
        # Suggest the fewest parts that fit. With fewer parts than shards, the budget depends on their number,
        # so try each number. From one part per shard on, the budget is constant, so a division gives the number.
        parts_at_constant_budget = math.ceil(model_bytes / budget_bytes(cluster.shards))
        enough = next(filter(fits, range(parts, cluster.shards)), parts_at_constant_budget)
        job.reject(
            ("cluster", "resources", "replica", "memory"),
            f"a replica has room for {format_bytes(budget_bytes(parts))} of rows, but the served model "
            f"{'has' if model_bytes == stored_bytes else 'can grow to'} {format_bytes(model_bytes)}; raise this memory, set serve.parts "
            f"to {enough}, or shrink the model with served_as or train.memory",
        )


def _largest_served_bytes(plan: JobConfig, served: Sequence[tuple[TableSpec, float]]) -> float:
    """Return the bytes that the served model can grow to, or 0 if nothing limits it.

    served: Each served table, with the size of its rows in a replica.
    """
    # The first limit is the capacity of the tables, which each shard has.
    embeddings = [(table, row_size) for table, row_size in served if not table.is_state_table]
    largest_bytes = len(plan.shards) * sum(
        (table.capacity_rows or math.inf) * row_size for table, row_size in embeddings
    )

    # The second limit is the memory for one shard's rows, which is 0 if the job sets none.
    cluster = plan.cluster
    shard_bytes = plan.shards[0].memory_bytes or row_memory_budget(
        cluster.resources.shard.memory_bytes or 0
    )
    if shard_bytes:
        # The mix of tables is unknown, so assume the one that is smallest in a replica.
        largest_bytes = min(
            largest_bytes,
            *(
                cluster.shards * shard_bytes * row_size / row_bytes(table)
                for table, row_size in served
            ),
        )
    return largest_bytes if largest_bytes < math.inf else 0


def reload_peak_factor(parts: int, shards: int) -> float:
    """Return a replica's memory while it serves its rows and reloads one shard, as a multiple of its rows.

    A replica holds 1 / parts of the model, and a shard holds 1 / shards. The second copy of a shard's rows therefore
    adds up to parts / shards of the replica's rows, but never more than all of them. The updates that it
    receives need PEAK_FACTOR in any case.
    """
    return max(1 + min(parts / shards, 1), PEAK_FACTOR)
