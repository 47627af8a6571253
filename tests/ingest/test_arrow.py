"""Concatenated batches keep all rows of a column that is too large for 32-bit offsets."""

import numpy as np
import pyarrow as pa
import pytest

from trilith.ingest.arrow import concat_batches
from trilith.model.columns.arrow import to_simplest_type

pytestmark = pytest.mark.system

VALUE_BYTES = 1 << 20
# Together, this many values are just above 2 GiB.
COUNT = 2_050


@pytest.mark.slow
@pytest.mark.parametrize("is_list", [False, True], ids=["strings", "lists with another column"])
def test_column_above_2_gib_keeps_all_its_rows(is_list):
    value = ["x" * VALUE_BYTES] if is_list else "x" * VALUE_BYTES
    values = pa.array([value])
    batches = [pa.record_batch({"n": [n], "text": values}) for n in range(COUNT)]
    if is_list:
        batches[0] = batches[0].append_column("other", pa.array([1]))

    whole = concat_batches(batches)
    assert np.array_equal(whole["n"], np.arange(COUNT))
    assert to_simplest_type(whole["text"].slice(COUNT - 1)).to_pylist() == [value]
