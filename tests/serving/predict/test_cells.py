"""The columns that impressions get from parsed requests hold the values that the requests sent."""

import numpy as np
from hypothesis import given, settings
from hypothesis import strategies as st

from trilith.model.columns.canonical import as_string
from trilith.model.features import Categorical, FeatureSpec
from trilith.serving.predict.cells import WireRequest, cells_to_columns
from trilith.serving.predict.fast_path import FastPathReader
from trilith.serving.requests import row_wise_request

NAMES = ("a", "b", "c")
READER = FastPathReader(
    FeatureSpec(tuple(Categorical(name, name, slot) for slot, name in enumerate(NAMES, 1))), 9, None
)
KINDS = [st.integers(-(1 << 63), (1 << 63) - 1), st.floats(-1e9, 1e9), st.text(max_size=9)]


@st.composite
def requests(draw):
    values = {name: draw(st.sampled_from([*KINDS, st.one_of(KINDS)])) for name in NAMES}
    found = []
    for _ in range(draw(st.integers(1, 3))):
        shared = draw(st.sets(st.sampled_from(NAMES)))
        own = st.fixed_dictionaries({}, optional={n: values[n] for n in NAMES if n not in shared})
        context = {name: draw(values[name]) for name in sorted(shared)}
        found.append((context, draw(st.lists(own, min_size=1, max_size=3))))
    return found


@settings(max_examples=100, deadline=None)
@given(requests(), st.randoms())
def test_columns_hold_the_values_sent(sent, rng):
    parsed = [READER.decode(row_wise_request(*request).SerializeToString()) for request in sent]
    assert all(isinstance(request, WireRequest) for request in parsed)
    shown = [(number, at) for number, request in enumerate(sent) for at in range(len(request[1]))]
    rng.shuffle(shown)
    columns = cells_to_columns(parsed, *np.array(shown).T)
    for name in NAMES:
        expected = [(sent[number][0] | sent[number][1][at]).get(name) for number, at in shown]
        kinds = {type(value) for value in expected if value is not None}
        assert (name in columns) == bool(kinds)
        if kinds:
            columns[name].validate(full=True)
            expected = [as_string(value) for value in expected] if len(kinds) > 1 else expected
            assert columns[name].to_pylist() == expected


def test_context_and_candidate_byte_sizes_are_reported_separately():
    request = row_wise_request({"a": "x" * 200, "b": 7}, [{"c": "y" * 100}] * 4)
    context, candidates = READER.decode(request.SerializeToString()).sizes()
    assert context == 208
    assert 400 < candidates < 800
