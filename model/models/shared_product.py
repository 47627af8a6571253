"""The first product of a layer over embeddings, with what a row adds to it computed once a batch."""

from __future__ import annotations

from typing import TYPE_CHECKING, NamedTuple

import numpy as np

from trilith.model.kernels.shares import add_shares, sum_shares

if TYPE_CHECKING:
    from collections.abc import Mapping

    from trilith.base.arrays import F32, I64
    from trilith.model.batch import Inputs
    from trilith.model.features import FeatureLayout
    from trilith.model.scratch import Scratch

# Below this, adding up shares from memory costs what the product would have.
_EXAMPLES_PER_ROW = 6
# In fewer examples hardly any field has ids that come back so often.
_LEAST_EXAMPLES = 256


class _SharedField(NamedTuple):
    """A field whose rows are multiplied once.

    rows: its rows of the table. vectors: float32[u, dim], theirs. lines: its own of the weight matrix. shares: where
    its rows lie in the matrix of shares.
    """

    table: str
    rows: slice
    vectors: F32
    lines: slice
    shares: slice


class SharedProduct:
    """x @ weight, for x = [a vector of dim for each field | dense inputs].

    The product is a sum over fields. Where a batch has few ids of a field, each row is multiplied once, and this
    share is added to every example that has the id. The other fields and the dense inputs are one product over all
    examples. Which are which depends on the batch alone. Shared fields are not in x.
    """

    def __init__(self, layout: FeatureLayout, dim: int, lead: int, scratch: Scratch) -> None:
        """lead: how many floats of a row come before its vector."""
        self._dim, self._lead, self._scratch = dim, lead, scratch
        self._dense_width = layout.dense_width
        self._width = len(layout.fields) * dim + layout.dense_width
        self._in_order = np.arange(len(layout.fields), dtype=np.int64) * dim
        # Of each table, the fields with one fid an example.
        self._single: dict[str, dict[str, int]] = {}
        for f, field in enumerate(layout.fields):
            if field.pooling is None:
                self._single.setdefault(field.table, {})[field.name] = f
        self._shared: list[_SharedField] = []
        self._places = np.empty(0, np.int64)
        self._others = np.empty(0, np.int64)
        self._taught: list[F32] = []

    @property
    def width(self) -> int:
        """How many columns x has for the present batch."""
        return self._width - len(self._shared) * self._dim

    def arrange(self, inputs: Inputs) -> I64:
        """Take the next batch. Returns the column of x at which each field begins, -1 for those not in it."""
        self._shared, places = [], []
        n, dim, begin = inputs.batch.size, self._dim, 0
        for table, fields in self._single.items() if n >= _LEAST_EXAMPLES else ():
            found = inputs.lookups[table].places(list(fields)).reshape(-1, n)
            # Fids are numbered as they first occur, field by field: those of one field are neighbours.
            firsts, lasts = found.min(axis=1).tolist(), found.max(axis=1).tolist()
            for f, own, first, last in zip(fields.values(), found, firsts, lasts, strict=True):
                u = last + 1 - first
                if u * _EXAMPLES_PER_ROW > n:
                    continue
                rows, lines = slice(first, last + 1), slice(f * dim, (f + 1) * dim)
                vectors = inputs.rows[table][rows, self._lead :]
                shares = slice(begin, begin + u)
                self._shared.append(_SharedField(table, rows, vectors, lines, shares))
                places.append(own + (begin - first))
                begin += u
        if not places:
            return self._in_order
        self._places = np.concatenate(places)
        is_other = np.ones(self._width, np.bool_)
        for field in self._shared:
            is_other[field.lines] = False
        self._others = np.flatnonzero(is_other)
        begins = is_other[self._in_order]
        columns = np.full_like(self._in_order, -1)
        columns[begins] = self._in_order[: np.count_nonzero(begins)]
        return columns

    def forward(self, x: F32, weight: F32, out: F32) -> None:
        """out = the vectors of all fields and the dense inputs @ weight.

        x: float32[n, width of x], weight: float32[D, width], out: float32[n, width].
        """
        if not self._shared:
            np.matmul(x, weight, out=out)
            return
        np.matmul(x, weight[self._others], out=out)
        shares = self._shares(weight)
        for field in self._shared:
            np.matmul(field.vectors, weight[field.lines], out=shares[field.shares])
        add_shares(shares.reshape(-1), self._places, weight.shape[1], out.reshape(-1))

    def backward(self, x: F32, weight: F32, dout: F32, dx: F32) -> F32:
        """The gradient by weight, in a new array; that by the vectors in x goes into dx.

        That by dense inputs is left out, and that by shared vectors: see add_to().
        """
        vectors = x.shape[1] - self._dense_width
        if not self._shared:
            np.matmul(dout, weight[:vectors].T, out=dx[:, :vectors])
            return x.T @ dout
        np.matmul(dout, weight[self._others[:vectors]].T, out=dx[:, :vectors])
        dweight = np.empty_like(weight)
        dweight[self._others] = x.T @ dout
        sums = self._shares(weight)
        sum_shares(dout.reshape(-1), self._places, weight.shape[1], sums.reshape(-1))
        for field in self._shared:
            np.matmul(field.vectors.T, sums[field.shares], out=dweight[field.lines])
        self._taught = [sums[field.shares] @ weight[field.lines].T for field in self._shared]
        return dweight

    def add_to(self, grads: Mapping[str, F32], scale: float) -> None:
        """Add the gradients of shared fields' vectors, times scale, to those of rows (by table); after backward()."""
        if self._shared:
            for field, taught in zip(self._shared, self._taught, strict=True):
                grads[field.table][field.rows, self._lead :] += np.float32(scale) * taught

    def _shares(self, weight: F32) -> F32:
        return self._scratch.matrix("shares", self._shared[-1].shares.stop, weight.shape[1])
