"""The size and settings of a simulated job."""

from __future__ import annotations

from dataclasses import dataclass, field
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from collections.abc import Mapping


@dataclass(frozen=True)
class Setup:
    """The size and settings of a simulated job. The limits are low, so that short runs reach them.

    is_local: whether it behaves like the fleet in one process, whose workers are nudged and stop at checkpoints.
    max_workers: if set, the job scales automatically between `workers` and this number.
    active_limits: the limits on active workers, for two seconds each. The last one stays.
    rolls_back: whether the guard rolls back after an alarm. has_challenger: whether another job can be served.
    has_files: whether files come and go. memory_rows, evicts: each shard's limit, and its effect.
    is_capacity: whether an evicting limit is the table's capacity instead of the shard's memory.
    saves_early: whether the memory limit leaves almost nothing for unsaved changes.
    layer_sync_interval_s: if set, the model has layers, which sync at this interval.
    has_large_layers: whether those layers count as large, so that a job's only worker keeps them.
    """

    shards: int = 2
    standbys: int = 0
    workers: int = 1
    max_workers: int | None = None
    replicas: int = 0
    lengths: Mapping[str, int] = field(default_factory=lambda: {"p": 40, "q": 40})
    batch_size: int = 10
    pace_s: float = 0.2
    push_s: float = 0.0
    staleness: int = 0
    sync_interval_s: float = 0.5
    checkpoint_every_s: float = 1.0
    keep_checkpoints: int = 1_000
    keep_history_s: float | None = None
    keep_copies: float | None = None
    prune_after_checkpoints: int = 30
    compact_after_blocks: int = 300
    compact_least_bytes: int = 16 << 20
    compact_share: float = 1.0
    log_blocks: int = 600
    rollback_bytes: int = 64 << 20
    is_local: bool = False
    active_limits: tuple[int, ...] = ()
    has_guard: bool = False
    rolls_back: bool = False
    has_challenger: bool = False
    has_files: bool = False
    memory_rows: int | None = None
    evicts: bool = False
    is_capacity: bool = False
    saves_early: bool = False
    layer_sync_interval_s: float | None = None
    has_large_layers: bool = False
