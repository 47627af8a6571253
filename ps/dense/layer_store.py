"""The interface of the weights and optimizer state that a worker keeps in place of the shards."""

from __future__ import annotations

from typing import TYPE_CHECKING, Protocol

if TYPE_CHECKING:
    from collections.abc import Mapping

    from trilith.base.arrays import F32
    from trilith.ps.messages import DensePull


class LayerStore(Protocol):
    """Whole dense variables and their optimizers, in the host's memory (DenseStore) or on a device.

    A variable's *words* are its flat weights followed by its optimizer state. A store on a device takes gradients and
    returns views as ps.device_array.DeviceArray.
    """

    def pull(self, mode: DensePull) -> dict[str, F32]:
        """Return the weights. With "views", the next apply() changes them. With True, they are copies on the host."""
        ...

    def apply(self, grads: Mapping[str, F32]) -> None:
        """Take one optimizer step. `grads` may also have BATCH_SHARE and STEP_SCALES."""
        ...

    def read_words(self, name: str) -> F32:
        """Return a variable's words on the host. The next apply() may change them."""
        ...

    def write_words(self, name: str, words: F32) -> None: ...
