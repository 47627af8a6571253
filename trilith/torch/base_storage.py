"""The interface between an embedding module and the place of its rows: this process, a job's shards, or its replicas.

A storage knows rows by 64-bit keys. It holds several features of one table if their keys are feature IDs (fids).
"""

from __future__ import annotations

from abc import ABC, abstractmethod
from typing import TYPE_CHECKING, Any, ClassVar, NamedTuple

if TYPE_CHECKING:
    from collections.abc import Mapping

    import numpy.typing as npt

    from trilith.base.arrays import F32, U64, Bool
    from trilith.ps.optimizers import Optimizer
    from trilith.torch.hinted import GradientTotal
    from trilith.torch.ids import Ids, IdType
    from trilith.torch.stand_ins import TrainingLookup

    # The arrays of a module's state_dict(), by their keys.
    State = Mapping[str, npt.NDArray[Any]]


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


class BaseStorage(ABC):
    """The embeddings behind one handle.

    optimizer: The optimizer that the module names, or None to follow the PyTorch optimizer.
    lr: The module's fixed learning rate, or None.
    first_lr: Its first fixed learning rate.
    id_type: The type that covers all IDs so far.
    """

    state_keys: ClassVar[tuple[str, ...]]

    optimizer: Optimizer | None = None
    lr: float | None = None
    first_lr: float | None = None
    id_type: IdType | None = None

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
    def read(self, keys: U64) -> F32:
        """Return a new array of the weights, for a lookup outside training."""

    @abstractmethod
    def read_for_training(self, ids: Ids, kept: Bool | None) -> tuple[F32, TrainingLookup]:
        """Return a new array of the weights at the batch's time, and a record of the rows that they came from."""

    @abstractmethod
    def version_at(self, time_s: int | None) -> Version:
        """Return the version of the table that a step at this time would change."""

    @abstractmethod
    def has_rows(self, keys: U64, version: Version) -> Bool:
        """Return which keys have a row in a version from version_at()."""

    @abstractmethod
    def with_own_hints(self, total: GradientTotal, version: Version) -> GradientTotal:
        """Return a total from other ranks with hints for this storage. Its hints already show which keys have a row."""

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
        source: Any,
        group: Mapping[str, Any],
    ) -> Step:
        """Return the step of a PyTorch optimizer and its parameter group. Raises an error if the step cannot run."""

    @abstractmethod
    def step(self, step: Step) -> None:
        """Apply a step from prepare_step()."""

    @abstractmethod
    def state(self) -> dict[str, npt.NDArray[Any]]:
        """Return a copy of the state as the arrays `state_keys`."""

    @abstractmethod
    def load(self, state: State) -> None:
        """Replace the state. Raises PsError, TypeError or ValueError, and then changes nothing."""


def select_strings(strings: Mapping[int, str], keys: U64) -> dict[int, str]:
    """Return the string IDs of those keys that have one."""
    return {key: strings[key] for key in keys.tolist() if key in strings} if strings else {}
