"""The description, progress and result of one trial in a comparison."""

from __future__ import annotations

from dataclasses import dataclass
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from trilith.job.plan import Plan
    from trilith.tools.compare.blocks import LossBlocks
    from trilith.worker.metrics.progress import RunProgress
    from trilith.worker.metrics.progressive import ProgressiveMetrics


@dataclass(frozen=True, slots=True)
class Trial:
    """A trial to run. Trials that train on the same batches have the same `stream` number."""

    number: int
    name: str
    plan: Plan
    stream: int


@dataclass(frozen=True, slots=True)
class TrialProgress:
    """The progress of a running trial. `loss` is the progressive validation loss so far, if any."""

    name: str
    examples: int
    is_learning: bool
    loss: float | None


@dataclass(frozen=True)
class TrialOutcome:
    """A trial's outcome in its training process.

    learning_s: CPU seconds to predict, train and validate. reading_s: CPU seconds to read the shared stream.
    error: The error that ended the trial, if any.
    """

    progress: RunProgress
    metrics: ProgressiveMetrics
    digest: str | None
    blocks: LossBlocks
    learning_s: float
    reading_s: float
    error: Exception | None
