"""Read the embeddings of a request's candidates. The IDs of their shared context are read only once."""

from __future__ import annotations

from typing import TYPE_CHECKING

import numpy as np

from trilith.model.features.candidates import Candidates
from trilith.model.kernels.pooling import POOLING_CODES

if TYPE_CHECKING:
    from trilith.base.arrays import F32
    from trilith.model.features import FeatureSpec
    from trilith.model.features.candidates import FieldIds
    from trilith.model.features.lookup import LookupBuilder
    from trilith.serving.replica.weights import ModelWeights, WeightSource


class CandidateReader:
    """Turns the feature IDs of candidates into the inputs of one model. Thread-safe."""

    def __init__(self, spec: FeatureSpec) -> None:
        self._tables = [*spec.tables]
        poolings = [POOLING_CODES[field.pooling] for field in spec.layout.fields]
        self._poolings = np.array(poolings, np.int64)

    def read(
        self, source: WeightSource, ids: FieldIds, numbers: F32, lookups: LookupBuilder
    ) -> tuple[Candidates, ModelWeights]:
        """Return the model's inputs, with lists pooled, and the weights that they come from.

        numbers: The dense inputs, float32[candidates, width].
        """
        # Entry i of the request has the ID fids[places[i]], and the embedding rows[places[i]].
        fids, places = lookups.unique(ids.entries.fids)

        # With several tables, `rows` is padded to the widest, and `widths` has each table's own width.
        widths = None
        if len(self._tables) == 1:
            weights = source.read({self._tables[0]: fids})
            rows = weights.rows[self._tables[0]]
        else:
            positions = ids.layout.split_by_table(fids)
            weights = source.read({table: fids[indices] for table, indices in positions.items()})
            widths = {table: weights.rows[table].shape[1] for table in positions}
            widest = max(widths.values())
            rows = np.concatenate([_pad_rows(weights.rows[table], widest) for table in positions])

            # Renumbering the IDs by table is cheaper than moving each row to its ID's position.
            order = np.concatenate([*positions.values()])
            # `order` maps new indices to old ones, and `ranks` is its inverse: [2, 0, 1] gives [1, 2, 0].
            ranks = np.empty_like(order)
            ranks[order] = np.arange(len(order))
            fids = fids[order]
            places = ranks[places]

        candidates = Candidates(
            ids.layout,
            ids.size,
            ids.order,
            ids.shared,
            places,
            fids,
            rows,
            numbers,
            weights.dense,
            widths=widths,
        )
        if ids.entries.offsets is not None:
            candidates = candidates.pooled(ids.entries.offsets, self._poolings, ids.entries.weights)
        return candidates, weights


def _pad_rows(rows: F32, width: int) -> F32:
    return rows if rows.shape[1] == width else np.pad(rows, ((0, 0), (0, width - rows.shape[1])))
