"""The DeepFM of benchmarks.train in plain PyTorch, optimized as PyTorch's documentation recommends.

One sparse embedding holds the rows [w | v] and uses AdaGrad, and the MLP uses fused Adam. IDs are hashed into a
fixed-size table, because PyTorch tables cannot grow. The model reads the same file and uses progressive validation.
"""

from __future__ import annotations

import importlib
import importlib.util
import time
from functools import partial
from itertools import pairwise
from typing import TYPE_CHECKING, Any

import numpy as np
import pyarrow as pa

if TYPE_CHECKING:
    from collections.abc import Sequence
    from pathlib import Path

ROWS = 1 << 20
# An odd number by which ids of one field are spread over the table, and those of the next elsewhere.
_SPREAD = 0x9E3779B1


def is_installed() -> bool:
    """Whether there is a torch to compare with."""
    return importlib.util.find_spec("torch") is not None


class TorchDeepFm:
    """A model and its optimizers.

    dim, hidden: As in DeepFm. bags: Use an EmbeddingBag with one bag per ID. rows: The size of the table.
    """

    def __init__(
        self,
        categories: Sequence[str],
        numbers: Sequence[str],
        dim: int,
        hidden: Sequence[int],
        threads: int = 1,
        *,
        bags: bool = False,
        rows: int = ROWS,
    ) -> None:
        self._torch: Any = importlib.import_module("torch")
        torch, nn = self._torch, self._torch.nn
        torch.set_num_threads(threads)
        torch.manual_seed(0)
        torch.sparse.check_sparse_tensor_invariants.disable()
        self._categories, self._numbers = list(categories), list(numbers)
        self._rows = (partial(nn.EmbeddingBag, mode="sum") if bags else nn.Embedding)(
            rows, 1 + dim, sparse=True
        )
        nn.init.normal_(self._rows.weight, 0.0, 0.01)
        with torch.no_grad():
            self._rows.weight[:, 0] = 0
        self._linear = nn.Linear(len(numbers), 1)
        widths = [len(categories) * dim + len(numbers), *hidden]
        layers: list[Any] = []
        for width, out in pairwise(widths):
            layers += [nn.Linear(width, out), nn.ReLU()]
        self._mlp = nn.Sequential(*layers, nn.Linear(widths[-1], 1, bias=False))
        dense = [*self._linear.parameters(), *self._mlp.parameters()]
        self._optimizers = (
            torch.optim.Adagrad(
                self._rows.parameters(), lr=0.05, initial_accumulator_value=0.1, eps=1e-8
            ),
            torch.optim.Adam(dense, lr=1e-3, fused=True),
        )

    def run(self, arrow: Path, records: int, batch_size: int) -> tuple[float, float]:
        """(seconds, progressive log loss) of one pass over the first records of a file."""
        total = 0.0
        begin = time.perf_counter()
        with pa.memory_map(str(arrow)) as file:
            table = pa.ipc.open_file(file).read_all()
            for at in range(0, records, batch_size):
                batch = table.slice(at, min(batch_size, records - at))
                total += self.learn(batch, "click", batch_size)
        return time.perf_counter() - begin, total / records

    def share_memory(self) -> None:
        """Share the weights and AdaGrad's sums with the processes that are forked afterwards."""
        for part in (self._rows, self._linear, self._mlp, self._optimizers[0]):
            part.share_memory()

    def learn(self, records: pa.Table, label: str, batch_size: int) -> float:
        """Train on the records in batches, and return the sum of their progressive log losses."""
        ids = np.stack([records.column(name).to_numpy() for name in self._categories], axis=1)
        spread = ids.astype(np.int64, copy=False) * _SPREAD + np.arange(ids.shape[1]) * (
            _SPREAD >> 3
        )
        numbers = np.empty((len(ids), len(self._numbers)), np.float32)
        for at, name in enumerate(self._numbers):
            numbers[:, at] = records.column(name).to_numpy()
        labels = records.column(label).to_numpy().astype(np.float32)
        arrays = spread % self._rows.num_embeddings, np.log1p(numbers), labels
        batches = (self._torch.from_numpy(one).split(batch_size) for one in arrays)
        return sum(map(self._step, *batches))

    def _step(self, ids: Any, x: Any, labels: Any) -> float:
        torch, logits = self._torch, self._forward(ids, x)
        # The loss is summed, as for Trilith's embeddings. Adam does not depend on the scale of a gradient.
        loss = torch.nn.functional.binary_cross_entropy_with_logits(logits, labels, reduction="sum")
        for optimizer in self._optimizers:
            optimizer.zero_grad()
        loss.backward()
        for optimizer in self._optimizers:
            optimizer.step()
        return float(loss.detach())

    def _forward(self, ids: Any, x: Any) -> Any:
        rows = self._rows(ids.reshape(-1, 1)).view(*ids.shape, -1)
        weights, vectors = rows[:, :, 0], rows[:, :, 1:]
        sums = vectors.sum(1)
        pairs = 0.5 * ((sums * sums).sum(1) - (vectors * vectors).sum((1, 2)))
        deep = self._mlp(self._torch.cat([vectors.flatten(1), x], 1))[:, 0]
        return self._linear(x)[:, 0] + weights.sum(1) + pairs + deep
