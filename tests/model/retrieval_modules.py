"""Modules whose loss takes `items`."""

import torch
from torch import nn

from trilith.torch import sampled_softmax

CALLS = []


class Dot(nn.Module):
    def __init__(self, shapes, *, in_batch=False):
        super().__init__()
        self.query = nn.Parameter(torch.ones(shapes.dim))
        self.in_batch = in_batch

    def query_vectors(self, x):
        return self.query + x.embeddings["user"]

    def item_vectors(self, x):
        return x.embeddings["item"]

    def forward(self, x):
        return (self.query_vectors(x) * self.item_vectors(x)).sum(1), x

    def loss(self, logits, labels, extras, items):  # noqa: ARG002
        sampled = None if self.in_batch else self.item_vectors(items.sampled)
        queries, vectors = self.query_vectors(extras), self.item_vectors(extras)
        return sampled_softmax(queries, vectors, items.ids, items, sampled) * labels[:, 0]


class Recording(Dot):
    def loss(self, logits, labels, extras, items):
        CALLS.append((labels[:, 0].tolist(), extras.scalars["number"][:, 0].tolist(), items))
        return super().loss(logits, labels, extras, items)


class OnlySampled(Dot):
    """Each sampled item adds 1 to the gradient of its embedding, and 2 to those of its tags."""

    def loss(self, logits, labels, items):  # noqa: ARG002
        x = items.sampled
        return x.embeddings["item"].sum() + 2 * x.histories["tags"].sum() + 1e-9 * logits.sum()


class Reversed(Dot):
    def forward(self, x):
        return -super().forward(x)[0], x
