"""Messages between `trilith compare` and its training processes.

1. Compile goes to the fork server, which returns an error or whether it can still fork. For each channel
descriptor that follows, the server forks a process and returns its PID.
2. Learn gives a new process its trials. The process sends Opened when a trial first opens a stream.
3. The command reads each stream once and sends Batches, then StreamEnd. BatchesTaken acknowledges each
Batches message, which bounds the backlog.
4. CheckReached and TrialEnded report a trial's progress for early stopping. Halt stops a trial.
5. Finished or TrialsFailed carries the outcome. The process exits when its channel closes.
"""

from __future__ import annotations

import pickle
import traceback
from typing import TYPE_CHECKING, NamedTuple

from trilith.cluster.errors import RunError

if TYPE_CHECKING:
    from collections.abc import Mapping, Sequence

    from trilith.job.plan import Plan
    from trilith.ps.stream import Positions
    from trilith.tools.compare.blocks import LossBlocks
    from trilith.tools.compare.packed_batches import PackedBatch
    from trilith.tools.compare.trials import Trial, TrialOutcome, TrialProgress


class Compile(NamedTuple):
    """A request to compile the training kernels that these job configurations need."""

    plans: Sequence[Plan]


class Learn(NamedTuple):
    """A request to run these trials and, if `hashed` is True, to hash each trained model's state."""

    trials: Sequence[Trial]
    hashed: bool


class Opened(NamedTuple):
    """A request to start reading a stream. See trilith.tools.compare.shared_batches.Read."""

    stream: int
    partitions: Sequence[str]
    states: Sequence[Positions]


class Batches(NamedTuple):
    """Consecutive batches of a stream. None marks the end of a pass."""

    stream: int
    packed: Sequence[PackedBatch | None]


class StreamEnd(NamedTuple):
    """The end of a stream, with the read error if there was one."""

    stream: int
    error: Exception | None


class BatchesTaken(NamedTuple):
    """An acknowledgment that training has started on one Batches message."""

    stream: int


class CheckReached(NamedTuple):
    """A message that a trial has reached an early-stopping check, with its loss sums."""

    number: int
    blocks: LossBlocks


class TrialEnded(NamedTuple):
    """A message that a trial has ended. `at_end` is True if it trained on the whole stream."""

    number: int
    at_end: bool


class ProgressReport(NamedTuple):
    """The progress of each trial, by number."""

    looks: Mapping[int, TrialProgress]


class Halt(NamedTuple):
    """A request to stop one trial, or all trials if `number` is None."""

    number: int | None


class Finished(NamedTuple):
    """The result of each trial, by number."""

    learned: Mapping[int, TrialOutcome]


class TrialsFailed(NamedTuple):
    """The error that prevented all trials of a process from training."""

    error: Exception


def to_picklable_error(error: Exception) -> Exception:
    """Return a picklable form of the error, with its traceback as a note."""
    error.add_note("".join(traceback.format_exception(error)))
    try:
        pickle.loads(pickle.dumps(error))  # noqa: S301  # just written
    except Exception:  # noqa: BLE001  # whatever pickle raises for what it cannot take
        return RunError(f"{type(error).__name__}: {error}")
    return error
