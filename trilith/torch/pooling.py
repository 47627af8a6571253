"""Pool the bags of all features of one table at once, and hold the result."""

from __future__ import annotations

from dataclasses import dataclass
from functools import cached_property
from typing import TYPE_CHECKING, Any

import numpy as np
import torch
from torch.nn import functional

if TYPE_CHECKING:
    from collections.abc import Iterator, Sequence

    from trilith.torch.bags import FlatBags


@dataclass(frozen=True, eq=False)
class PooledEmbeddings:
    """The result of an EmbeddingBagCollection, with the methods of TorchRec's KeyedTensor. None of them copies.

    `result[feature]` has the shape (examples, dim).
    """

    _values: torch.Tensor
    _dims: dict[str, int]

    def values(self) -> torch.Tensor:
        """Return the embeddings of all features side by side, with shape (examples, the sum of their dims)."""
        return self._values

    def keys(self) -> list[str]:
        """Return the features, in the order of their columns."""
        return list(self._dims)

    def length_per_key(self) -> list[int]:
        """Return the number of columns of each feature."""
        return list(self._dims.values())

    def to_dict(self) -> dict[str, torch.Tensor]:
        """Return the embeddings of each feature."""
        # The backward pass of one split builds one gradient. That of each slice would build a gradient of all columns.
        return dict(zip(self._dims, self._values.split(self.length_per_key(), 1), strict=True))  # type: ignore[no-untyped-call]

    def __getitem__(self, feature: str) -> torch.Tensor:
        return self._by_feature[feature]

    def __iter__(self) -> Iterator[str]:
        return iter(self._dims)

    @cached_property
    def _by_feature(self) -> dict[str, torch.Tensor]:
        with torch.enable_grad():  # later callers may need gradients
            return self.to_dict()


def pool(rows: torch.Tensor, bags: FlatBags, are_means: Sequence[bool]) -> torch.Tensor:
    """Return the pooled embeddings of some features side by side, with shape (examples, features * dim).

    rows: The embedding of each ID, with shape (n, dim).
    bags: The bags of the first feature, followed by those of the next.
    are_means: Whether each feature takes the mean of its bags, and not their sum.
    """
    if bags.weights is not None:
        rows = rows * bags.weights.to(rows)[:, None]

    lengths = bags.all_lengths().reshape(len(are_means), -1)
    sums = _SumBags.apply(rows, torch.from_numpy(lengths.reshape(-1)).to(rows.device))
    pooled: torch.Tensor = sums.view(*lengths.shape, rows.shape[1])

    if any(are_means):
        divisors = np.where(np.array(are_means)[:, None], np.maximum(lengths, 1), 1)
        pooled = pooled / torch.from_numpy(divisors).to(rows)[..., None]
    return pooled.transpose(0, 1).flatten(1)


class _SumBags(torch.autograd.Function):
    """Sums consecutive rows. The backward pass of embedding_bag() would sort its indices, and take several times as long."""

    @staticmethod
    def forward(ctx: Any, rows: torch.Tensor, lengths: torch.Tensor) -> torch.Tensor:
        ctx.save_for_backward(lengths)
        ctx.row_count = len(rows)
        positions = torch.arange(len(rows), device=rows.device)
        starts = lengths.cumsum(0) - lengths
        return functional.embedding_bag(positions, rows.detach(), starts, mode="sum")

    @staticmethod
    def backward(ctx: Any, grad: torch.Tensor) -> tuple[torch.Tensor, None]:
        (lengths,) = ctx.saved_tensors
        return grad.repeat_interleave(lengths, 0, output_size=ctx.row_count), None
