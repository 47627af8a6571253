"""Modules with query and item vectors, for the features of tests/e2e/shop.py."""

import torch
from torch import nn


class Towers(nn.Module):
    """The item tower is far from linear, so an estimate from forward() finds other items."""

    def __init__(self, shapes):
        super().__init__()
        self.user, self.item = nn.Linear(2 * shapes.dim, 5), nn.Linear(2 * shapes.dim + 4, 5)

    def query_vectors(self, x):
        mean = x.histories["before"].sum(1) / x.lengths["before"].clamp(min=1)[:, None]
        return self.user(20 * torch.cat([x.embeddings["user"], mean], 1)).tanh().squeeze()

    def item_vectors(self, x):
        parts = x.embeddings["item"], x.embeddings["brand"], x.scalars["price"], x.vectors["look"]
        return (3 * self.item(torch.cat(parts, 1))).sin()

    def forward(self, x):
        products = Towers.query_vectors(self, x) * Towers.item_vectors(self, x)
        return products.sum(1)


class OnlyQuery(Towers):
    item_vectors = None


class OnlyItem(Towers):
    query_vectors = None


class Reads(Towers):
    """Each tower returns the value of an expression."""

    def __init__(self, shapes, query="x.embeddings['user']", item="x.embeddings['item']"):
        super().__init__(shapes)
        self.query_vectors, self.item_vectors = (eval(f"lambda x: {e}") for e in (query, item))  # noqa: S307
