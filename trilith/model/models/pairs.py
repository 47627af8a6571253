"""The embedding layer of a factorization machine, which computes its linear and pairwise terms.

The sum of <v_f, v_g> over all pairs of fields equals (|sum of v|² - sum of |v|²) / 2. The gathering kernels add each
field's weight minus |v|² / 2 to the logit, and sum the embeddings. add_squares() then adds |sum of v|² / 2.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

import numpy as np

from trilith.base.arrays import as_kernel_input
from trilith.model.kernels.candidates import add_pairs
from trilith.model.kernels.interaction import (
    add_squares,
    gather_pairs,
    pooled_gradient,
    scatter_pairs,
)
from trilith.model.models.embedding import Embedding

if TYPE_CHECKING:
    from trilith.base.arrays import F32, I64
    from trilith.model.batch import Inputs
    from trilith.model.features import FeatureLayout
    from trilith.model.features.candidates import Candidates


class PairEmbedding(Embedding):
    """An FM embedding layer over rows of [weight | embedding]. Multi-valued fields are pooled first."""

    def __init__(self, layout: FeatureLayout, dim: int) -> None:
        super().__init__(layout, dim, lead=True)

    def forward_pairs(self, inputs: Inputs, logits: F32, x: F32, columns: I64) -> F32:
        """Add the linear and pairwise terms to `logits`, and write the embeddings to `x` (float32[n, D]).

        columns: int64[fields], each field's offset in x, or -1 to omit a single-valued field.
        Returns each example's sum of embeddings as a new float32[n, dim] array.
        """
        dim = self._dim
        flat = x.reshape(-1)
        sums = np.zeros((inputs.batch.size, dim), np.float32)
        flat_sums = sums.reshape(-1)

        for table, (names, fields, _) in self._single_fields.items():
            rows = as_kernel_input(inputs.rows[table])
            places = inputs.lookups[table].inverse_index(names)
            # The kernel caches a term for each row, unless there are more rows than IDs, as can happen with lists.
            row_terms = np.empty(len(rows) if len(rows) < len(places) else 0, np.float32)
            field_columns = columns[fields]
            gather_pairs(
                rows.reshape(-1), dim, places, field_columns, row_terms, logits, flat_sums, flat
            )

        self._gather_lists(inputs, columns, logits, flat_sums, flat)
        add_squares(flat_sums, dim, logits)
        return sums

    def add_candidate_logits(
        self, candidates: Candidates, logits: F32, shared: F32, x: F32
    ) -> None:
        """Add the candidates' linear and pairwise terms to `logits` (float32[n]).

        Embeddings are written in candidates.order: shared fields to `shared` (float32[D]), and the others to
        the start of each row of `x` (float32[>= n, E]). An empty array gets none.
        """
        rows = as_kernel_input(candidates.rows)
        if not x.shape[1] and len(shared):  # all inputs are shared, so the kernel copies nothing
            shared[:] = rows[candidates.places, 1:].reshape(-1)
        add_pairs(
            rows.reshape(-1),
            self._dim,
            candidates.places,
            candidates.shared,
            np.empty(len(rows), np.float32),
            np.empty(2 * self._dim, np.float32),
            logits,
            shared,
            x.reshape(-1),
            x.shape[1],
        )

    def backward_pairs(
        self,
        inputs: Inputs,
        dlogits: F32,
        sums: F32,
        x: F32,
        dx: F32,
        columns: I64,
        scale: float = 1.0,
    ) -> dict[str, F32]:
        """Backpropagate through forward_pairs(), and return the row gradients (float32[u, 1 + dim]) by table.

        sums: The result of forward_pairs(), overwritten. dx: float32[n, D], such that `scale` * dx is the
            gradient of x. Its multi-valued columns are overwritten.
        """
        dim = self._dim
        flat = x.reshape(-1)
        flat_dx = dx.reshape(-1)
        times = np.float32(scale)
        inverse_scale = np.float32(1.0 / scale)

        # The pairwise term gives an embedding v the gradient dlogit * (sum of all embeddings - v).
        sums *= dlogits[:, None]
        scaled_sums = sums.reshape(-1)
        grads = {
            table: np.zeros((len(lookup.fids), 1 + dim), np.float32)
            for table, lookup in inputs.lookups.items()
        }

        for table, (names, fields, _) in self._single_fields.items():
            rows = as_kernel_input(inputs.rows[table])
            places = inputs.lookups[table].inverse_index(names)
            field_columns = columns[fields]
            out = grads[table].reshape(-1)
            scatter_pairs(
                dlogits,
                scaled_sums,
                flat_dx,
                times,
                field_columns,
                places,
                rows.reshape(-1),
                dim,
                out,
            )

        # Add the pairwise gradient of each pooled embedding to dx. It is divided by `scale`, because _scatter_lists()
        # multiplies all of dx by `scale`.
        for group in self._pooled_fields.values():
            pooled_gradient(
                dlogits, scaled_sums, flat, columns[group.positions], dim, inverse_scale, flat_dx
            )
        self._scatter_lists(inputs, columns, dlogits, flat_dx, times, grads)
        return grads
