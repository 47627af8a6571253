"""PyTorch modules for tests that have their own loss, a context encoder, or embeddings of several sizes."""

import random

import numpy as np
import torch
from torch import nn
from torch.nn.functional import binary_cross_entropy_with_logits, softplus


def log_loss(logits, labels, weights=None, *, reduction):
    """Sum the log loss over the labels, and reduce it over the examples."""
    loss = binary_cross_entropy_with_logits(logits, labels, weights, reduction=reduction)
    return loss * labels.shape[1] if reduction == "mean" else loss


class Plain(nn.Module):
    def __init__(self, shapes, variant=None):
        super().__init__()
        self.out, self.variant = nn.LazyLinear(shapes.labels), variant

    def forward(self, x):
        parts = [*x.embeddings.values(), *(past.sum(1) for past in x.histories.values())]
        return x.linear[:, None] + self.out(torch.cat(parts, 1).tanh())


class Constant(Plain):
    def forward(self, x):
        return 0 * super().forward(x) + 2


class Sigmoid(Plain):
    def forward(self, x):
        logits = super().forward(x)
        if self.variant == "gate":
            return logits * logits.sigmoid()
        if self.variant == "in eval":
            return logits if self.training else logits.sigmoid()
        return torch.stack([logits.sigmoid()[:, 0]], 1).squeeze()


class NoisyLoss(Plain):
    def loss(self, logits, labels):
        draws = {"python": random.random, "numpy": np.random.rand, "torch": lambda: torch.rand(())}
        return log_loss(logits + draws[self.variant](), labels, reduction="sum")


class LogLoss(Plain):
    def loss(self, logits, labels):
        return log_loss(logits, labels, reduction=self.variant)


class WeightedLogLoss(Plain):
    def loss(self, logits, labels, weights):
        return log_loss(logits, labels, weights, reduction=self.variant)


class LossOfExtras(Plain):
    def forward(self, x):
        logits = super().forward(x)
        return logits.detach() + 0 * logits, {"own": logits}

    def loss(self, _logits, labels, weights, extras):
        return log_loss(extras["own"], labels, weights, reduction=self.variant)


class Pairwise(Plain):
    def loss(self, logits, labels, slates):
        is_pair = (slates[:, None] == slates) & (labels > labels.T)
        total = (softplus(logits.T - logits) * is_pair).sum()
        return total / is_pair.sum() if self.variant == "unguarded" else total


class OtherLoss(Plain):
    def loss(self, batch):
        raise AssertionError(batch)


class Encoder(nn.Module):
    """Encodes the user, a number and a history. Each variant of forward() needs the context in another form."""

    def __init__(self, shapes, variant):
        super().__init__()
        self.user, self.out = nn.LazyLinear(shapes.dims["item"]), nn.LazyLinear(1)
        self.variant, self.sizes = variant, []

    def encode_context(self, x):
        user = x.ids[:, 0] if self.variant == "unnamed" else x.embeddings["user"]
        self.sizes.append(user.shape[0])
        parts = [user, x.scalars["age"], x.histories["before"].flatten(1)]
        return {"user": self.user(torch.cat(parts, 1))}

    def forward(self, x, context):
        user, item = context["user"], x.embeddings["item"]
        if self.variant == "copy":
            user = user.view(-1).view(item.shape)
        both = torch.cat([user, item], 1) if self.variant == "expand" else user + item
        return x.linear[:, None] + self.out((both + x.lengths["before"][:, None]).sin())


class ByDomain(Plain):
    def forward(self, x):
        domain = nn.functional.one_hot(x.scalars["domain"][:, 0].long(), 12).float()
        return 0 * super().forward(x) + domain @ torch.arange(12.0)[:, None] / 10


class UnusedExtras(Plain):
    def forward(self, x):
        return super().forward(x), x.flat.square().mean()


class PrivateEncoder(Plain):
    def encode_context(self, flat):
        return flat.sum(1, keepdim=True)

    def forward(self, x, **_options):
        return super().forward(x) + self.encode_context(x.flat)


class RareBranch(Plain):
    def encode_context(self, x):
        return x.embeddings["user"]

    def forward(self, x, context):
        logits, rows = super().forward(x), x.scalars["domain"][:, 0] == 7
        if rows.any():
            logits[rows] += context[rows, :1]
        return logits


class Lookups(nn.Module):
    """Looks up five numbers in a table. Only the last way accepts a negative index."""

    def __init__(self, _shapes, **_arguments):
        super().__init__()

    def forward(self, x):
        table, indexes = torch.tensor([1.0, 10.0, 100.0]), x.numbers.long()
        return (
            x.linear
            + nn.functional.embedding(indexes[:, 0], table[:, None])[:, 0]
            + table.gather(0, indexes[:, 1])
            + torch.index_select(table, dim=0, index=indexes[:, 2])
            + (nn.functional.one_hot(indexes[:, 3], 3) * table).sum(1)
            + table[indexes[:, 4]]
        )


class LogOfPrice(Lookups):
    def forward(self, x):
        [lengths] = x.lengths.values()
        return x.linear / lengths + x.scalars["domain"][:, 0].log()


class RootOfCount(Lookups):
    def forward(self, x):
        [lengths] = x.lengths.values()
        return x.linear / lengths + x.scalars["domain"][:, 0].sqrt()
