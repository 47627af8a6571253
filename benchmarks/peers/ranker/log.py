"""Write the ranker's seeded log, and print its base rate: python -m benchmarks.peers.ranker.log EXAMPLES FOLDER

The 63-bit IDs follow Zipf's law over vocabularies of ten to a million values, and a list has up to ten IDs. A user or an item
always has the same values, and each example is a new visit. The logit of a click is a sum over a fifth of the columns.
"""

from __future__ import annotations

import sys
from pathlib import Path
from typing import TYPE_CHECKING, Any

import numpy as np
import pyarrow as pa
import pyarrow.parquet as pq

from benchmarks.interactions import EVENTS_PER_S
from benchmarks.peers import BATCH
from benchmarks.peers.ranker import HISTORY, HISTORY_LENGTH, LABEL, LISTS, NUMBERS, SPARSE, TIME

if TYPE_CHECKING:
    from trilith.base.arrays import I64

_USERS, _ITEMS, _LONGEST_LIST = 25_000, 60_000, 10
_VOCABULARIES = (10, 40, 200, 1_000, 3_000, 10_000, 50_000, 200_000, 1_000_000)
# Every fifth column adds a term with this standard deviation to the logit.
_USEFUL_EVERY, _EFFECT = 5, 0.14
# An odd multiplier scatters ranks over 63 bits without collisions.
_MULTIPLIER = 6_364_136_223_846_793_005


def ranker_log(examples: int) -> pa.Table:
    """Return the log in time order."""
    rng = np.random.default_rng(1)

    def draw_ranks(vocabulary: int, count: int) -> I64:
        return ((vocabulary + 1.0) ** rng.random(count)).astype(np.int64)

    keys = {
        "user": 1 + rng.integers(_USERS, size=examples),
        "item": draw_ranks(_ITEMS, examples),
        "visit": np.arange(examples),
    }
    owners = {owner: np.unique(key, return_inverse=True) for owner, key in keys.items()}
    columns: dict[str, Any] = {TIME: 1.7e9 + np.arange(examples) / EVENTS_PER_S}
    logits = np.full(examples, -1.6)
    for at, name in enumerate(SPARSE + NUMBERS):
        distinct, owner_of = owners[name.partition("_")[0]]
        count = len(distinct)
        values: Any
        if name in NUMBERS:
            effects = rng.standard_normal(count)
            values = pa.array(np.exp(2 + effects).astype(np.float32))
        else:
            vocabulary = _ITEMS if name == HISTORY else _VOCABULARIES[at % len(_VOCABULARIES)]
            lengths = np.full(count, HISTORY_LENGTH if name == HISTORY else 1)
            if name in LISTS and name != HISTORY:
                lengths = rng.integers(_LONGEST_LIST + 1, size=count)
            offsets = np.append(0, lengths.cumsum())
            ranks = distinct if name.endswith("_id") else draw_ranks(vocabulary, offsets[-1])
            values = pa.array(ranks * _MULTIPLIER & (1 << 63) - 1)
            if name in LISTS:
                values = pa.ListArray.from_arrays(pa.array(offsets, pa.int32()), values)
            if at % _USEFUL_EVERY == 0:
                weights = rng.standard_normal(ranks.max() + 1)[ranks]
                effects = np.diff(np.append(0, weights.cumsum())[offsets])
        columns[name] = values.take(owner_of)
        if at % _USEFUL_EVERY == 0:
            terms = effects[owner_of]
            logits += _EFFECT * (terms - terms.mean()) / (terms.std() or 1)
    return pa.table(columns | {LABEL: (rng.logistic(size=examples) < logits).astype(np.int8)})


def main() -> None:
    """Write the log."""
    log = ranker_log(int(sys.argv[1]))
    pq.write_table(log, Path(sys.argv[2], "log.parquet"), row_group_size=8 * BATCH)
    print(log[LABEL].to_numpy().mean())


if __name__ == "__main__":
    main()
