"""Why a logit is what it is: the contribution of each feature, which add up to it.

The contributions are Shapley values (Shapley 1953; for predictions Lundberg & Lee 2017): features are given
to the model one after the other, and each is credited with how the logit moves when it comes. That
depends on who was there before, so it is averaged over orders of the features. Every order is taken both
ways round (Mitchell et al. 2022), so that two features that act as a pair share their effect evenly: for
logistic regression and factorisation machines this is exact. For deep models it is an estimate. The sum is
exact in any case, as the moves of each order add up to the logit.

A feature that is not there reads as an id of which nothing was learned, a row of zeros; a number as one of
which nothing is known (Numeric.unknown).
"""

from __future__ import annotations

from dataclasses import dataclass, replace
from typing import TYPE_CHECKING, Protocol

import numpy as np

from trilith.model.assemble import select
from trilith.model.batch import FidColumn, Inputs, Lookup
from trilith.model.errors import ModelError
from trilith.model.fids import IDENTITY_BITS, IDENTITY_MASK

if TYPE_CHECKING:
    from collections.abc import Sequence

    from trilith.base.arrays import F32, F64, Bool
    from trilith.model.features import FeatureLayout

_ORDERS = 64
# Of one forward pass: with more features than that there are fewer orders, and smaller passes.
_MOST_OCCURRENCES = 1 << 20
# Of all orders one way round, however many ids the example has: about a second. Who sends more than one order takes
# gets no explanation.
_MOST_IN_ALL = 1 << 23
# Orders are taken together up to here: passes of one order cost their Python, during which nobody else is answered.
_AT_ONCE = 1 << 14


@dataclass(frozen=True, slots=True)
class Contribution:
    """What one feature adds to the logit: by itself, and by what it does together with others."""

    feature: str
    alone: float
    together: float

    @property
    def total(self) -> float:
        return self.alone + self.together


@dataclass(frozen=True, slots=True)
class Explanation:
    """logit = baseline + the contributions' totals, but for rounding of float64.

    baseline: the logit where the model knows none of the features. contributions: in the order of the
    features.
    """

    logit: float
    baseline: float
    contributions: tuple[Contribution, ...]


def explain(
    model: Predicts,
    inputs: Inputs,
    layout: FeatureLayout,
    unknown_inputs: F32,
    *,
    orders: int = _ORDERS,
    seed: int = 0,
) -> Explanation:
    """Explain the logit of a single example. inputs: of a batch of size 1; they are not changed.

    unknown_inputs: float32[dense_width], the dense inputs of an example of whose numbers nothing is known.

    orders: how many are drawn, each taken both ways; fewer where the example has tens of thousands of ids. The same
    inputs and seed give the same answer. Raises ModelError where it has too many even for one.
    """
    masked = _Masked(model, inputs, layout, unknown_inputs)
    n = len(masked.names)
    affordable = _MOST_IN_ALL // ((n + 1) * masked.occurrences)
    if affordable == 0:
        raise ModelError(
            f"the example has {masked.occurrences:,} ids, and one of {n} features is explained with at most "
            f"{_MOST_IN_ALL // (n + 1):,}; send shorter lists"
        )
    corners = np.stack([np.zeros(n, np.bool_), np.ones(n, np.bool_)])
    baseline, logit = masked.logits(corners).tolist()
    alone = masked.logits(np.eye(n, dtype=np.bool_)) - baseline
    rng = np.random.default_rng(seed)
    total = np.zeros(n)
    orders = min(orders, affordable, max(1, _MOST_OCCURRENCES // max(1, n * n)))
    # places[order, feature]: when a feature comes.
    places = np.stack([rng.permutation(n) for _ in range(orders)])
    places = np.concatenate([places, n - 1 - places])
    at_once = max(1, _AT_ONCE // ((n + 1) * masked.occurrences))
    for begin in range(0, len(places), at_once):
        some = places[begin : begin + at_once]
        there = some[:, None, :] < np.arange(n + 1)[None, :, None]
        moves = np.diff(masked.logits(there.reshape(-1, n)).reshape(-1, n + 1))
        total += np.take_along_axis(moves, some, axis=1).sum(axis=0)
    total /= 2 * orders
    return Explanation(
        logit=logit,
        baseline=baseline,
        contributions=tuple(
            Contribution(name, float(by_itself), float(whole - by_itself))
            for name, by_itself, whole in zip(masked.names, alone, total, strict=True)
        ),
    )


class Predicts(Protocol):
    """A model, as far as it predicts one label."""

    def forward(self, inputs: Inputs) -> F32:
        """Logits, float32[size]."""
        ...


class _Masked:
    """The logit of one example with some of its features taken away. occurrences: ids that it has."""

    def __init__(
        self, model: Predicts, inputs: Inputs, layout: FeatureLayout, unknown_inputs: F32
    ) -> None:
        self._model = model
        self._inputs = inputs
        self._fields = layout.fields
        self._unknown_inputs = unknown_inputs
        self.occurrences = max(1, sum(len(column.fids) for column in inputs.batch.columns.values()))
        self.names: Sequence[str] = (*(field.name for field in layout.fields), *layout.spans)
        self._sizes = [span.stop - span.start for span in layout.spans.values()]
        # The last row of every table is that of an id of which nothing is known.
        self._rows = {
            table: np.concatenate([rows, np.zeros((1, rows.shape[1]), np.float32)])
            for table, rows in inputs.rows.items()
        }

    def logits(self, there: Bool) -> F64:
        """The logits with the features that are there, bool[k, features]: float64[k]."""
        step = max(1, _MOST_OCCURRENCES // self.occurrences)
        parts = [self._forward(there[at : at + step]) for at in range(0, len(there), step)]
        return np.concatenate(parts).astype(np.float64)

    def _forward(self, there: Bool) -> F32:
        size = len(there)
        batch = select(self._inputs.batch, np.zeros(size, np.int64))
        known = np.repeat(there[:, len(self._fields) :], self._sizes, axis=1)
        columns = {
            field.name: _masked(
                self._inputs.batch.columns[field.name], field.slot, there[:, number]
            )
            for number, field in enumerate(self._fields)
        }
        dense = np.where(known, batch.dense, self._unknown_inputs)
        batch = replace(batch, columns=columns, dense=dense)
        lookups = {}
        for table, lookup in self._inputs.lookups.items():
            inverse = dict(lookup.inverse)
            unknown = len(lookup.fids)
            for number, field in enumerate(self._fields):
                if field.table == table:
                    own = lookup.inverse[field.name]
                    each = np.where(there[:, number, None], own[None, :], unknown)
                    inverse[field.name] = each.reshape(-1)
            lookups[table] = Lookup(lookup.fids, lookup.counts, inverse)
        logits = self._model.forward(Inputs(batch, lookups, self._rows, self._inputs.dense))
        return logits.copy()


def _masked(column: FidColumn, slot: int, there: Bool) -> FidColumn:
    """The ids of a single example as often as there, bool[k], is long; where that is false, an id that nobody has."""
    unknown = np.uint64(slot << IDENTITY_BITS | IDENTITY_MASK)
    fids = np.where(there[:, None], column.fids[None, :], unknown).reshape(-1)
    each = len(column.fids)
    offsets = None if column.offsets is None else np.arange(len(there) + 1, dtype=np.int64) * each
    return FidColumn(fids, offsets)
