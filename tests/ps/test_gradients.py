"""A gradient that cannot be applied is found, whatever it hides among."""

from __future__ import annotations

from typing import TYPE_CHECKING

import numpy as np
import pytest
from hypothesis import given
from hypothesis import strategies as st
from hypothesis.extra import numpy as hnp

from trilith.base.errors import NonFiniteGradientError
from trilith.ps.gradients import GRADIENT_LIMIT, check_gradient

if TYPE_CHECKING:
    from trilith.base.arrays import F32

floats = hnp.arrays(
    np.float32, hnp.array_shapes(max_dims=2, max_side=20), elements=st.floats(width=32)
)


@given(floats, st.booleans())
def test_only_finite_gradients_within_the_limit_are_accepted(grads: F32, turned: bool) -> None:
    grads = grads.T if turned else grads
    if (np.abs(grads) <= np.float32(GRADIENT_LIMIT)).all():
        check_gradient("here", grads)
        return
    with pytest.raises(NonFiniteGradientError, match="here"):
        check_gradient("here", grads)


def test_empty_gradients_are_accepted() -> None:
    check_gradient("here", np.empty((0, 4), np.float32))
