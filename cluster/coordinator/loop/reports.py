"""The coordinator's responses to a user's own training loop. Each has a protobuf message of the same name."""

from __future__ import annotations

from dataclasses import dataclass
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from collections.abc import Sequence

    from trilith.ps.loop import Position
    from trilith.ps.net.access import DataAccess
    from trilith.ps.net.routing_table import RoutingTable
    from trilith.ps.optimizers import Optimizer


@dataclass(frozen=True, slots=True)
class FeatureInfo:
    """A feature, whose IDs are the keys with its `slot` in its `table`.

    is_filtered: Whether an ID must be admitted before it gets a row. Until then, it reads as zeros.
    keeps_names: Whether the job stores the original strings of its IDs.
    """

    name: str
    slot: int
    table: str
    ttl_s: int | None
    is_filtered: bool
    keeps_names: bool


@dataclass(frozen=True, slots=True)
class TableInfo:
    """A table. A step may change the settings of its optimizer, but not the kind."""

    name: str
    dim: int
    optimizer: Optimizer


@dataclass(frozen=True, slots=True)
class TablesSchema:
    """The features and embedding tables of a job, and the latest event time of any step, or 0."""

    features: Sequence[FeatureInfo]
    tables: Sequence[TableInfo]
    event_ts_us: int


@dataclass(frozen=True, slots=True)
class LoopState:
    """The response to a session's heartbeat.

    token: The fencing token of the session's steps, or None unless it is the writer and may send them now.
    is_held: Whether an operation has stopped the loop, so that shards may be unavailable until it ends.
    is_paused: Whether the writer must begin no new step. It still resends earlier ones.
    has_writer: Whether the history's writer is still running.
    safe_step: The lowest step to which the loss of a leader can take a shard back, or None without standbys.
    """

    history: int
    routing: RoutingTable
    access: DataAccess
    token: int | None
    is_held: bool
    is_paused: bool
    has_writer: bool
    safe_step: int | None


@dataclass(frozen=True, slots=True)
class WriterStart:
    """The position at which a new writer begins, and the latest event time of the tables."""

    position: Position
    event_ts_us: int
