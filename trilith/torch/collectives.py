"""Send Python objects and NumPy arrays between the ranks of a process group."""

from __future__ import annotations

import pickle
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Any, cast

import numpy as np
import torch
import torch.distributed as dist

if TYPE_CHECKING:
    from collections.abc import Sequence

    import numpy.typing as npt

    from trilith.base.arrays import U8

# A table can be larger than a GPU's memory, so it passes through the device in pieces of this size.
_PIECE_BYTES = 1 << 26
# A pickled message starts with its size. Its first round has space for at least a small value.
_SIZE_BYTES = 8
_FEWEST_FIRST_BYTES = 1 << 10
# The sizes of a topic's messages vary with the batches, and padding is cheaper than a second round.
_GROWTH_MARGIN = 1.0625


@dataclass(frozen=True, slots=True)
class Ranks:
    """The ranks of a process group. Every rank must call the same methods in the same order.

    device: The device of the tensors that the group's backend sends.
    """

    group: dist.ProcessGroup
    device: torch.device
    # The size of the first round of each topic's next message. All ranks compute the same sizes.
    _first_bytes: dict[str, int] = field(default_factory=dict, init=False, compare=False)

    @classmethod
    def of(cls, group: dist.ProcessGroup, model_device: torch.device) -> Ranks:
        """Use CPU memory if the group's backend supports it, and otherwise the model's device, as NCCL requires."""
        supports_cpu = "cpu:" in dist.get_backend_config(group)
        return cls(group, torch.device("cpu") if supports_cpu else model_device)

    @property
    def is_first(self) -> bool:
        """Whether this process has rank 0 within the group."""
        return self.group.rank() == 0

    def gather[T](self, value: T, topic: str | None = None) -> list[T]:
        """Return the value of every rank, in the order of the ranks. This rank's own value is not copied.

        All ranks must send the same number of bytes, which they cannot know in advance. They send a first round of an
        agreed size, and a second round only if a value did not fit. PyTorch's all_gather_object() always takes two rounds,
        and uses the current GPU, which may not be the model's.

        topic: Names a recurring message, whose first round then has the size that the previous one needed.
        """
        data = memoryview(pickle.dumps(value, pickle.HIGHEST_PROTOCOL))
        first_bytes = self._first_bytes.get(topic or "", _FEWEST_FIRST_BYTES)
        header = memoryview(len(data).to_bytes(_SIZE_BYTES, "little"))
        parts = self._exchange([header, data[:first_bytes]], _SIZE_BYTES + first_bytes)

        sizes = [int.from_bytes(part[:_SIZE_BYTES].data, "little") for part in parts]
        most_bytes = max([len(data), *sizes])
        if most_bytes > first_bytes:
            rests = self._exchange([data[first_bytes:]], most_bytes - first_bytes)
            parts = np.hstack([parts, rests])
        if topic:
            self._first_bytes[topic] = max(int(most_bytes * _GROWTH_MARGIN), _FEWEST_FIRST_BYTES)

        # Unpickling ignores the padding.
        values = [pickle.loads(part[_SIZE_BYTES:].data) for part in parts]  # noqa: S301
        values.insert(self.group.rank(), value)
        return values

    def from_first[T](self, value: T) -> T:
        """Return the first rank's value. This takes less than half the CPU time of gather()."""
        data = pickle.dumps(value, pickle.HIGHEST_PROTOCOL) if self.is_first else b""
        message = bytearray(len(data).to_bytes(_SIZE_BYTES, "little") + data)

        first_round_bytes = _SIZE_BYTES + _FEWEST_FIRST_BYTES
        message = message.ljust(first_round_bytes, b"\0")
        self._broadcast_in_place(np.frombuffer(message, np.uint8, first_round_bytes))

        # The rest is empty for a small value, and then nothing is sent.
        size = int.from_bytes(message[:_SIZE_BYTES], "little")
        message = message.ljust(_SIZE_BYTES + size, b"\0")
        self._broadcast_in_place(np.frombuffer(message, np.uint8)[first_round_bytes:])
        return value if self.is_first else cast("T", pickle.loads(message[_SIZE_BYTES:]))  # noqa: S301

    def any_at_first(self, flag: bool) -> bool:
        """On the first rank, wait for all ranks and return whether any has set its flag. The others get False at once."""
        sent = self._to_device(bytearray([flag]))
        flags = [torch.empty_like(sent) for _ in range(self.group.size())] if self.is_first else []
        dist.gather(sent, flags or None, dist.get_global_rank(self.group, 0), self.group)
        return any(flags)

    def broadcast(self, arrays: dict[str, npt.NDArray[Any]]) -> dict[str, npt.NDArray[Any]]:
        """Return the first rank's arrays. The other ranks pass an empty dict."""
        layouts = self.from_first(
            {name: (array.shape, array.dtype) for name, array in arrays.items()}
        )

        received = {}
        for name, (shape, dtype) in layouts.items():
            array = np.ascontiguousarray(arrays[name]) if self.is_first else np.empty(shape, dtype)
            self._broadcast_in_place(array.reshape(-1).view(np.uint8))
            received[name] = array
        return received

    def _exchange(self, pieces: Sequence[memoryview], size: int) -> U8:
        """Send some pieces, joined and padded to a size. Return those of the other ranks as uint8[ranks - 1, size].

        With Gloo, an all-gather would take twice the CPU time, because it copies all data through a buffer of its own.
        """
        sizes = [size] * self.group.size()
        sizes[self.group.rank()] = 0
        other_ranks = self.group.size() - 1

        padding = memoryview(bytes(size - sum(map(len, pieces))))
        message = self._to_device(bytearray().join([*pieces, padding]))
        # The message moves to a GPU once, and is copied there for each rank.
        sent = message if other_ranks == 1 else message.repeat(other_ranks)
        received = torch.empty_like(sent)
        dist.all_to_all_single(received, sent, sizes, sizes, self.group)
        return received.numpy(force=True).reshape(other_ranks, size)

    def _broadcast_in_place(self, data: npt.NDArray[np.uint8]) -> None:
        source = dist.get_global_rank(self.group, 0)
        for start in range(0, data.size, _PIECE_BYTES):
            piece = torch.from_numpy(data[start : start + _PIECE_BYTES])
            on_device = piece.to(self.device)
            dist.broadcast(on_device, source, self.group)
            if on_device is not piece:
                piece.copy_(on_device)

    def _to_device(self, data: bytearray) -> torch.Tensor:
        """Return some bytes, at least one, as a tensor. On the CPU, it shares their memory."""
        return torch.frombuffer(data, dtype=torch.uint8).to(self.device)
