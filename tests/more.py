"""Cases of a test that only `make faults` runs; those that always run can show the same faults."""

from __future__ import annotations

from typing import TYPE_CHECKING

import pytest

if TYPE_CHECKING:
    from collections.abc import Iterable

    from _pytest.mark import ParameterSet


def extra_cases(cases: Iterable[object]) -> list[ParameterSet]:
    """Values for pytest.mark.parametrize, beside those that always run; a tuple is one for each of several names."""
    return [
        pytest.param(*(case if isinstance(case, tuple) else (case,)), marks=pytest.mark.more)
        for case in cases
    ]
