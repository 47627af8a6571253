"""Score the candidate items of one request, computing shared features such as the user ID only once."""

from __future__ import annotations

from typing import TYPE_CHECKING, NamedTuple

import numpy as np

from trilith.model.batch import Batch, FidColumn, Inputs, Lookup

if TYPE_CHECKING:
    from collections.abc import Mapping

    from trilith.base.arrays import F32, I64, U64
    from trilith.model.features import FeatureLayout


class Candidates(NamedTuple):
    """The model inputs for the n candidate items of a request, with shared features stored only once.

    Requires a layout with a single embedding table and one feature ID per field.

    order: Field indices (int64[fields]). The first `shared` fields are the same for all candidates.
    places: Indices into `fids` and `rows`: one per shared field, then n for each other field.
    rows: The embeddings (float32[u, width]) of the unique feature IDs in `fids` (uint64[u]).
    numbers: The numeric inputs, float32[n, dense_width].
    """

    layout: FeatureLayout
    size: int
    order: I64
    shared: int
    places: I64
    fids: U64
    rows: F32
    numbers: F32
    dense: Mapping[str, F32]

    @property
    def has_labels(self) -> bool:
        return False

    def fids_of(self, feature: str) -> U64:
        """Return a feature's ID for each candidate, or a single ID if the candidates share it."""
        at = self.order.tolist().index(self.layout.field_names.index(feature))
        if at < self.shared:
            return self.fids[self.places[at], None]
        begin = self.shared + (at - self.shared) * self.size
        return self.fids[self.places[begin : begin + self.size]]

    def with_numbers(self, numbers: F32) -> Candidates:
        return self if numbers is self.numbers else self._replace(numbers=numbers)

    def to_inputs(self) -> Inputs:
        """Expand the candidates into regular inputs for a model's forward(), repeating the shared fields."""
        fields, n, shared = self.layout.fields, self.size, self.shared
        whole = np.empty((len(fields), n), np.int64)
        whole[self.order[:shared]] = self.places[:shared, None]
        whole[self.order[shared:]] = self.places[shared:].reshape(-1, n)
        names = self.layout.field_names
        lookup = Lookup(
            self.fids,
            np.bincount(whole.reshape(-1), minlength=len(self.fids)).astype(np.uint32),
            dict(zip(names, whole, strict=True)),
            whole.reshape(-1),
        )
        columns = {
            name: FidColumn(self.fids[places]) for name, places in zip(names, whole, strict=True)
        }
        batch = Batch(n, columns, self.numbers, np.zeros(n, np.int64))
        table = fields[0].table
        return Inputs(batch, {table: lookup}, {table: self.rows}, self.dense)
