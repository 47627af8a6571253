"""A setting on its way: what is to learn, how it stands, and what it came to."""

from __future__ import annotations

from dataclasses import dataclass
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from trilith.cluster.progress import RunProgress
    from trilith.job.plan import Plan
    from trilith.tools.compare.blocks import Blocks
    from trilith.worker.metrics.progressive import ProgressiveMetrics


@dataclass(frozen=True, slots=True)
class Entrant:
    """A setting that is to learn. stream: the same number for all that learn the same batches."""

    number: int
    name: str
    plan: Plan
    stream: int


@dataclass(frozen=True, slots=True)
class Look:
    """How a setting stands while it learns. loss: progressive, of what was counted so far; None: nothing yet."""

    name: str
    examples: int
    is_learning: bool
    loss: float | None


@dataclass(frozen=True, slots=True)
class LearnedSetting:
    """What one setting came to. learning_s, reading_s, error: see tools.compare.comparison.Contender."""

    progress: RunProgress
    metrics: ProgressiveMetrics
    digest: str | None
    blocks: Blocks
    learning_s: float
    reading_s: float
    error: Exception | None
