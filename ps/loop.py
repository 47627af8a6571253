"""The messages of a user's own training loop, which reads and trains a job's tables (docs/design/open-tables.md).

A *history* is a run of steps with at most one writer. A new one begins with each writer and each rollback, so a
history and a step together identify one state of the tables.
"""

from __future__ import annotations

from dataclasses import dataclass, field
from typing import TYPE_CHECKING, NamedTuple

if TYPE_CHECKING:
    from collections.abc import Mapping

    from trilith.base.arrays import U64
    from trilith.ps.messages import RowGradients, StateUpdate
    from trilith.ps.optimizers import Optimizer

# The partition whose offset counts the loop's steps. Its owner is the writer's fencing token.
LOOP = "loop"


class Position(NamedTuple):
    """A state of the tables: the number of steps that they have taken, and the history that led there."""

    history: int
    step: int


class LoopRead(NamedTuple):
    """A read of rows by table, which fails unless the shard is at `position`. None accepts any position.

    time_s: Rows that have expired by this event time read as missing.
    """

    fids: Mapping[str, U64]
    position: Position | None
    time_s: int = 0


@dataclass(frozen=True, slots=True)
class LoopStep:
    """One atomic step from `position` to the next. Every shard gets it. Push describes the fields not listed here.

    optimizers: The optimizer of each table in `rows` and `assigned`.
    assigned: The weights of the rows to overwrite or create, by table. These rows get a new optimizer state.
    """

    position: Position
    event_ts_us: int = 0
    examples: int = 0
    rows: Mapping[str, RowGradients] = field(default_factory=dict)
    optimizers: Mapping[str, Optimizer] = field(default_factory=dict)
    assigned: Mapping[str, StateUpdate] = field(default_factory=dict)
    state: Mapping[str, StateUpdate] = field(default_factory=dict)


class LoopFence(NamedTuple):
    """The history that a shard is in, and the fencing token that its steps need. The higher token prevails."""

    token: int
    history: int
