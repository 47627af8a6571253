"""A seeded synthetic click log on which logistic regression, FM and DeepFM reach clearly different log losses.

The ID columns C1 to C26 follow Zipf's law over vocabularies of about the sizes in Criteo's log, and I1 to I13 are counts.
The logit of a click has three parts, so damage to one part of a model shows in its log loss:

- a weight for each ID, which every model can learn
- products of the factors of two IDs, which need embeddings
- a wave over the sum of four IDs' weights, which needs layers

Only the first 10 ID columns interact, so a narrow log has all three parts too. If there are counts, three of them add
a linear effect and a product.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

import numpy as np
import pyarrow as pa

if TYPE_CHECKING:
    from trilith.base.arrays import F64, I64

TIME, LABEL = "ts", "y"
EVENTS_PER_S = 10_000
_VOCABULARIES = (
    *(4, 20, 100, 300, 600, 1_500, 6_000, 15_000, 100_000, 300_000),
    *(3, 10, 15, 20, 25, 25, 2_000, 3_000, 6_000, 12_000, 150_000),
    *(2_000_000, 5_000_000, 7_000_000, 8_000_000, 10_000_000),
)
# Positions of the ID columns that interact.
_PAIRS, _WAVE = ((0, 5), (1, 4), (2, 6), (3, 4), (1, 7), (0, 8)), (0, 1, 2, 3)
# The factors of an ID are at its rank modulo this prime.
_FACTORS = 65_521


def click_log(examples: int, ids: int = len(_VOCABULARIES), counts: int = 13) -> pa.Table:
    """Return the log in time order. It has 10 to 26 ID columns, and either no counts or at least three."""
    world, traffic = np.random.default_rng(1), np.random.default_rng(2)
    ranks: list[I64] = [
        ((size + 1.0) ** traffic.random(examples)).astype(np.int64) for size in _VOCABULARIES[:ids]
    ]

    def factor(column: int) -> F64:
        """Draw a new factor for each ID of a column, and return its standardized value in each example."""
        values: F64 = world.standard_normal(_FACTORS)[ranks[column] % _FACTORS]
        return (values - float(values.mean())) / float(values.std() or 1)

    phase = sum(map(factor, _WAVE)) / len(_WAVE) ** 0.5
    logits = -1.6 + 0.3 * phase + 0.8 * np.sin(3 * phase)
    for first, second in _PAIRS:
        logits += 0.35 * factor(first) * factor(second)
    for column in range(ids):
        logits += 0.7 / ids**0.5 * factor(column)
    sizes = traffic.standard_normal((counts, examples), np.float32)
    if counts:
        logits += 0.3 * sizes[0] + 0.3 * sizes[1] * sizes[2]
    columns: dict[str, Any] = {
        TIME: 1.7e9 + np.arange(examples) / EVENTS_PER_S,
        LABEL: (traffic.logistic(size=examples) < logits).astype(np.int8),
    }
    for number, column_ranks in enumerate(ranks, 1):
        # An odd multiplier scatters the ranks over 32 bits without collisions.
        columns[f"C{number}"] = (column_ranks + (number << 24)) * 2_654_435_761 % (1 << 32)
    for number, size in enumerate(sizes, 1):
        columns[f"I{number}"] = np.exp(2 + size).astype(np.int32)
    return pa.table(columns)
