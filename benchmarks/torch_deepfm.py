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
    """One model. dim, hidden: as in DeepFm. bags: whether its rows are an EmbeddingBag, with a bag for each id."""

    def __init__(
        self,
        categories: Sequence[str],
        numbers: Sequence[str],
        dim: int,
        hidden: Sequence[int],
        threads: int = 1,
        *,
        bags: bool = False,
    ) -> None:
        self._torch: Any = importlib.import_module("torch")
        torch, nn = self._torch, self._torch.nn
        torch.set_num_threads(threads)
        torch.manual_seed(0)
        torch.sparse.check_sparse_tensor_invariants.disable()
        self._categories, self._numbers = list(categories), list(numbers)
        self._rows = (partial(nn.EmbeddingBag, mode="sum") if bags else nn.Embedding)(
            ROWS, 1 + dim, sparse=True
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
                total += self._learn(table.slice(at, min(batch_size, records - at)))
        return time.perf_counter() - begin, total / records

    def _learn(self, records: pa.Table) -> float:
        torch = self._torch
        ids = np.stack([records.column(name).to_numpy() for name in self._categories], axis=1)
        spread = (ids * _SPREAD + np.arange(ids.shape[1]) * (_SPREAD >> 3)) % ROWS
        numbers = np.stack([records.column(name).to_numpy() for name in self._numbers], axis=1)
        x = torch.from_numpy(np.log1p(numbers).astype(np.float32))
        labels = torch.from_numpy(records.column("click").to_numpy().astype(np.float32))
        logits = self._forward(torch.from_numpy(spread), x)
        # Summed, as rows get it here; to Adam the scale of a gradient is all one.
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
