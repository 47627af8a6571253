"""A causal Transformer that predicts the next item, like SASRec. next-item.yaml is its job."""

import torch
from torch import nn

from trilith.torch import causal_mask, padding_mask, sampled_softmax


class NextItem(nn.Module):
    def __init__(self, shapes, layers=2):
        super().__init__()
        dim = shapes.dim
        self.scale = dim**0.5
        self.positions = nn.Parameter(0.02 * torch.randn(shapes.histories["history"], dim))
        layer = nn.TransformerEncoderLayer(dim, 1, dim, 0.0, batch_first=True, norm_first=True)
        norm = nn.LayerNorm(dim)
        self.encoder = nn.TransformerEncoder(layer, layers, norm, enable_nested_tensor=False)

    def encode_context(self, x):
        history, lengths = x.histories["history"], x.lengths["history"]
        return self.encoder(self.scale * history + self.positions, causal_mask(history, lengths))

    def query_vectors(self, x):
        return self.encode_context(x)[:, 0]

    def item_vectors(self, x):
        return x.embeddings["item"]

    def forward(self, x, context):
        return (context[:, 0] * self.item_vectors(x)).sum(1), (context, x)

    def loss(self, logits, labels, extras, items):
        states, x = extras
        history = x.histories["history"]
        # A history is newest first, so each entry predicts the one before it, and the first predicts the item.
        vectors = torch.cat([self.item_vectors(x)[:, None], history[:, :-1]], 1)
        ids = torch.cat([items.ids[:, None], items.histories["history"][:, :-1]], 1)
        mask = ~padding_mask(history, x.lengths["history"])
        mask[:, 0] = labels[:, 0] > 0
        sampled = self.item_vectors(items.sampled)
        return sampled_softmax(states[mask], vectors[mask], ids[mask], items, sampled)
