"""The interface between an embedding module and the place of its rows: this process, a job's shards, or its replicas.

A storage knows rows by 64-bit keys. It holds several features of one table if their keys are feature IDs (fids).
"""

from __future__ import annotations

import warnings
from abc import ABC, abstractmethod
from typing import TYPE_CHECKING, Any, ClassVar, NamedTuple, Protocol

from trilith.torch.optimizers import clamp_rate, matching_optimizer

if TYPE_CHECKING:
    from collections.abc import Mapping

    import numpy.typing as npt
    import torch

    from trilith.base.arrays import F32, U64, Bool
    from trilith.base.errors import TrilithError
    from trilith.ps.optimizers import Optimizer
    from trilith.torch.collectives import Ranks
    from trilith.torch.hinted import GradientTotal
    from trilith.torch.ids import Ids, IdType
    from trilith.torch.stand_ins import TrainingLookup

    # The arrays of a module's state_dict(), by their keys.
    State = Mapping[str, npt.NDArray[Any]]
    # The `optimizer` argument of a module.
    OptimizerOption = str | Mapping[str, Any] | None


class Version(NamedTuple):
    """Identifies the rows that a table has. Two lookups of the same version read the same row for each key."""

    steps: int
    edits: int
    clock: int


class Step(NamedTuple):
    """A validated step.

    strings: The string IDs of the step, by key, or nothing for integer IDs.
    time_s: The latest time of its lookups, if they had one.
    l2, shrink: Weight decay adds l2 * weights to the gradient, or subtracts shrink * weights after the step, as AdamW does.
    """

    total: GradientTotal
    strings: dict[int, str]
    time_s: int | None
    optimizer: Optimizer
    l2: float = 0.0
    shrink: float = 0.0


class Writer(Protocol):
    """A connection that applies the steps of several storages at once."""

    target: str

    def push(self, steps: Mapping[BaseStorage, Step]) -> None:
        """Apply the steps of one optimizer, before each storage's own step()."""


class BaseStorage(ABC):
    """The embeddings behind one handle.

    place: Completes "an embedding ..." in messages.
    writer: The connection that applies the steps, or None if step() does.
    optimizer: The optimizer that the module names, or None to follow the PyTorch optimizer.
    lr: The module's fixed learning rate, or None.
    first_lr: Its first fixed learning rate.
    id_type: The type that covers all IDs so far.
    slots: The slot of each feature, if the storage belongs to a collection.
    """

    place: ClassVar[str]
    state_keys: ClassVar[tuple[str, ...]]
    incomplete_state_advice: ClassVar[str]

    writer: Writer | None = None
    optimizer: Optimizer | None = None
    lr: float | None = None
    first_lr: float | None = None
    id_type: IdType | None = None
    slots: Mapping[str, int] | None = None

    @property
    @abstractmethod
    def embedding_dim(self) -> int:
        """The size of each embedding."""

    @abstractmethod
    def set_time(self, now_s: float, *, is_training: bool) -> None:
        """Set the event time of the next lookups."""

    @abstractmethod
    def preview(self, time_s: int | None) -> None:
        """Hide the rows that a step at this time would find expired. None shows the table as it was last written."""

    @abstractmethod
    def read(self, ids: Ids) -> F32:
        """Return a new array of the weights, for a lookup outside training."""

    @abstractmethod
    def contains(self, ids: Ids) -> Bool:
        """Return which IDs have an unexpired row."""

    @abstractmethod
    def read_for_training(self, ids: Ids, kept: Bool | None) -> tuple[F32, TrainingLookup]:
        """Return a new array of the weights at the batch's time, and a record of the rows that they came from."""

    @abstractmethod
    def version_at(self, time_s: int | None) -> Version:
        """Return the version of the table that a step at this time would change."""

    @abstractmethod
    def has_rows(self, keys: U64, version: Version) -> Bool:
        """Return which keys have a row in a version from version_at()."""

    @property
    @abstractmethod
    def last_step_clock(self) -> int:
        """The table's clock during its latest step."""

    @property
    @abstractmethod
    def local_rows(self) -> int:
        """The number of rows in this process, including expired ones."""

    @abstractmethod
    def prepare_step(
        self,
        total: GradientTotal,
        strings: dict[int, str],
        time_s: int | None,
        source: torch.optim.Optimizer,
        group: Mapping[str, Any],
    ) -> Step:
        """Return the step of a PyTorch optimizer and its parameter group. Raises an error if the step cannot run."""

    @abstractmethod
    def step(self, step: Step) -> None:
        """Apply a step from prepare_step()."""

    @abstractmethod
    def assign(self, ids: Ids, weights: F32, *, is_training: bool) -> None:
        """Write the weights of some IDs, and reset their optimizer state. Outside training, no other row expires."""

    @abstractmethod
    def state(self) -> dict[str, npt.NDArray[Any]]:
        """Return a copy of the state as the arrays `state_keys`."""

    @abstractmethod
    def load(self, state: State) -> None:
        """Replace the state. Raises PsError, TypeError or ValueError, and then changes nothing."""

    @abstractmethod
    def options(self) -> dict[str, Any]:
        """Return the options that must be the same on all ranks, because copy_from_first_rank() does not copy them."""

    @abstractmethod
    def copy_from_first_rank(self, ranks: Ranks) -> None:
        """Adopt the state of the first rank. All ranks must call this."""

    @abstractmethod
    def describe_steps(self) -> dict[str, Any]:
        """Return the number of steps and the settings of the latest one, which must be the same on all ranks."""

    def set_ranks(self, ranks: Ranks | None) -> None:  # noqa: B027
        """Record the ranks that train this storage together, or None after their last DDP wrapper is deleted."""

    def take_failure(self) -> TrilithError | None:
        """Return and clear an error of this rank that all ranks must raise."""
        return None

    def _learning_rate(self, group: Mapping[str, Any]) -> float:
        return float(group["lr"] if self.lr is None else self.lr)

    def _optimizer_at(
        self, step: int, source: torch.optim.Optimizer, group: Mapping[str, Any]
    ) -> Optimizer:
        """Return the optimizer of the step-th step, with the learning rate of the module or the parameter group."""
        lr = self._learning_rate(group)
        if self.optimizer is not None:
            return self.optimizer.with_learning_rate(clamp_rate(lr))
        return matching_optimizer(source, group, lr, step)

    def _resume_schedule(self, saved_lr: float | None, saved_first_lr: float | None) -> None:
        """Adopt a checkpoint's fixed learning rate if it is the progress of this module's own schedule.

        A saved rate that differs from the saved first rate shows a schedule. It is the same schedule if this module
        began at that first rate too. Old checkpoints lack the first rate, so their rate is adopted with a warning.
        """
        if self.lr is None or saved_lr in (None, self.lr, saved_first_lr):
            return
        if saved_first_lr is None:
            warnings.warn(f"the checkpoint sets the embedding's lr to {saved_lr}", stacklevel=3)
            self.lr = saved_lr
        elif saved_first_lr == self.first_lr:
            self.lr = saved_lr


def select_strings(strings: Mapping[int, str], keys: U64) -> dict[int, str]:
    """Return the string IDs of those keys that have one."""
    return {key: strings[key] for key in keys.tolist() if key in strings} if strings else {}
