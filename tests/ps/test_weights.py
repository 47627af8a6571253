"""Frozen weights read as the shard did at that moment, whatever it learns after."""

from __future__ import annotations

import numpy as np
import pytest

from tests.ps.shards import SPEC, make_push, make_shard
from trilith.ps.shard.weights import FrozenWeights, create_empty_tables

SLOTS = np.arange(2, dtype=np.uint64) << np.uint64(48)
# With and without a row, of a slot that expires and one that does not.
EVERY = (SLOTS[:, None] | np.arange(150, dtype=np.uint64)).reshape(-1)


@pytest.mark.parametrize("batches", [0, 1, 20])
def test_frozen_weights_are_a_point_in_time_copy(batches: int) -> None:
    shard = make_shard()
    for step in range(batches):
        shard.push(make_push(3, step, step + 1))
        if step == batches // 2:
            shard.begin_seal(0)  # an epoch that is being gathered is in nobody's way
    digest = shard.digest()
    copy = shard.copy_weights(most_rows=1_000)
    assert copy is not None
    assert shard.digest() == digest
    frozen = FrozenWeights([copy], create_empty_tables(SPEC))
    wanted = dict.fromkeys(("linear", "factors"), EVERY)
    rows, dense = shard.pull(wanted), shard.pull_dense()
    for step in range(batches, batches + 10):
        shard.push(make_push(3, step, step + 1))
    found = frozen.pull(wanted)
    for name, expected in rows.items():
        np.testing.assert_array_equal(found.rows[name], expected)
    for name, expected in dense.items():
        np.testing.assert_array_equal(found.dense[name], expected)


def test_a_shard_with_too_many_rows_is_not_copied() -> None:
    shard = make_shard()
    shard.push(make_push(3, 0, 1))
    rows = sum(len(shard.table(table.name)) for table in SPEC.tables)
    assert shard.copy_weights(rows - 1) is None
    assert shard.copy_weights(rows) is not None
