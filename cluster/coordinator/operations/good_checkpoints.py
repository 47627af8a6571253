"""Track the guard's last good checkpoint, to which an alarm returns (docs/design/replicas.md#guard)."""

from __future__ import annotations

from collections import deque
from contextlib import suppress
from dataclasses import replace
from typing import TYPE_CHECKING, NamedTuple

from trilith.base.errors import NoCheckpointError
from trilith.cluster.coordinator.operations.snapshot import pin_checkpoint
from trilith.ps.store.lifecycle.snapshots import delete_snapshot
from trilith.ps.store.names import LAST_GOOD

if TYPE_CHECKING:
    from trilith.cluster.coordinator.context import Hold
    from trilith.cluster.coordinator.coordinator import Coordinator
    from trilith.ps.block.block import Cursor
    from trilith.ps.store.manifest import Manifest

# The guard protects up to this many recent checkpoints from pruning, until it knows whether their data was normal.
_MOST_LATER_CHECKPOINTS = 4


class _LaterCheckpoint(NamedTuple):
    """A checkpoint that is not yet known to be good, and the index of the guard window of its newest example."""

    window: int
    at: Cursor


class GoodCheckpoints:
    """The last good checkpoint, and the later ones that may replace it. Only protected() is thread-safe.

    last: The newest checkpoint from before the latest normal guard window, or None if there is none. At first,
        it is the job's newest checkpoint.
    """

    def __init__(self, coordinator: Coordinator) -> None:
        self._coordinator = coordinator
        self._job = coordinator.job
        newest = self._job.store.newest
        self.last = newest.at if newest is not None and newest.includes_all_shards else None
        # These are in order of age, with at most one per guard window.
        self._later: deque[_LaterCheckpoint] = deque()

    def protected(self) -> list[Cursor | None]:
        """Return the checkpoints that pruning must keep."""
        # Pruning calls this from another thread, so iterate over a copy of the deque.
        return [*(at for _, at in tuple(self._later)), self.last]

    def record(self, at: Cursor, window: int, *, is_held: bool) -> None:
        """Record the newest checkpoint, whose newest example lies in the guard window `window`."""
        is_same_window = bool(self._later) and self._later[-1].window == window
        self._later.append(_LaterCheckpoint(window, at))
        if is_same_window:
            del self._later[-2]  # the new entry replaces the previous one
        elif len(self._later) > _MOST_LATER_CHECKPOINTS:
            # The list is full. Normally, keep the oldest checkpoint, because it is the next to be marked as good.
            # During a hold, drop the oldest, because it may have trained on the anomalous data.
            del self._later[0 if is_held else 1]

    def mark_good_before(self, window: int) -> None:
        """Make the newest checkpoint from before a normal guard window the last good one."""
        while self._later and self._later[0].window < window:
            self.last = self._later.popleft().at

    def return_to(self, last: Cursor | None) -> None:
        """Set the last good checkpoint, and forget all later ones."""
        self.last = last
        self._later.clear()

    def read_last(self) -> Manifest | None:
        """Return the manifest of the last good checkpoint, if there is one. Raises StoreError."""
        if self.last is None:
            return None
        return self._job.store.require_store("the guard").manifest_at(self.last.epoch)

    def pin_last(self, hold: Hold) -> None:
        """Replace the snapshot and the hold's checkpoint with the last good checkpoint, if any. Raises StoreError."""
        if self.last is None:
            return
        store = self._job.store.require_store("the guard")
        self.unpin()
        pinned = pin_checkpoint(store, LAST_GOOD, self.last.epoch, self._job.clock)
        self.last = store.manifest_at(pinned.epoch).at
        self._coordinator.holds.set_hold(replace(hold, checkpoint=self.last))

    def unpin(self) -> None:
        """Delete the snapshot `last-good`, if it exists. Raises StoreError."""
        with suppress(NoCheckpointError):
            delete_snapshot(self._job.store.require_store("the guard").location, LAST_GOOD)
