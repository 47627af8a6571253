"""PyTorch modules for tests: one with all that has a state or draws by chance, and some that are wrong."""

import torch
from torch import nn
from torch.nn.utils.rnn import pack_padded_sequence
from torch.utils._pytree import tree_map


class Everything(nn.Module):
    def __init__(self, shapes, dropout=0.1):
        super().__init__()
        self.layers = nn.Sequential(
            nn.LazyLinear(8),
            nn.BatchNorm1d(8, eps=0.1),
            nn.Tanh(),
            nn.Dropout(dropout),
            nn.LayerNorm(8, eps=0.1),
            nn.Linear(8, shapes.labels),
        )
        self.frozen = nn.Linear(shapes.dim, shapes.dim).requires_grad_(False)
        self.scale = nn.Parameter(torch.tensor(0.5))
        self.unused = nn.Parameter(torch.ones(2), requires_grad=False)
        self.register_buffer("floor", torch.tensor([-torch.inf]))

    def forward(self, x):
        parts = [self.frozen(x.ids).flatten(1), x.numbers, *x.vectors.values()]
        for name, history in x.histories.items():
            parts += [history[:, 0], history.sum(1) / (1 + x.lengths[name][:, None])]
        return x.linear[:, None] + self.scale * self.layers(torch.cat(parts, 1)).maximum(self.floor)


class OneLayer(nn.Module):
    def __init__(self, shapes):
        super().__init__()
        self.out = nn.LazyLinear(shapes.labels)

    def forward(self, x):
        return self.out(torch.cat([x.ids.flatten(1), x.numbers], 1))


class Does(nn.Module):
    def __init__(self, _, what):
        super().__init__()
        self.what = what

    def forward(self, x):
        if self.what == "branch":
            return x.linear if x.linear.isfinite().all() else -x.linear
        return {"vectors": x.ids[:, 0], "nothing": None}[self.what]


class Sequence(nn.Module):
    """Summarizes the history `before` in one of the usual ways, or with one of the usual mistakes."""

    def __init__(self, shapes, how, batch_first=True):
        super().__init__()
        self.summarize, dim = getattr(self, how), shapes.dim
        if how in ("attention", "masked_by_values"):
            self.layer = nn.MultiheadAttention(dim, 2, batch_first=batch_first)
        elif how == "transformer":
            layer = nn.TransformerEncoderLayer(dim, 2, 8, batch_first=batch_first)
            self.layer = nn.TransformerEncoder(layer, 1)
        elif how in ("packed", "sorted_only", "recurrent"):
            self.layer = nn.GRU(dim, dim, batch_first=batch_first)
        self.register_buffer("average", torch.zeros(dim))
        self.out = nn.Linear(dim, 1)
        nn.init.zeros_(self.out.weight)

    def forward(self, x):
        read, lengths = x.histories["before"], x.lengths["before"]
        padding = torch.arange(read.shape[1]) >= lengths[:, None]
        logits = x.linear
        logits += self.out(self.summarize(x.ids[:, 1:2], read, lengths, padding)).squeeze()
        return logits

    def attention(self, item, read, _lengths, padding):
        return self.layer(item, read, read, key_padding_mask=padding)[0][:, 0]

    def masked_by_values(self, item, read, lengths, _padding):
        return self.attention(item, read, lengths, (read == 0).all(2))

    def transformer(self, _item, read, _lengths, padding):
        return self.layer(read, src_key_padding_mask=padding).mean(1)

    def packed(self, _item, read, lengths, _padding):
        return self.layer(pack_padded_sequence(read, lengths, True, enforce_sorted=False))[1][0]

    def sorted_only(self, _item, read, lengths, _padding):
        return self.layer(pack_padded_sequence(read, lengths, True))[1][0]

    def recurrent(self, _item, read, _lengths, _padding):
        return self.layer(read)[0][:, -1]

    def mean(self, item, read, lengths, _padding):
        return read.sum(1) / lengths[:, None] * item.squeeze().softmax(1)

    def nan_in_gradient(self, _item, read, lengths, _padding):
        return (read.sum(1) / lengths[:, None]).nan_to_num()

    def unit_entries(self, _item, read, *_):
        return (read / read.norm(dim=2, keepdim=True)).sum(1)

    def trimmed(self, _item, read, lengths, _padding):
        return read[:, : lengths.max()].mean(1)

    def centered(self, item, *_):
        return item[:, 0] - item[:, 0].mean(0)

    def always_dropped(self, item, *_):
        return nn.functional.dropout(item[:, 0])

    def own_average(self, item, *_):
        if self.training:
            self.average.lerp_(item[:, 0].detach().var(0), 0.1)
        return item[:, 0] - self.average


class UnitNumbers(nn.Module):
    def __init__(self, _):
        super().__init__()

    def forward(self, x):
        return x.linear + x.numbers[:, 0] / x.numbers.norm(dim=1)


class Cosine(nn.Module):
    """Scores the cosine of `user` and `item`, whose zeros each variant normalizes in another way."""

    def __init__(self, shapes, how):
        super().__init__()
        self.scale = nn.Parameter(torch.full((1,), 4.0))
        self.bias = nn.Parameter(torch.zeros(shapes.dim))
        self.unit = getattr(self, how)

    def forward(self, x):
        user, item = self.unit(x.embeddings["user"]), self.unit(x.embeddings["item"])
        return self.scale * (user * item).sum(1)

    def with_epsilon(self, vectors):
        return nn.functional.normalize(vectors)

    def without_epsilon(self, vectors):
        return vectors / vectors.norm(dim=1, keepdim=True)

    def with_zero_bias(self, vectors):
        return nn.functional.normalize(vectors + self.bias)


class UnitInputs(nn.Module):
    """Divides some features by their norms."""

    def __init__(self, _, names):
        super().__init__()
        self.names = names
        self.out = nn.LazyLinear(1)

    def forward(self, x):
        inputs = [
            values / values.norm(dim=1, keepdim=True) if name in self.names else values
            for name, values in {**x.embeddings, **x.vectors}.items()
        ]
        return x.linear + self.out(torch.cat(inputs, 1))[:, 0]


class UnitEntries(nn.Module):
    """Divides each entry of the history `before` by its norm, and skips the padding."""

    def __init__(self, shapes):
        super().__init__()
        self.out = nn.Linear(shapes.dim, 1)

    def forward(self, x):
        entries = x.histories["before"]
        is_entry = torch.arange(entries.shape[1]) < x.lengths["before"][:, None]
        norms = torch.where(is_entry, entries.norm(dim=2), 1.0)
        return x.linear + self.out((entries / norms[..., None]).sum(1))[:, 0]


class GuardedNorm(nn.Module):
    """Predicts finite logits for a user of zeros, but their gradient is NaN."""

    def __init__(self, _):
        super().__init__()

    def forward(self, x):
        user = x.embeddings["user"]
        return x.linear + user[:, 0] / user.square().sum(1).sqrt().clamp(min=1e-6)


class Normalized(nn.Module):
    def __init__(self, shapes):
        super().__init__()
        self.norm = nn.BatchNorm1d(len(shapes.numbers))

    def forward(self, x):
        return x.linear + self.norm(x.numbers)[:, 0]


class Partial(nn.Module):
    """Is defined for only some values of the number `domain`."""

    def __init__(self, _, how):
        super().__init__()
        self.how, self.domains = how, nn.Embedding(3, 1)

    def forward(self, x):
        domain = x.scalars["domain"][:, 0]
        if self.how == "index":
            return x.linear + self.domains(domain.long())[:, 0]
        return x.linear + 1 / domain - 0.5 / domain


class Saturates(nn.Module):
    """Takes logarithms of tiny probabilities, and passes the embeddings as a pytree."""

    def __init__(self, _):
        super().__init__()

    def forward(self, x):
        item = tree_map(torch.abs, x.embeddings)["item"]
        product = torch.sigmoid(-20 - item[:, 0]) * item[:, 1].sigmoid()
        return product.logit() + nn.functional.logsigmoid(-200 * item[:, 2])


class TiesWhenTrained(nn.Module):
    """Selects entries of a history by scores that tie only once training has set a buffer."""

    def __init__(self, shapes):
        super().__init__()
        self.top = nn.Linear(shapes.dim, 1)
        self.register_buffer("scores", torch.arange(float(shapes.histories["before"])))

    def forward(self, x):
        if self.training:
            self.scores.zero_()
        return self.top(x.histories["before"][:, self.scores.topk(5).indices].sum(1))
