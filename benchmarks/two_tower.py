"""The PyTorch module of benchmarks.towers."""

from __future__ import annotations

import importlib
from typing import Any

torch: Any = importlib.import_module("torch")
nn, functional = torch.nn, torch.nn.functional


class TwoTower(nn.Module):  # type: ignore[misc,name-defined]  # PyTorch is optional
    """Two MLPs with normalized outputs, trained with an in-batch softmax."""

    def __init__(self, shapes: Any) -> None:
        super().__init__()
        self.user, self.item = (
            nn.Sequential(nn.Linear(inputs * shapes.dim, 128), nn.ReLU(), nn.Linear(128, 64))
            for inputs in (1, 2)
        )

    def query_vectors(self, x: Any) -> Any:
        return 10 * functional.normalize(self.user(x.histories["watched"].mean(1)))

    encode_context = query_vectors

    def item_vectors(self, x: Any) -> Any:
        inputs = torch.cat([x.embeddings["item"], x.embeddings["topic"]], 1)
        return functional.normalize(self.item(inputs))

    def forward(self, x: Any, context: Any) -> Any:
        items = self.item_vectors(x)
        return (context * items).sum(1), (context, items)

    def loss(self, logits: Any, labels: Any, extras: Any) -> Any:
        del logits, labels
        users, items = extras
        return -(users @ items.T).log_softmax(1).diagonal().sum()
