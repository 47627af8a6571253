"""PyTorch modules for tests: one with all that has a state or draws by chance, and some that are wrong."""

import torch
from torch import nn


class Everything(nn.Module):
    def __init__(self, shapes, dropout=0.1):
        super().__init__()
        self.layers = nn.Sequential(
            nn.LazyLinear(8),
            nn.BatchNorm1d(8, eps=0.1),
            nn.Tanh(),
            nn.Dropout(dropout),
            nn.LayerNorm(8, eps=0.1),
            nn.Linear(8, shapes.labels),
        )
        self.frozen = nn.Linear(shapes.dim, shapes.dim).requires_grad_(False)
        self.scale = nn.Parameter(torch.tensor(0.5))
        self.unused = nn.Parameter(torch.ones(2))
        self.register_buffer("floor", torch.tensor([-torch.inf]))

    def forward(self, x):
        parts = [self.frozen(x.ids).flatten(1), x.numbers, *x.vectors.values()]
        for name, history in x.histories.items():
            parts += [history[:, 0], history.sum(1) / (1 + x.lengths[name][:, None])]
        return x.linear[:, None] + self.scale * self.layers(torch.cat(parts, 1)).maximum(self.floor)


class Does(nn.Module):
    def __init__(self, _, what):
        super().__init__()
        self.what = what

    def forward(self, x):
        if self.what == "branch":
            return x.linear if x.linear.sum() > 0 else -x.linear
        return {"vectors": x.ids[:, 0], "nothing": None}[self.what]
