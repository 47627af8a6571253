"""Check that all models of a job's servers fit into their memory together (docs/guides/memory.md#several-models)."""

from __future__ import annotations

import math
from dataclasses import dataclass
from typing import TYPE_CHECKING

from trilith.base.errors import PsError
from trilith.base.formatting import format_bytes
from trilith.base.machine import memory_limit_bytes
from trilith.job.errors import ClusterError
from trilith.job.replica_memory import reload_peak_factor, served_row_bytes
from trilith.model.errors import ModelError
from trilith.ps.shard.layer_sync import layer_bytes
from trilith.ps.store.catalog import CheckpointCatalog
from trilith.ps.store.opening import open_location
from trilith.ps.store.records.serving_record import read_serving_record
from trilith.ps.table.memory import PEAK_FACTOR, PROCESS_BYTES, row_bytes, row_memory_budget
from trilith.serving.config import MAX_PARTS

if TYPE_CHECKING:
    from collections.abc import Callable, Mapping, Sequence

    from trilith.job.plan import JobConfig
    from trilith.job.schema.job_file import LoadedJob
    from trilith.ps.shard.spec import ShardSpec
    from trilith.serving.server.served_models import FollowedModel

# A replica holds the layers that it serves, and the next version while that arrives.
_LAYER_COPIES = 2
_GIB = 1 << 30


@dataclass(frozen=True, slots=True)
class StoredModel:
    """A served model, with the number of rows that each of its tables has in the newest checkpoint."""

    name: str
    specs: Sequence[ShardSpec]
    rows: Mapping[str, int]

    @classmethod
    def read(cls, model: FollowedModel) -> StoredModel:
        """Read the size of another job's model from its store. Raises StoreError."""
        manifest = CheckpointCatalog(open_location(model.store)).newest_intact(warn=lambda _: None)
        return cls(model.name, model.specs, {} if manifest is None else manifest.rows)

    def replica_bytes(self, parts: int) -> float:
        """Return the peak memory that the model takes in one replica, whose serving processes share it."""
        rows_bytes = served_row_bytes(self.specs[0], self.rows) / parts
        peak_factor = reload_peak_factor(parts, len(self.specs))
        return peak_factor * rows_bytes + _LAYER_COPIES * layer_bytes(self.specs)

    def shard_bytes(self) -> float:
        """Return the peak memory that one copy of all shards takes."""
        tables = self.specs[0].tables
        return PEAK_FACTOR * sum(
            self.rows.get(table.name, 0) * row_bytes(table) for table in tables
        )


@dataclass(frozen=True, slots=True)
class ServerMemory:
    """The memory that `replicas` replicas share with shards that take `shard_bytes`.

    machine: The name of the machine, or None if this is the reservation cluster.resources.replica.memory.
    """

    size_bytes: int
    machine: str | None = None
    replicas: int = 1
    shard_bytes: float = 0.0

    @classmethod
    def of_single_process(cls, plan: JobConfig, own: StoredModel) -> ServerMemory:
        """Return this machine's memory, for a job whose shards and replicas all run on it."""
        shard_bytes = (1 + plan.train.standbys) * own.shard_bytes()
        return cls(memory_limit_bytes(), "this machine", plan.serve.replicas, shard_bytes)

    @property
    def available_bytes(self) -> float:
        """The memory that is left for the models of one replica."""
        for_rows = row_memory_budget(self.size_bytes, peak_factor=1.0)
        return max(for_rows - self.shard_bytes, 0) / max(self.replicas, 1)


def describe_shortage(
    plan: JobConfig, models: Sequence[StoredModel], memory: ServerMemory
) -> str | None:
    """Return why the models do not fit into the memory and what to change, or None if they fit."""

    def needed_bytes(parts: int) -> float:
        return sum(model.replica_bytes(parts) for model in models)

    parts = plan.serve.parts
    needed = needed_bytes(parts)
    if needed <= memory.available_bytes:
        return None

    total_bytes = PROCESS_BYTES + memory.shard_bytes + memory.replicas * needed
    enough = f"{math.ceil(total_bytes / _GIB)}GiB"
    if memory.machine is None:
        holder = "cluster.resources.replica.memory"
        remedies = [f"raise that memory to {enough}"]
        # More parts help only here, where each gets its own memory.
        choices = range(parts + 1, MAX_PARTS + 1) if _may_have_parts(plan) else ()
        if fitting := [count for count in choices if needed_bytes(count) <= memory.available_bytes]:
            remedies.append(f"set serve.parts to {fitting[0]}")
    else:
        holder = memory.machine
        remedies = [f"serve from a machine with {enough}"]
        if memory.replicas > parts:
            remedies.append("run fewer replicas on it")

    sizes = ", ".join(
        f"{model.name} {format_bytes(model.replica_bytes(parts))}" for model in models
    )
    return (
        f"the models need {format_bytes(needed)} in each replica ({sizes}), but {holder} leaves "
        f"{format_bytes(memory.available_bytes)}; {', '.join(remedies)}, remove a challenger with "
        "trilith models remove, or shrink a model with served_as"
    )


def _may_have_parts(plan: JobConfig) -> bool:
    recommends = plan.examples.features.recommended is not None
    has_base_model = plan.builder is not None and plan.builder.bases is not None
    return not (recommends or has_base_model or plan.serve.is_multiprocess)


def check_stored_challengers(
    job: LoadedJob, plan: JobConfig, rows: Mapping[str, int], warn: Callable[[str], None]
) -> None:
    """Raise JobFileError if the job's model and the challengers in its store exceed the replicas' reservation.

    Without a reservation, the job may run on another machine, so a shortage on this one is only a warning.

    rows: The number of stored rows of each table of the job's own model.
    """
    challengers = _read_challengers(plan, warn)
    if not challengers or plan.cluster.replicas == 0:
        return

    own = StoredModel(plan.name, plan.shards, rows)
    reserved_bytes = plan.cluster.resources.replica.memory_bytes
    if not reserved_bytes:
        memory = ServerMemory.of_single_process(plan, own)
        if shortage := describe_shortage(plan, [own, *challengers], memory):
            warn(f"without --cluster, {shortage}")
    elif shortage := describe_shortage(plan, [own, *challengers], ServerMemory(reserved_bytes)):
        job.reject(("cluster", "resources", "replica", "memory"), shortage)


def _read_challengers(plan: JobConfig, warn: Callable[[str], None]) -> list[StoredModel]:
    """Return the models with rows of their own that the job's store lists, and warn of unreadable ones."""
    if plan.store is None or plan.follow_model is None:
        return []
    try:
        sources = read_serving_record(open_location(plan.store.url)).sources
    except PsError as error:
        warn(f"the memory of the job's challengers was not checked: {error}")
        return []

    challengers = []
    for source in sources:
        try:
            model = plan.follow_model(source)
            if not model.shares_replica:
                challengers.append(StoredModel.read(model))
        except (PsError, ClusterError, ModelError) as error:
            warn(f"the memory of model {source.name} was not checked: {error}")
    return challengers
