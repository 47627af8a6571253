"""The values that a TableSession returns."""

from __future__ import annotations

from typing import TYPE_CHECKING, NamedTuple

from trilith.cluster.coordinator.loop.reports import FeatureInfo, TableInfo
from trilith.ps.loop import Position

if TYPE_CHECKING:
    from trilith.base.arrays import F32, U8

__all__ = ["FeatureInfo", "Position", "Rows", "TableInfo"]


class Rows(NamedTuple):
    """The weights of n IDs, float32[n, dim], and the kind of each row (ps.kernels.pull), uint8[n]."""

    weights: F32
    kinds: U8
