"""Casting text: only the values that cannot be cast become null."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

import pyarrow as pa
import pytest

from trilith.model.columns.arrow import cast_or_null, text_buffers, to_int64_filled

if TYPE_CHECKING:
    import numpy as np

DATE = r"^\d{4}-\d\d-\d\d"


@pytest.mark.parametrize("bad_rows", [[], [0], [16], [0, 7, 8, 16], list(range(17))])
@pytest.mark.parametrize("bad", ["2024-13-01", "soon"])
def test_only_unconvertible_values_become_null(bad_rows: list[int], bad: str) -> None:
    texts = [bad if row in bad_rows else "2024-01-01" for row in range(17)]
    column = pa.array([*texts, None], pa.string())
    cast, failed = cast_or_null(column, pa.timestamp("us"), DATE)
    assert ([] if failed is None else failed.nonzero()[0].tolist()) == bad_rows
    assert [i for i, valid in enumerate(cast.is_valid().to_pylist()) if not valid] == [
        *bad_rows,
        17,
    ]


def test_kernel_input_arrays_are_read_only_for_any_column_source() -> None:
    """Another kind would be compiled when it first comes: a user would wait for seconds."""
    texts = pa.array(["a", "", "12"])
    out = pa.BufferOutputStream()
    batch = pa.record_batch({"x": texts})
    with pa.ipc.new_stream(out, batch.schema) as stream:
        stream.write_batch(batch)
    received = pa.ipc.open_stream(out.getvalue().to_pybytes()).read_next_batch()["x"]
    found: list[np.ndarray[Any, Any]] = [
        array
        for column in (texts, texts.slice(1), received, pa.array(["", ""]))
        for array in text_buffers(column)
    ]
    found += [to_int64_filled(pa.array([1, 2], kind)) for kind in (pa.int64(), pa.int32())]
    assert not any(array.flags.writeable for array in found)
