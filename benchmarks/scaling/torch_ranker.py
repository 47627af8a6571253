"""The PyTorch module of the job `torch`: a ranker with attention over a history and 2.7 million dense weights."""

from __future__ import annotations

import importlib
from typing import Any

torch: Any = importlib.import_module("torch")
nn = torch.nn

# The embeddings of the ten ID features, and the user's interest.
_INPUTS = 11
_HIDDEN = 1_024


class Ranker(nn.Module):  # type: ignore[misc,name-defined]  # PyTorch is optional
    """DCN-v2 (Wang et al. 2021) with two cross layers and three hidden layers."""

    def __init__(self, shapes: Any) -> None:
        super().__init__()
        width = _INPUTS * shapes.dim
        self.attention = nn.Sequential(nn.Linear(shapes.dim, 1), nn.Sigmoid())
        self.cross = nn.ModuleList(nn.Linear(width, width) for _ in range(2))
        self.mlp = nn.Sequential(
            *(nn.Linear(width, _HIDDEN), nn.ReLU()),
            *(nn.Linear(_HIDDEN, _HIDDEN), nn.ReLU()),
            *(nn.Linear(_HIDDEN, _HIDDEN), nn.ReLU()),
            nn.Linear(_HIDDEN, 1),
        )

    def forward(self, x: Any) -> Any:
        matches = x.histories["history"] * x.embeddings["item_id"][:, None]
        interest = (self.attention(matches) * matches).sum(1)
        inputs = crossed = torch.cat([x.flat, interest], 1)
        for layer in self.cross:
            crossed = inputs * layer(crossed) + crossed
        return self.mlp(crossed)[:, 0]
