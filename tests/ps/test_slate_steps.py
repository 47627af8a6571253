"""Per-example training predicts a whole slate with the model of the moment at which the slate begins."""

from __future__ import annotations

from dataclasses import replace

import numpy as np
import pytest

from tests.ps import example_streams, kalman_reference

SIZE = 36
LAYOUTS = {
    "adjacent": np.arange(SIZE) // 4,
    "mixed": np.arange(SIZE) // 12 * 3 + np.arange(SIZE) % 3,
    "random": np.random.default_rng(3).integers(0, 20, SIZE),
}
KERNELS = {
    "ftrl": (example_streams.shard_of, example_streams.Stream(1, SIZE, vocabulary=20)),
    # One slate of these examples has more IDs than a run of lookups holds.
    "ftrl_long": (example_streams.shard_of, example_streams.Stream(1, SIZE, longest=1_500)),
    "kalman_fm": (lambda: kalman_reference.shard_of(4), kalman_reference.Log(2, SIZE, True, True)),
}


@pytest.mark.parametrize("layout", LAYOUTS)
@pytest.mark.parametrize("kernel", KERNELS)
def test_examples_are_predicted_with_the_weights_at_the_start_of_their_slate(kernel, layout):
    (new_shard, stream), slates = KERNELS[kernel], LAYOUTS[layout]
    shard, plain = new_shard(), new_shard()
    found = shard.train_examples(replace(stream.examples(0, SIZE), slates=slates))
    for i in range(SIZE):
        first, reference = slates.tolist().index(slates[i]), new_shard()
        if first:
            reference.train_examples(stream.examples(0, first))
        alone = stream.examples(i, i + 1)
        alone = replace(alone, spans=stream.examples(first, first + 1).spans)
        assert found[i] == reference.train_examples(alone)[0], i
    assert (found != plain.train_examples(stream.examples(0, SIZE))).any()
    assert shard.digest() == plain.digest()


def test_a_prediction_never_reads_a_row_that_was_evicted():
    stream = example_streams.Stream(4, 200, longest=6, vocabulary=400)
    slates = np.arange(200) // 2

    def new_shard():
        return example_streams.shard_of(capacity_rows=16, on_full="evict")

    found = new_shard().train_examples(replace(stream.examples(0, 200), slates=slates))
    for first in range(0, 200, 2):
        plain = new_shard()
        if first:  # in one push too, because eviction prefers the rows of earlier pushes
            plain.train_examples(stream.examples(0, first))
        own = stream.examples(first + 1, first + 2)
        bias, *weights = plain.pull_dense()["linear"]
        logit = bias + own.inputs[0] @ weights + plain.table("t").pull(own.fids)[:, 0] @ own.values
        assert found[first + 1] == pytest.approx(1 / (1 + np.exp(-logit)), abs=1e-5)
