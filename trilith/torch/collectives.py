"""Send Python objects and NumPy arrays between the ranks of a process group."""

from __future__ import annotations

import pickle
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any

import numpy as np
import torch
import torch.distributed as dist

if TYPE_CHECKING:
    import numpy.typing as npt

# A table can be larger than a GPU's memory, so it passes through the device in pieces of this size.
_PIECE_BYTES = 1 << 26


@dataclass(frozen=True, slots=True)
class Ranks:
    """The ranks of a process group. Every rank must call the same methods in the same order.

    device: The device of the tensors that the group's backend sends.
    """

    group: dist.ProcessGroup
    device: torch.device

    @classmethod
    def of(cls, group: dist.ProcessGroup, model_device: torch.device) -> Ranks:
        """Use CPU memory if the group's backend supports it, and otherwise the model's device, as NCCL requires."""
        supports_cpu = "cpu:" in dist.get_backend_config(group)
        return cls(group, torch.device("cpu") if supports_cpu else model_device)

    @property
    def is_first(self) -> bool:
        """Whether this process has rank 0 within the group."""
        return self.group.rank() == 0

    def gather[T](self, value: T) -> list[T]:
        """Return the value of every rank, in the order of the ranks.

        PyTorch's all_gather_object() is not used, because it takes the current GPU, which may not be the model's.
        """
        data = np.frombuffer(pickle.dumps(value, pickle.HIGHEST_PROTOCOL), np.uint8)
        sizes = self._gather_arrays(np.array([data.size], np.int64))

        # All ranks must send the same number of bytes. Unpickling ignores the padding.
        padded = np.zeros(np.max(sizes), np.uint8)
        padded[: data.size] = data
        return [pickle.loads(part.data) for part in self._gather_arrays(padded)]  # noqa: S301

    def broadcast(self, arrays: dict[str, npt.NDArray[Any]]) -> dict[str, npt.NDArray[Any]]:
        """Return the first rank's arrays. The other ranks pass an empty dict."""
        layouts = self.gather({name: (array.shape, array.dtype) for name, array in arrays.items()})

        received = {}
        for name, (shape, dtype) in layouts[0].items():
            array = np.ascontiguousarray(arrays[name]) if self.is_first else np.empty(shape, dtype)
            self._broadcast_in_place(array.reshape(-1).view(np.uint8))
            received[name] = array
        return received

    def _gather_arrays(self, array: npt.NDArray[Any]) -> list[npt.NDArray[Any]]:
        sent = torch.from_numpy(array).to(self.device)
        parts = [torch.empty_like(sent) for _ in range(self.group.size())]
        dist.all_gather(parts, sent, self.group)
        return [part.numpy(force=True) for part in parts]

    def _broadcast_in_place(self, data: npt.NDArray[np.uint8]) -> None:
        source = dist.get_global_rank(self.group, 0)
        for start in range(0, data.size, _PIECE_BYTES):
            piece = torch.from_numpy(data[start : start + _PIECE_BYTES])
            on_device = piece.to(self.device)
            dist.broadcast(on_device, source, self.group)
            piece.copy_(on_device)
