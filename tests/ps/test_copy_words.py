"""The copy that kernels use for rows moves exactly the requested words, at every length."""

from __future__ import annotations

import numba
import numpy as np

from trilith.ps.kernels.intrinsics import copy_words


@numba.njit
def copy(target, target_at, source, source_at, n):
    copy_words(target, target_at, source, source_at, n)


def test_copy_words_matches_slice_assignment() -> None:
    source = np.random.default_rng(0).integers(1, 1 << 32, 80, dtype=np.uint32)
    source[5:8] = 0x7F80_0001  # signaling NaNs keep their bits
    for n in range(70):
        found, expected = np.zeros((2, 80), np.uint32)
        copy(found, 3, source, 5, n)
        expected[3 : 3 + n] = source[5 : 5 + n]
        np.testing.assert_array_equal(found, expected)
