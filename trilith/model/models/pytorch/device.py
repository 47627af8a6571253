"""Choose the device that runs a PyTorch module (docs/guides/pytorch.md#train-on-gpus)."""

from __future__ import annotations

from contextvars import ContextVar
from typing import TYPE_CHECKING, Any, NamedTuple

if TYPE_CHECKING:
    from collections.abc import Callable

    from trilith.model.model import Model


class Placement(NamedTuple):
    """The number of a worker or trial, and on a cluster the GPUs that are reserved for it."""

    number: int = 0
    reserved_gpus: float | None = None

    def make_model(self, make: Callable[[], Model]) -> Model:
        """Create a model whose modules get this placement. The numbers of a trial and its worker add up."""
        token = _placement.set(self._replace(number=self.number + current_placement().number))
        try:
            return make()
        finally:
            _placement.reset(token)

    def choose_device(self, torch: Any, name: str | None, warn: Callable[[str], None]) -> Any:
        """Return the torch.device for model.device. Without an index, workers take the visible GPUs in turn."""
        device = torch.device(name or ("cuda" if torch.cuda.is_available() else "cpu"))
        if device.type == "cpu":
            if self.reserved_gpus and name is None:
                warn(
                    "a worker has reserved a GPU, but trains on the CPU because PyTorch finds none. "
                    "Install PyTorch's CUDA build and the driver on the worker's machine"
                )
            return device

        if self.reserved_gpus == 0:
            warn(
                "a worker trains on a GPU that it has not reserved, so other processes may use it too. "
                "Set cluster.resources.worker.num_gpus: 1, or model.device: cpu"
            )

        backend = getattr(torch, device.type, None)
        if device.index is None and backend:
            return torch.device(device.type, self.number % max(backend.device_count(), 1))
        return device


_placement: ContextVar[Placement] = ContextVar("placement")


def current_placement() -> Placement:
    """Return the placement of the model that this thread is creating."""
    return _placement.get(Placement())
