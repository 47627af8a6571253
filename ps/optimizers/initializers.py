"""Initializer specs for embedding weights. The kernel is in ps.kernels.initialize."""

from __future__ import annotations

import math
from dataclasses import dataclass
from typing import Literal

from trilith.base.errors import SpecError
from trilith.ps.kernels import initialize

InitializerKind = Literal["zeros", "uniform", "normal"]

_CODES: dict[str, int] = {
    "zeros": initialize.ZEROS,
    "uniform": initialize.UNIFORM,
    "normal": initialize.NORMAL,
}
# Beyond this, dot products of fresh rows overflow float32.
_LARGEST_SCALE = 1e6


@dataclass(frozen=True, slots=True)
class Initializer:
    """A weight initializer: zeros, uniform in (-scale, scale), or normal with standard deviation `scale`.

    Normal values are truncated at 6 * scale. Values depend only on the seed, feature ID and column.
    leading_zeros: The number of leading columns that start at 0, such as the linear weight of an FM.
    """

    kind: InitializerKind = "zeros"
    scale: float = 0.0
    leading_zeros: int = 0

    def __post_init__(self) -> None:
        if self.kind not in _CODES:
            raise SpecError(
                f"unknown initializer kind {self.kind!r}; set it to one of {', '.join(_CODES)}"
            )
        if not math.isfinite(self.scale) or not 0.0 <= self.scale <= _LARGEST_SCALE:
            raise SpecError(
                f"initializer scale is {self.scale!r}; set it between 0 and {_LARGEST_SCALE:g}"
            )
        if self.kind != "zeros" and self.scale == 0.0:
            raise SpecError(
                f"initializer {self.kind} has scale 0; set a scale such as 0.01, or set kind: zeros"
            )
        if self.leading_zeros < 0:
            raise SpecError(
                f"initializer leading_zeros is {self.leading_zeros!r}; set it to 0 or more"
            )

    @property
    def code(self) -> int:
        return _CODES[self.kind]
