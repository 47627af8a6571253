"""The storage of a module whose rows are on a job's shards."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

import numpy as np

from trilith.base.errors import SpecError
from trilith.ps.kernels.pull import STORED_ROW, ZERO_ROW
from trilith.torch.base_storage import Step, Version
from trilith.torch.hinted import deduplicate
from trilith.torch.optimizers import optimizer_settings
from trilith.torch.remote.saved_state import SavedState
from trilith.torch.remote.tables import RemoteStorage
from trilith.torch.stand_ins import TrainingLookup
from trilith.torch.watched import has_other_ranks

if TYPE_CHECKING:
    from collections.abc import Mapping

    import numpy.typing as npt
    import torch

    from trilith.base.arrays import F32, U8, U64, Bool
    from trilith.base.errors import TrilithError
    from trilith.ps.optimizers import Optimizer
    from trilith.torch.base_storage import State
    from trilith.torch.collectives import Ranks
    from trilith.torch.hinted import GradientTotal
    from trilith.torch.ids import Ids
    from trilith.torch.remote.shards import ShardTables
    from trilith.torch.remote.tables import RemoteFeature


class ShardStorage(RemoteStorage):
    """One table on the shards. A hint is 0 for a key with a row, and otherwise -1.

    ranks: Those of the module's DDP wrapper, or None without one.
    """

    place = "on shards"
    writer: ShardTables

    def __init__(self, feature: RemoteFeature, tables: ShardTables, *, has_ttl: bool) -> None:
        super().__init__(feature)
        self.writer = tables
        self.ranks: Ranks | None = None

        self._tables = tables
        self._session = tables.session
        self._has_ttl = has_ttl
        self._preview_s: int | None = None
        self._steps = 0
        self._last_optimizer: Optimizer | None = None
        self._loaded_mark: str | None = None  # until the next step

    def set_time(self, now_s: float, *, is_training: bool) -> None:
        clock = self._tables.clock
        clock.set_time(now_s, is_training=is_training)
        if is_training:
            self.preview(clock.batch_s)

    def preview(self, time_s: int | None) -> None:
        self._preview_s = time_s

    def version_at(self, time_s: int | None) -> Version:
        tables = self._tables
        clock = tables.clock.clock_at(None, time_s) if self._has_ttl else 0
        return Version(tables.steps[self.table_name], tables.edits, clock)

    @property
    def last_step_clock(self) -> int:
        return self.version_at(None).clock

    def read(self, ids: Ids) -> F32:
        self._tables.clock.forget_evaluation_time()
        return self._read(ids.keys, self._tables.time_at(self._preview_s))[0]

    def contains(self, ids: Ids) -> Bool:
        _, kinds = self._read(ids.keys, self._tables.time_at(self._preview_s))
        return np.equal(kinds, STORED_ROW)

    def read_for_training(self, ids: Ids, kept: Bool | None) -> tuple[F32, TrainingLookup]:
        batch_s = self._tables.clock.batch_s
        self.preview(batch_s)
        weights, kinds = self._read_in_training(ids.keys, self._tables.time_at(batch_s))

        hints = (kinds == STORED_ROW).astype(np.int64) - 1
        version = self.version_at(batch_s)
        return weights, TrainingLookup(ids, kept, hints, kinds == ZERO_ROW, None, batch_s, version)

    def has_rows(self, keys: U64, version: Version) -> Bool:
        _, kinds = self._read_in_training(keys, version.clock or None)
        return np.equal(kinds, STORED_ROW)

    def _read(self, keys: U64, time_s: int | None) -> tuple[F32, U8]:
        """Return the weights and the kind of row of each key. A repeated key is requested once."""
        if self._loaded_mark not in (None, self._session.restored_mark):
            raise SpecError(
                f"this embedding has loaded the mark {self._loaded_mark}, but another one has since "
                f"returned the job's tables to {self._session.restored_mark}; load all embeddings "
                "of a job from one checkpoint"
            )

        fids, places = deduplicate(keys)
        rows = self._session.read(self.table_name, fids, time_s)
        return rows.weights.take(places, 0), rows.kinds.take(places)

    def _read_in_training(self, keys: U64, time_s: int | None) -> tuple[F32, U8]:
        """Read like _read(). Under DDP, a failure gives NaN, and is raised on all ranks at the end of backward()."""
        if self.ranks is None:
            return self._read(keys, time_s)
        if rows := self._session.call_or_defer(lambda: self._read(keys, time_s)):
            return rows

        weights = np.full((keys.size, self.embedding_dim), np.nan, np.float32)
        return weights, np.full(keys.size, ZERO_ROW, np.uint8)

    def prepare_step(
        self,
        total: GradientTotal,
        strings: dict[int, str],
        time_s: int | None,
        source: torch.optim.Optimizer,
        group: Mapping[str, Any],
    ) -> Step:
        if group.get("weight_decay"):
            raise SpecError(
                "an embedding on shards does not support weight decay, which would change every "
                "row in every step; put its parameters() in a parameter group with weight_decay=0"
            )
        if self.ranks is None and has_other_ranks():
            raise SpecError(
                "several ranks cannot train an embedding on shards separately; wrap its model in "
                "DistributedDataParallel, which sums their gradients"
            )
        self._check_time(time_s)
        return Step(total, strings, time_s, self._optimizer_at(self._steps + 1, source, group))

    def _check_time(self, time_s: int | None) -> None:
        clock = self._tables.clock
        if self._has_ttl and time_s is None and clock.earliest_s is None:
            raise SpecError(
                f"the job's table {self.table_name!r} has a feature with a ttl, but no time; call "
                "set_time(seconds) before each batch's forward pass, or remove the ttl"
            )
        if time_s is not None:
            clock.check(None, time_s)

    def step(self, step: Step) -> None:
        """Record a step that the writer has pushed."""
        self._steps += 1
        self._last_optimizer = step.optimizer
        self._loaded_mark = None

    def assign(self, ids: Ids, weights: F32, *, is_training: bool) -> None:
        clock = self._tables.clock
        batch_s = clock.batch_s if is_training or clock.earliest_s is None else None
        self._check_time(batch_s)
        self._tables.assign(self, ids, weights, batch_s)

    def state(self) -> dict[str, npt.NDArray[Any]]:
        return {"mark": self._progress(self._session.mark()).encode()}

    def load(self, state: State) -> None:
        saved = SavedState.decode(state["mark"])
        if saved.mark is None:
            raise SpecError(
                "it was saved on replicas, so it names no state of the tables; load a checkpoint "
                "of the training loop"
            )

        self._session.restore(saved.mark, self.ranks)
        self._adopt_progress(saved)
        self._resume_schedule(saved.lr, saved.first_lr)

    def _progress(self, mark: str | None) -> SavedState:
        clock = self._tables.clock
        times = clock.trained_s, clock.earliest_s, clock.is_gap_pending
        return SavedState(mark, self._steps, self.lr, self.first_lr, *times)

    def _adopt_progress(self, saved: SavedState) -> None:
        clock = self._tables.clock
        clock.trained_s = saved.trained_s
        clock.earliest_s = saved.earliest_s
        clock.is_gap_pending = saved.is_gap_pending
        self._tables.edits += 1

        self._preview_s = None
        self._steps = saved.steps
        self._last_optimizer = None
        self._loaded_mark = saved.mark

    def set_ranks(self, ranks: Ranks | None) -> None:
        self.ranks = ranks

    def copy_from_first_rank(self, ranks: Ranks) -> None:
        self._session.join(ranks)
        first = ranks.gather(self._progress(self._loaded_mark))[0]
        self._adopt_progress(first)
        self.lr = first.lr
        self.first_lr = first.first_lr

    def describe_steps(self) -> dict[str, Any]:
        description: dict[str, Any] = {"steps": self._steps}
        if self._last_optimizer is not None:
            description |= optimizer_settings(self._last_optimizer)

        self._session.call_or_defer(self._session.catch_up)
        return description | {"the position on the shards": self._session.position}

    def take_failure(self) -> TrilithError | None:
        return self._session.take_failure()
