"""The specification of a shard's tables and dense variables."""

from __future__ import annotations

from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Any

from trilith.base.errors import SpecError

if TYPE_CHECKING:
    from collections.abc import Callable

    from trilith.ps.dense.spec import DenseSpec
    from trilith.ps.features import Features
    from trilith.ps.labels import LabelTarget
    from trilith.ps.table import TableSpec


@dataclass(frozen=True, slots=True)
class ShardSpec:
    """The tables and dense variables that one shard of a model holds.

    model: The model configuration's fingerprint. Updates with another fingerprint are rejected.
    seed: Determines every initial weight, together with the names and feature IDs.
    features: Optional descriptions of the features and dense variables, which are saved in checkpoints.
    recipe: The model recipe as JSON, which is also saved in checkpoints. Shards never read it.
    memory_bytes: The limit for all rows. evicts: Whether all tables evict at that limit (ps.table.budget).
    trace, revision, plan_change: Set for a PyTorch module; see ModelDescription.
    definition: The job keys that define the model; see ModelDescription.
    labels, label_targets: The predicted labels; see ModelDescription.
    """

    model: str
    tables: tuple[TableSpec, ...]
    dense: tuple[DenseSpec, ...] = ()
    shard: int = 0
    seed: int = 0
    features: Features | None = None
    recipe: str | None = None
    memory_bytes: int | None = None
    evicts: bool = False
    trace: bytes = field(default=b"", repr=False)
    revision: int = 0
    plan_change: Callable[..., Any] | None = field(default=None, compare=False, repr=False)
    definition: bytes = field(default=b"", compare=False, repr=False)
    labels: tuple[str, ...] | None = field(default=None, repr=False)
    label_targets: tuple[LabelTarget, ...] = field(default=(), repr=False)

    def __post_init__(self) -> None:
        names = [table.name for table in self.tables]
        if len(set(names)) != len(names):
            raise SpecError(
                f"the table names {names} contain a duplicate; rename one of the tables"
            )
