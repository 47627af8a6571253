"""PyTorch modules whose features and layers the tests change."""

from __future__ import annotations

from itertools import combinations, pairwise

import torch
from torch import nn


def mlp(*widths, norm=False):
    layers = []
    for width, out in pairwise(widths):
        layers += [nn.Linear(width, out), nn.BatchNorm1d(out) if norm else nn.Identity(), nn.ELU()]
    return nn.Sequential(*layers[:-2])


def width_of(shapes):
    return sum(shapes.dims.values()) + len(shapes.numbers)


def joined(x):
    means = [h.sum(1) / x.lengths[name].clamp(min=1)[:, None] for name, h in x.histories.items()]
    return torch.cat([x.flat, x.numbers, *means], 1)


class Mlp(nn.Module):
    def __init__(self, shapes, hidden=(8, 8), norm=False, first="Identity", approximate=False):
        super().__init__()
        self.first = getattr(nn, first)(width_of(shapes))
        self.mlp = mlp(width_of(shapes), *hidden, 1, norm=norm)
        self.approximate_changes = approximate

    def forward(self, x):
        return self.mlp(self.first(joined(x)))


class Residual(Mlp):
    def __init__(self, shapes):
        super().__init__(shapes)
        self.branch = mlp(width_of(shapes), 8, width_of(shapes))

    def forward(self, x):
        return self.mlp(joined(x) + self.branch(joined(x)))


class Swapped(Mlp):
    def forward(self, x):
        values = joined(x)
        return self.mlp(torch.cat([values[:, 5:], values[:, :5]], 1))


class Reordered(Mlp):
    def forward(self, x):
        return self.mlp(torch.cat([joined(x)[:, x.flat.shape[1] :], x.flat], 1))


class Dcn(nn.Module):
    def __init__(self, shapes, rank=None, norm=False, first="Identity"):
        super().__init__()
        width = width_of(shapes)
        self.first = getattr(nn, first)(width)
        self.cross = nn.ModuleList(
            nn.Sequential(nn.Linear(width, rank, bias=False), nn.Linear(rank, width))
            if rank
            else nn.Linear(width, width)
            for _ in range(2)
        )
        self.deep, self.out = mlp(width, 8, 8, norm=norm), nn.Linear(width + 8, 1)

    def forward(self, x):
        first = crossed = self.first(joined(x))
        for layer in self.cross:
            crossed = first * layer(crossed) + crossed
        return self.out(torch.cat([crossed, self.deep(first).relu_()], 1))


class Din(nn.Module):
    def __init__(self, shapes, norm=False):
        super().__init__()
        self.attention = nn.ModuleDict({n: mlp(4 * shapes.dim, 6, 1) for n in shapes.histories})
        self.mlp = mlp(width_of(shapes), 8, 1, norm=norm)

    def encode_context(self, x):
        lists = x.histories.items()
        return {n: torch.arange(h.shape[1]) >= x.lengths[n][:, None] for n, h in lists}

    def forward(self, x, context):
        pooled = []
        for name, keys in x.histories.items():
            query = x.embeddings["item"][:, None].expand_as(keys)
            scores = self.attention[name](torch.cat([keys, query, keys - query, keys * query], 2))
            weights = scores[..., 0].masked_fill(context[name], -1e4).softmax(1)
            pooled.append((weights[:, None] @ keys)[:, 0])
        return self.mlp(torch.cat([*pooled, x.flat, x.numbers], 1))


class Experts(nn.Module):
    def __init__(self, shapes, norm=False):
        super().__init__()
        width = width_of(shapes)
        self.experts = nn.ModuleList(mlp(width, 8, 4, norm=norm) for _ in range(2))
        self.stacked = nn.Parameter(0.1 * torch.randn(3, width, 4))
        self.gate, self.out = nn.Linear(width, 5), nn.Linear(4, 1)

    def forward(self, x):
        values = joined(x)
        listed = torch.stack([expert(values) for expert in self.experts], 1)
        outputs = torch.cat([listed, torch.einsum("ni,eio->neo", values, self.stacked)], 1)
        return self.out((self.gate(values).softmax(1)[..., None] * outputs).sum(1))


class Routed(Experts):
    def forward(self, x):
        values, mixed = joined(x), x.flat.new_zeros(len(x.flat), 4)
        share, chosen = self.gate(values).softmax(1).topk(3)
        for number, expert in enumerate(self.experts):
            rows, places = torch.where(chosen == number)
            mixed.index_add_(0, rows, expert(values[rows]) * share[rows, places, None])
        return self.out(mixed + (values @ self.stacked).sum(0))


class Dlrm(nn.Module):
    def __init__(self, shapes):
        super().__init__()
        count = len(shapes.ids) + 1
        self.register_buffer("pairs", torch.triu_indices(count, count, 1))
        self.bottom = mlp(len(shapes.numbers), 8, shapes.dim)
        self.top = mlp(self.pairs.shape[1] + shapes.dim, 8, 1)

    def forward(self, x):
        dense = self.bottom(x.numbers)
        fields = torch.cat([dense[:, None], x.ids], 1)
        dots = (fields @ fields.mT)[:, self.pairs[0], self.pairs[1]]
        return self.top(torch.cat([dots, dense], 1))


class FiBiNet(nn.Module):
    def __init__(self, shapes):
        super().__init__()
        self.pairs = [*combinations(range(len(shapes.ids)), 2)]
        self.excite = mlp(len(shapes.ids), 3, len(shapes.ids))
        self.bilinear = nn.ModuleList(nn.Linear(4, 4, bias=False) for _ in self.pairs)
        self.mlp = mlp(2 * len(self.pairs) * shapes.dim, 8, 1)

    def forward(self, x):
        scaled = x.ids * self.excite(x.ids.mean(2)).sigmoid()[..., None]
        layers = [*zip(self.bilinear, self.pairs, strict=True)]
        products = [f(v[:, i]) * v[:, j] for v in (x.ids, scaled) for f, (i, j) in layers]
        return self.mlp(torch.cat(products, 1))


class Cin(nn.Module):
    def __init__(self, shapes):
        super().__init__()
        count = len(shapes.ids)
        self.layers = nn.ModuleList(nn.Conv1d(count * n, 3, 1) for n in (count, 3))

    def forward(self, x):
        hidden = x.ids
        for layer in self.layers:
            hidden = layer(torch.einsum("nhd,nfd->nhfd", hidden, x.ids).flatten(1, 2))
        return hidden.sum((1, 2))


class PerFeature(nn.Module):
    def __init__(self, shapes):
        super().__init__()
        self.own = nn.ModuleList(mlp(shapes.dims[name], 5, 3) for name in shapes.ids)
        self.wide, self.mlp = nn.Linear(len(shapes.numbers), 1), mlp(3 * len(shapes.ids), 8, 1)

    def forward(self, x):
        parts = [f(values) for f, values in zip(self.own, x.embeddings.values(), strict=True)]
        return self.mlp(torch.cat(parts, 1)) + self.wide(x.numbers)


class Encoders(Mlp):
    def __init__(self, shapes, recurrent=False):
        super().__init__(shapes)
        lasts = shapes.histories
        self.places = nn.ModuleDict({name: nn.Embedding(lasts[name], 4) for name in lasts})
        self.encoder = nn.TransformerEncoderLayer(4, 2, 8, batch_first=True)
        self.recurrent = nn.LSTM(4, 4, batch_first=True) if recurrent else None

    def forward(self, x):
        parts = []
        for name, values in x.histories.items():
            places = torch.arange(values.shape[1])
            mask = places >= x.lengths[name].clamp(min=1)[:, None]
            states = self.encoder(values + self.places[name](places), src_key_padding_mask=mask)
            states = self.recurrent(states)[0] if self.recurrent else states
            parts.append((states * values).sum(1))
        return self.mlp(torch.cat([*parts, x.flat, x.numbers], 1))


class AutoInt(nn.Module):
    def __init__(self, shapes, approximate=False):
        super().__init__()
        self.attention = nn.MultiheadAttention(shapes.dim, 2, batch_first=True)
        self.out = nn.Linear(len(shapes.ids) * shapes.dim, 1)
        self.approximate_changes = approximate

    def forward(self, x):
        return self.out((self.attention(x.ids, x.ids, x.ids)[0] + x.ids).flatten(1))


class ByPosition(nn.Module):
    def __init__(self, _):
        super().__init__()
        self.out = nn.Linear(8, 1)

    def forward(self, x):
        return self.out(torch.cat([x.ids[:, 0], x.ids[:, 2]], 1))


class Opaque(Mlp):
    """A product with a constant matrix hides which feature each column has."""

    def __init__(self, shapes, declares=False):
        super().__init__(shapes)
        if declares:
            names = *shapes.ids, *shapes.numbers, *shapes.histories
            self.feature_axes = {("mlp.0.weight", 1): [(n, shapes.dims.get(n, 1)) for n in names]}

    def forward(self, x):
        values = joined(x)
        return self.mlp(values @ torch.eye(values.shape[1]))


class Auxiliary(Mlp):
    def __init__(self, shapes):
        super().__init__(shapes)
        self.head = nn.Linear(width_of(shapes), 1)

    def forward(self, x):
        return super().forward(x), joined(x) if self.training else None

    def loss(self, logits, labels, extras):
        return (logits - labels).square().sum() + self.head(extras).square().sum()


class Penalized(Mlp):
    def loss(self, logits, labels):
        return (logits - labels).square().sum() + sum(p.square().sum() for p in self.parameters())


class Retrieval(Auxiliary):
    def loss(self, logits, labels, extras, items):
        scores = self.mlp(joined(items.sampled))[:, 0] - items.log_q[items.sampled_ids]
        return scores.logsumexp(0) + super().loss(logits, labels, extras)


class Domains(nn.Module):
    """No traced example reaches the tower of the rare domain."""

    def __init__(self, shapes, rare=8):
        super().__init__()
        sizes = {"usual": 8, "rare": rare}
        self.towers = nn.ModuleDict({n: mlp(width_of(shapes), sizes[n], 1) for n in sizes})

    def forward(self, x):
        logits = self.towers["usual"](joined(x))
        if (is_rare := x.embeddings["item"].abs().amax(1) > 1).any():
            logits[is_rare] = self.towers["rare"](joined(x)[is_rare])
        return logits


class Activations(nn.Module):
    def __init__(self, shapes, parts="relu tanh tanh", after="tanh relu"):
        super().__init__()
        self.parts, self.after = parts.split(), after.split()
        self.first, self.out = nn.Linear(width_of(shapes), 12), nn.Linear(12, 1)

    def forward(self, x):
        parts = zip(self.parts, self.first(joined(x)).chunk(3, 1), strict=True)
        values = torch.cat([getattr(part, name)() for name, part in parts], 1)
        for name in self.after:
            values = getattr(values - 0.1, name)()
        return self.out(values)
