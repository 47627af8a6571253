"""The PyTorch module of the large rankers, which Trilith and the peer both train."""

from __future__ import annotations

import importlib
from typing import Any

from benchmarks.peers import DIM, INITIAL_BIAS
from benchmarks.peers.ranker import DCN_LAYERS, NUMBERS, SPARSE

torch: Any = importlib.import_module("torch")
nn = torch.nn


class Dcn(nn.Module):  # type: ignore[misc,name-defined]  # PyTorch is optional
    """DCN-v2 (Wang et al. 2021) with two low-rank cross layers and two hidden layers."""

    def __init__(self, _shapes: object, size: str) -> None:
        super().__init__()
        rank, first, second = DCN_LAYERS[size]
        width = len(SPARSE) * DIM + len(NUMBERS)
        self.cross = nn.ModuleList(
            nn.Sequential(nn.Linear(width, rank, bias=False), nn.Linear(rank, width))
            for _ in range(2)
        )
        hidden = nn.Linear(width, first), nn.ReLU(), nn.Linear(first, second), nn.ReLU()
        self.mlp = nn.Sequential(*hidden, nn.Linear(second, 1))

    def forward(self, x: Any) -> Any:
        inputs = crossed = torch.cat([x.flat, x.numbers], 1)
        for layer in self.cross:
            crossed = inputs * layer(crossed) + crossed
        return INITIAL_BIAS + self.mlp(crossed)[:, 0]
