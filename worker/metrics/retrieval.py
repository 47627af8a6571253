"""Progressive top-k metrics over all items: hit rate, NDCG and coverage (ADR 0094)."""

from __future__ import annotations

from typing import TYPE_CHECKING, NamedTuple

import numpy as np

if TYPE_CHECKING:
    from trilith.base.arrays import I64, U64


class RetrievalSample(NamedTuple):
    """Top-k results for a sample of a batch's events, computed before training on them."""

    rows: I64  # [m] the sampled examples' indices in the batch
    wanted: U64  # [m] the feature ID of the item that each event had
    top: U64  # [m, k] the model's top k feature IDs, best first, padded with 0
    popular: U64  # [m, k] the same for the "recently popular" baseline
    weight: float  # how many events each sampled event stands for
    items: U64  # the items of all the batch's events, for the denominator of coverage

    def among(self, kept: I64) -> RetrievalSample:
        """Return the sample of a batch that has only the examples with the ascending indices `kept`."""
        is_kept = np.isin(self.rows, kept)
        return self._replace(
            rows=np.searchsorted(kept, self.rows[is_kept]),
            wanted=self.wanted[is_kept],
            top=self.top[is_kept],
            popular=self.popular[is_kept],
        )
