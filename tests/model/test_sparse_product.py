"""The backward pass that skips inactive units, against plain matrix products."""

from functools import partial

import numpy as np
import pytest

from trilith.model.models import mlp
from trilith.model.products import FLOAT32


def gradients(backward, n, width, units, share):
    rng = np.random.default_rng(n)
    x, weight, dout = (
        rng.normal(size=shape).astype(np.float32)
        for shape in ((n, width), (width, units), (n, units))
    )
    dout *= rng.random(dout.shape) < share
    dout[n // 2, 0] = np.nan  # a diverged gradient must reach the check that drops its batch
    dx = np.full_like(x, 7)
    np.testing.assert_allclose(backward(x, weight, dout, dx), x.T @ dout, atol=2e-4)
    np.testing.assert_allclose(dx, dout @ weight.T, atol=2e-4)


@pytest.mark.parametrize("share", [0.0, 0.15, 1.0])
@pytest.mark.parametrize("shape", [(2, 64, 2), (240, 128, 37), (301, 256, 128)])
def test_gradients_are_correct_for_any_fraction_of_active_units(shape, share):
    gradients(mlp._sparse_backward, *shape, share)


@pytest.mark.parametrize(
    ("n", "width", "share", "expected"),
    [(300, 64, 0.1, 1), (300, 64, 0.5, 0), (300, 80, 0.1, 0), (64, 64, 0.1, 0)],
)
def test_only_large_sparse_batches_use_the_kernel(monkeypatch, n, width, share, expected):
    calls, kernel = [], mlp.sparse_backward
    monkeypatch.setattr(mlp, "sparse_backward", lambda *given: calls.append(kernel(*given)))
    gradients(partial(mlp.MatrixProduct().backward, products=FLOAT32), n, width, 32, share)
    assert len(calls) == expected
