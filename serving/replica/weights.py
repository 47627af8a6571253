"""The weights that a prediction is made with, and where they are read."""

from __future__ import annotations

from typing import TYPE_CHECKING, NamedTuple, Protocol

if TYPE_CHECKING:
    from collections.abc import Callable, Mapping

    from trilith.base.arrays import F32, U64
    from trilith.serving.replica.freshness import ModelVersion


class ModelWeights(NamedTuple):
    """The weights for one forward pass.

    rows: by table, float32[n, width], aligned with the fids asked for. dense: by name, all of one
    version and never changed. unknown: by table, how many of the fids have no row.
    """

    rows: Mapping[str, F32]
    dense: Mapping[str, F32]
    unknown: Mapping[str, int]
    version: ModelVersion


class WeightSource(Protocol):
    """Where a predictor reads: a replica, or one whose rows are held by others too (serving.sharded.other_parts)."""

    def read(self, fids: Mapping[str, U64]) -> ModelWeights:
        """Raises PartAwayError or PartBusyError where others do not answer."""
        ...

    def when_ready(self, callback: Callable[[], None]) -> None:
        """Call back when there is a whole model to read; again, where that raises PartAwayError or PartBusyError."""
        ...
