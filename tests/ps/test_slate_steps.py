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
