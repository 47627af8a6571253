"""Example PyTorch modules for `model: {kind: torch}`. docs/guides/pytorch.md describes their inputs."""

from itertools import pairwise

import torch
from torch import nn


def mlp(*widths):
    """Build an MLP with ReLU activations. The last layer starts at zero, so the untrained MLP outputs zero."""
    layers = []
    for width, out in pairwise(widths):
        layers += [nn.Linear(width, out), nn.ReLU()]
        nn.init.kaiming_uniform_(layers[-2].weight, nonlinearity="relu")
        nn.init.zeros_(layers[-2].bias)
    nn.init.zeros_(layers[-2].weight)
    return nn.Sequential(*layers[:-1])


class DeepFm(nn.Module):
    """DeepFM in PyTorch, equivalent to the built-in `kind: deepfm`."""

    def __init__(self, shapes, hidden=(256, 128)):
        super().__init__()
        self.linear = nn.Parameter(torch.zeros(1 + len(shapes.numbers)))
        self.mlp = mlp(len(shapes.ids) * shapes.dim + len(shapes.numbers), *hidden, 1)

    def forward(self, x):
        pairs = 0.5 * (x.ids.sum(1).square().sum(1) - (x.ids * x.ids).sum((1, 2)))
        deep = self.mlp(torch.cat([x.ids.flatten(1), x.numbers], 1))[:, 0]
        return x.linear + nn.functional.pad(x.numbers, (1, 0), value=1) @ self.linear + pairs + deep


class Ranker(nn.Module):
    """A ranker in which the candidate item attends to the user's history. An MLP combines the result with all other features."""

    def __init__(self, shapes, item, hidden=(64, 32)):
        super().__init__()
        self.item = shapes.ids.index(item)
        self.query = nn.Linear(shapes.dim, shapes.dim)
        width = (len(shapes.ids) + len(shapes.histories)) * shapes.dim
        self.mlp = mlp(
            width + len(shapes.numbers) + sum(shapes.vectors.values()), *hidden, shapes.labels
        )

    def forward(self, x):
        item = x.ids[:, self.item]
        parts = [x.ids.flatten(1), x.numbers, *x.vectors.values()]
        for name, history in x.histories.items():
            fits = (history * self.query(item)[:, None]).sum(2)
            is_padding = torch.arange(fits.shape[1], device=fits.device) >= x.lengths[name][:, None]
            shares = fits.masked_fill(is_padding, -1e9).softmax(1)
            parts.append((shares[:, :, None] * history).sum(1) * item)
        return x.linear[:, None] + self.mlp(torch.cat(parts, 1))
