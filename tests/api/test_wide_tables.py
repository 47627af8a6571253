"""The work of a call grows linearly with the number of columns."""

import gc
import sys

import numpy as np
import pyarrow as pa
import pytest

from trilith import Model

pytestmark = pytest.mark.system


def count_executed_lines(function, *arguments):
    """Count the lines of Python that a call executes in this thread, including each turn of a loop."""
    count = 0
    earlier = sys.gettrace()

    def trace(*_):
        nonlocal count
        count += 1
        return trace

    # A garbage collection would add hundreds of lines, in the finalizers of objects that earlier tests left behind.
    gc.disable()
    sys.settrace(trace)
    try:
        function(*arguments)
    finally:
        sys.settrace(earlier)
        gc.enable()
    return count


def work(width):
    columns = {f"c{n}": np.arange(8) for n in range(width)}
    model = Model(label="y", features=dict.fromkeys(columns, "categorical"))
    table = pa.table(columns | {"y": np.arange(8) % 2})
    calls = (model.fit, table), (model.predict, columns), (model.predict, table)
    return np.array([count_executed_lines(*call) for call in calls])


def test_work_grows_linearly_with_the_column_count():
    work(2)  # the first calls import modules and load kernels
    narrow, middle, wide = map(work, (60, 110, 160))  # narrower tables get fewer pairs
    assert (wide - middle < 1.05 * (middle - narrow)).all()
