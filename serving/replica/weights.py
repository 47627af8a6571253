"""The weights for a prediction, and the interface for reading them."""

from __future__ import annotations

from typing import TYPE_CHECKING, NamedTuple, Protocol

from trilith.base.section import NO_KEYS

if TYPE_CHECKING:
    from collections.abc import Callable, Mapping

    from trilith.base.arrays import F32, U64, Bool
    from trilith.serving.replica.freshness import ModelVersion


class ModelWeights(NamedTuple):
    """The weights for one forward pass.

    rows: float32[n, width] by table, in the order of the requested IDs. unknown: Missing row counts by table.
    dense: Immutable dense variables by name, all from one version.
    found: bool[n] by table, whether each ID has a row. It is empty unless the read was `with_found`.
    """

    rows: Mapping[str, F32]
    dense: Mapping[str, F32]
    unknown: Mapping[str, int]
    version: ModelVersion
    found: Mapping[str, Bool] = NO_KEYS


class WeightSource(Protocol):
    """A predictor's source of weights: a local replica, possibly combined with partitions on other servers."""

    def read(self, fids: Mapping[str, U64]) -> ModelWeights:
        """Read the weights of feature IDs. Raises PartAwayError or PartBusyError if a remote server fails."""
        ...

    def when_ready(self, callback: Callable[[], None]) -> None:
        """Call `callback` once the model is loaded. Retry it if it raises PartAwayError or PartBusyError."""
        ...


class ServedWeights(WeightSource, Protocol):
    """A server's source of weights, which can also report the IDs that have a row."""

    def read(self, fids: Mapping[str, U64], *, with_found: bool = False) -> ModelWeights: ...
