"""Shares of rows against NumPy."""

from __future__ import annotations

import numpy as np

from trilith.model.kernels.shares import sum_field_vectors, sum_field_vectors_gradient


def test_sum_field_vectors_and_its_gradient_match_numpy() -> None:
    rng = np.random.default_rng(5)
    for fields, n, u, width in ((1, 1, 1, 1), (3, 40, 7, 16), (2, 33, 5, 37)):
        shares = rng.normal(size=(u, width)).astype(np.float32)
        places = rng.integers(0, u, (fields, n))
        out = rng.normal(size=(n, width)).astype(np.float32)
        expected = out + shares[places].sum(axis=0)
        sum_field_vectors(shares.reshape(-1), places.reshape(-1), width, out.reshape(-1))
        np.testing.assert_allclose(out, expected, rtol=1e-5, atol=1e-5)

        sums = np.full((u, width), np.nan, np.float32)
        expected = np.zeros((u, width))
        np.add.at(expected, places, out)
        sum_field_vectors_gradient(out.reshape(-1), places.reshape(-1), width, sums.reshape(-1))
        np.testing.assert_allclose(sums, expected, rtol=1e-5, atol=1e-5)
