"""PyTorch modules whose features and layers the tests change."""

from __future__ import annotations

from itertools import combinations, pairwise

import numpy as np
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


class Named(nn.Module):
    """Two towers of equal shape, a top and a head for the loss, whose attributes are `layers`."""

    def __init__(self, shapes, layers="a b top head", order="0123", wrap=None, activation="tanh"):
        super().__init__()
        self.names = layers.split()
        self.activation = getattr(torch, activation)
        width = width_of(shapes)
        widths = [(width, 8, 8), (width, 8, 8), (16, 8, 1), (width, 1)]

        for index in map(int, order):
            layer = mlp(*widths[index], norm=True)
            if wrap == "nested":
                layer = nn.Sequential(nn.Identity(), layer)
            elif wrap == "compiled" and index == 2:
                layer = torch.compile(layer, backend="eager")
            self.add_module(self.names[index], layer)

    def forward(self, x):
        first, second, top, _ = map(self.get_submodule, self.names)
        values = joined(x)
        return top(torch.cat([self.activation(first(values)), second(values)], 1)), values

    def loss(self, logits, labels, extras):
        head = self.get_submodule(self.names[3])
        return (logits - labels).square().sum() + head(extras).square().sum()


def compiled_whole(shapes):
    return torch.compile(Named(shapes), backend="eager")


class Buffered(nn.Module):
    """Random buffers of every kind. They are drawn after the first layer, so any edit of it redraws them."""

    def __init__(self, shapes, name="fixed", scale=0.5, seed=None, skipped=0):
        super().__init__()
        if seed is not None:
            torch.manual_seed(seed)
        torch.rand(skipped)
        self.first = nn.Linear(width_of(shapes), 16)
        self.out = nn.Linear(300, 1)

        fixed = nn.Module()
        fixed.register_buffer("projection", torch.randn(16, 300) / 4)
        fixed.register_buffer("order", torch.randperm(16))
        fixed.register_buffer("multipliers", torch.randint(1 << 61, (16,)))
        fixed.register_buffer("mask", torch.rand(16) < 0.7)
        fixed.register_buffer("floor", torch.where(torch.rand(16) < 0.5, -torch.inf, 0))
        fixed.register_buffer("scale", torch.tensor(scale))
        self.add_module(name, fixed)
        self.name = name

    def forward(self, x):
        fixed = self.get_submodule(self.name)
        hidden = self.first(joined(x))[:, fixed.order].maximum(fixed.floor)
        hidden = hidden * fixed.mask * (fixed.multipliers % 3) * fixed.scale
        return self.out((hidden @ fixed.projection).sin())


class Fourier(nn.Module):
    """A random projection of the inputs, and a buffer with the position of one feature."""

    def __init__(self, shapes):
        super().__init__()
        projection = np.random.default_rng(0).normal(size=(width_of(shapes), 8))
        self.register_buffer("projection", torch.tensor(projection) / 4)
        self.register_buffer("item", torch.tensor([shapes.ids.index("item")]))
        self.out = nn.Linear(8 + shapes.dim, 1)

    def forward(self, x):
        waves = (joined(x) @ self.projection).sin()
        return self.out(torch.cat([waves, x.ids[:, self.item].flatten(1)], 1))


class Shuffled(nn.Linear):
    def __init__(self, width):
        super().__init__(width, 3)
        self.register_buffer("order", torch.randint(width, (width,)))

    def forward(self, values):
        return super().forward(values[:, self.order])


class BufferPerFeature(PerFeature):
    def __init__(self, shapes):
        super().__init__(shapes)
        self.own = nn.ModuleList(Shuffled(shapes.dim) for _ in shapes.ids)


class Outputs(nn.Module):
    """One layer for all labels, and a loss that learns their weights."""

    def __init__(self, shapes):
        super().__init__()
        self.mlp = mlp(width_of(shapes), 8, shapes.labels)
        self.spreads = nn.Parameter(torch.zeros(shapes.labels))

    def forward(self, x):
        return self.mlp(joined(x))

    def loss(self, logits, labels):
        return ((logits - labels).square() / self.spreads.exp() + self.spreads).sum()


class Mmoe(nn.Module):
    def __init__(self, shapes):
        super().__init__()
        width = width_of(shapes)
        self.experts = nn.ModuleList(mlp(width, 8, 4) for _ in range(2))
        self.gates = nn.ModuleList(nn.Linear(width, 2) for _ in range(shapes.labels))
        self.towers = nn.ModuleList(mlp(4, 4, 1, norm=True) for _ in range(shapes.labels))

    def forward(self, x):
        outputs = torch.stack([expert(joined(x)) for expert in self.experts], 1)
        mixes = [(gate(joined(x)).softmax(1)[..., None] * outputs).sum(1) for gate in self.gates]
        return torch.cat([tower(mix) for tower, mix in zip(self.towers, mixes, strict=True)], 1)


class Heads(nn.Module):
    """A head for each name, whose width is the name's length."""

    def __init__(self, shapes, heads):
        super().__init__()
        self.shared = nn.Linear(width_of(shapes), 8)
        self.heads = nn.ModuleDict({name: mlp(8, len(name), 1) for name in heads.split()})

    def forward(self, x):
        hidden = self.shared(joined(x))
        return torch.cat([head(hidden) for head in self.heads.values()], 1)


class Adds(Mlp):
    """Adds a term to the logits. A trace cannot reproduce some of the terms."""

    def __init__(self, shapes, term, factor=1.0):
        super().__init__(shapes)
        self.term = getattr(self, term)
        self.factor = factor

    def forward(self, x):
        return super().forward(x)[:, 0] + self.term(x)

    def linear(self, x):
        return x.linear.clamp(max=100 * self.factor)

    def in_place(self, x):
        x.flat.mul_(2)
        total = torch.ones(len(x.flat))
        total += x.flat.sum(1)
        return total

    def one_hot(self, x):
        return nn.functional.one_hot(x.lengths["s1"], 9)[:, 4]

    def branch(self, x):
        return x.linear if x.linear.any() else 0

    def listed(self, x):
        return torch.tensor(x.lengths["s1"].tolist())

    def trimmed(self, x):
        return x.histories["s1"][:, : max(x.lengths["s1"].tolist())].sum((1, 2))

    def packed(self, x):
        rnn = nn.utils.rnn
        packed = rnn.pack_padded_sequence(
            x.histories["s1"], x.lengths["s1"], batch_first=True, enforce_sorted=False
        )
        return rnn.pad_packed_sequence(packed)[0].sum((0, 2))

    def large(self, x):
        table = np.ones(5000, np.float32)
        table[2] = self.factor
        return torch.from_numpy(table)[x.lengths["s1"]]

    def untraceable(self, x):
        if len(x.flat) == 5:
            raise ValueError("five examples")
        return 0
