"""PyTorch modules whose losses optimize predictions, a ranking or retrieval."""

import torch
from torch import nn
from torch.nn.functional import binary_cross_entropy_with_logits, cross_entropy, softplus


class Ranker(nn.Module):
    """Sums the weighted `terms` of its loss, and adds `offset` to its logits."""

    def __init__(self, shapes, offset=0.0, **terms):
        super().__init__()
        self.out, self.offset, self.terms = nn.LazyLinear(shapes.labels), offset, terms

    def forward(self, x):
        return x.linear[:, None] + self.out(x.flat) + self.offset

    def loss(self, logits, labels, slates):
        losses = binary_cross_entropy_with_logits(logits, labels, reduction="none")
        z, y, same = logits[:, -1:], labels[:, -1:], slates[:, None] == slates
        terms = {
            "pairs": softplus(z.T - z) * (same & (y > y.T)),
            "reversed": softplus(z - z.T) * (same & (y > y.T)),
            "lists": y * ((z.T - 1e4 * ~same).logsumexp(1, keepdim=True) - z),
            "points": losses[:, 0],
            "focal": losses * (logits.sigmoid() - labels) ** 2,
            "penalty": z**2,
            "absolute": (z - y).abs(),
        }
        return sum(weight * terms[name].sum() for name, weight in self.terms.items())


class Towers(nn.Module):
    def __init__(self, _shapes, sign=1):
        super().__init__()
        self.scale, self.sign = nn.Parameter(torch.tensor(3.0)), sign

    def forward(self, x):
        users, items = self.scale * x.embeddings["user"], x.embeddings["item"]
        return self.sign * (users * items).sum(1), (users, items)

    def loss(self, _logits, _labels, extras):
        users, items = extras
        return cross_entropy(users @ items.T, torch.arange(len(users)), reduction="sum")
