"""A law of numbers: text is the float that Python reads, to the last bit."""

from __future__ import annotations

import numpy as np
import pyarrow as pa
from hypothesis import example, given
from hypothesis import strategies as st

from trilith.model.columns.numbers import parse_numbers

TEXTS = st.one_of(
    st.floats(allow_nan=False, allow_infinity=False).map(repr),
    st.floats(-1e6, 1e6).map("{:.3f}".format),
    st.integers(-(2**70), 2**70).map(str),
    st.decimals(allow_nan=False, allow_infinity=False, places=4).map(str),
    st.from_regex(r"-?([0-9]{1,20}[.]?[0-9]{0,25}|[.][0-9]{1,25})", fullmatch=True),
)


@given(st.lists(TEXTS), st.integers(1, 100))
@example(["9007199254740992.", "9007199254740993", "0.1", "1e22", "-0", "-.5"], 1)
def test_number_parsing_matches_python_float(texts: list[str], times: int) -> None:
    numbers = parse_numbers(pa.array(texts * times, pa.string()))
    assert numbers.unreadable is None
    expected = np.array([float(text) for text in texts] * times, np.float64)
    assert numbers.values.tobytes() == expected.tobytes()
