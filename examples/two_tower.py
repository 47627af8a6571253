"""A two-tower model that trains with an in-batch softmax. two-tower.yaml is its job."""

import torch
from torch import nn
from torch.nn.functional import normalize

from trilith.torch import sampled_softmax


def tower(dim):
    return nn.Sequential(nn.Linear(dim, 128), nn.ReLU(), nn.Linear(128, dim))


class TwoTower(nn.Module):
    def __init__(self, shapes, temperature=0.1, decay=0.8):
        super().__init__()
        self.user = tower(shapes.dim)
        self.item = tower(shapes.dim)
        self.temperature = temperature
        recency = decay ** torch.arange(shapes.histories["history"])  # a history is newest first
        self.register_buffer("recency", recency, persistent=False)

    def query_vectors(self, x):
        mean = normalize(self.recency @ x.histories["history"])
        return normalize(mean + self.user(mean)) / self.temperature

    def item_vectors(self, x):
        return normalize(x.embeddings["item"] + self.item(x.embeddings["item"]))

    encode_context = query_vectors

    def forward(self, x, context):
        vectors = self.item_vectors(x)
        return (context * vectors).sum(1), (context, vectors)

    def loss(self, logits, labels, extras, items):
        queries, vectors = extras
        rows = labels[:, 0] > 0  # a log with a label also has items that the user ignored
        return sampled_softmax(queries[rows], vectors[rows], items.ids[rows], items)
