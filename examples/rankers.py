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


class Din(nn.Module):
    """Deep Interest Network (Zhou et al. 2018), which weights each entry of a sequence by its relevance to the item."""

    def __init__(self, shapes, item, sequence):
        super().__init__()
        self.item, self.sequence = item, sequence
        dim = shapes.dims[item]
        self.relevance = mlp(3 * dim + 1, 16, 1)
        self.mlp = mlp(sum(shapes.dims[name] for name in shapes.ids) + 2 * dim, 64, shapes.labels)

    def forward(self, x):
        item, entries = x.embeddings[self.item], x.histories[self.sequence]
        items = item.unsqueeze(1).expand_as(entries)
        side = x.weights[self.sequence].unsqueeze(2)
        relevance = 1 + self.relevance(torch.cat([entries, items, entries * items, side], 2))
        interest = (relevance * entries).sum(1)  # the padding is zero, so it needs no mask
        return x.linear[:, None] + self.mlp(torch.cat([x.flat, interest, interest * item], 1))


class TwoTasks(nn.Module):
    """Gated experts (MMoE, Ma et al. 2018) for a click and a later action, whose probabilities multiply (ESMM)."""

    def __init__(self, shapes, item, sequence, experts=3, hidden=32):
        super().__init__()
        self.item, self.sequence = item, sequence
        self.encoder = nn.Linear(shapes.dim, shapes.dim)
        width = (len(shapes.ids) + 1) * shapes.dim
        self.experts = nn.Sequential(
            nn.Linear(width, experts * hidden), nn.ReLU(), nn.Unflatten(1, (experts, hidden))
        )
        self.gates = nn.ModuleList(nn.Linear(width, experts) for _ in range(2))
        self.heads = nn.ModuleList(nn.Linear(hidden, 1) for _ in range(2))

    def encode_context(self, x):
        """Encode the user's side, which a server does once for all candidates."""
        return self.encoder(x.histories[self.sequence].sum(1)).tanh()

    def forward(self, x, context):
        inputs = torch.cat([x.flat, context * x.embeddings[self.item]], 1)
        experts = self.experts(inputs)
        click, action = (
            head(torch.einsum("ne,neh->nh", gate(inputs).softmax(1), experts))
            for gate, head in zip(self.gates, self.heads, strict=True)
        )
        return torch.cat([click, torch.logit(click.sigmoid() * action.sigmoid(), eps=1e-6)], 1)

    def loss(self, logits, labels, weights, slates):
        """Add a pairwise term to the log loss, so that a clicked item outranks the others of its slate."""
        pointwise = nn.functional.binary_cross_entropy_with_logits(
            logits, labels, weights, reduction="sum"
        )
        scores, clicks = logits[:, :1], labels[:, :1]
        is_pair = (slates[:, None] == slates) & (clicks > clicks.T) & (weights[:, 0] > 0)
        pairs = nn.functional.softplus(scores.T - scores) * is_pair * weights[:, :1]
        return pointwise + 0.1 * pairs.sum()
