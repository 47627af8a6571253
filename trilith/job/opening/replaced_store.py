"""Wait until a frozen model must be loaded again, because its store was replaced or its records were skipped."""

from __future__ import annotations

from typing import TYPE_CHECKING

from trilith.base.errors import StoreError
from trilith.ps.store.catalog import NewestCheckpointPoller
from trilith.ps.store.lineage import Lineage, StoreReplacedError
from trilith.ps.store.opening import open_location
from trilith.ps.store.records.lease import current_holder
from trilith.ps.store.removals.clean import trained_skips
from trilith.ps.store.removals.skips import NO_SKIPS

if TYPE_CHECKING:
    import threading
    from collections.abc import Callable

    from trilith.base.clock import Clock
    from trilith.job.opening.checkpoint import Checkpoint

_POLL_S = 1.0


class ReplacementWatch:
    """Watches the store at `url`, from which a checkpoint came. Create it before reading the weights. Not thread-safe.

    skips: The store's skipped ranges. Another thread may set them.
    """

    def __init__(
        self, url: str, checkpoint: Checkpoint, clock: Clock, notify: Callable[[str], None]
    ) -> None:
        self.skips = NO_SKIPS
        self._checkpoint = checkpoint
        self._url = url
        self._clock = clock
        self._notify = notify
        self._poller = NewestCheckpointPoller(checkpoint.location)
        self._lineage = Lineage(checkpoint.location, url, applies_updates=False)
        self._lineage.advance(checkpoint.manifest)

    def wait(self, stop: threading.Event) -> bool:
        """Wait until the store has been replaced and no job trains in it, or until the checkpoint is no longer clean.

        A server that switched earlier would freeze at the first checkpoint of the new training run. Returns False if
        `stop` is set first.
        """
        while not stop.wait(_POLL_S):
            try:
                if not self._lineage.is_broken:
                    self._lineage.advance(self._poller.poll())
                    if trained_skips(
                        self._checkpoint.location, self._checkpoint.manifest, self.skips
                    ):
                        return True
                elif self._has_finished_model():
                    return True
            except StoreReplacedError as error:
                self._notify(f"{error}; its new model is served once no job is training in it")
            except StoreError:
                continue  # the weights are in memory, so an outage of the store does not matter
        return False

    def _has_finished_model(self) -> bool:
        location = open_location(self._url)
        has_checkpoint = NewestCheckpointPoller(location).poll() is not None
        return has_checkpoint and current_holder(location, self._clock.now_us()) is None
