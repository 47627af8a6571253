"""Dense variables of a checkpoint, fitted to a job whose features are others or in another order.

An axis of a dense variable may consist of named parts: the inputs of a first layer, one part for each
feature. What was learned of a part goes where the job has that part now, with its optimizer state; a part
that is gone is dropped. A new part begins as in a new model if it reads rows, which are close to zero then;
from zero it would learn slowly (added to a DCN-v2 under AdaGrad, a feature that decides the label was of no
use for 60 batches, and so at once). A part that reads a number begins at zero: numbers may be large, and
their weights learn from the first example on.
"""

from __future__ import annotations

from dataclasses import replace
from typing import TYPE_CHECKING

import numpy as np

from trilith.ps.features import renamed_features

if TYPE_CHECKING:
    from collections.abc import Collection, Iterator, Mapping, Sequence

    from trilith.base.arrays import F32, I64
    from trilith.ps.block.block import DenseDelta
    from trilith.ps.dense import DenseSpec, Parts
    from trilith.ps.features import Features
    from trilith.ps.shard_spec import ShardSpec
    from trilith.ps.store.description import DenseDescription, ModelDescription


class PartNames:
    """Which part of the store a part of the job goes on with.

    Renamed features go on with the old one's part, features that are reset with none.
    """

    def __init__(
        self, stored: Features | None, job: Features | None, reset: Collection[str]
    ) -> None:
        self._names: Mapping[str, str] = {}
        if stored is not None and job is not None:
            self._names = renamed_features(stored, job)
        self._reset = frozenset(reset)
        self._numbers = frozenset(one.name for one in job or () if one.slot is None)

    def is_number(self, part: str) -> bool:
        """Whether a part of the job reads a number, and not the rows of a feature."""
        return part.rpartition("\t")[2] in self._numbers

    def before(self, part: str) -> str | None:
        """The name in the store of a part of the job; None: it begins afresh."""
        made, tab, feature = part.rpartition("\t")
        if feature in self._reset:
            return None
        return f"{made}{tab}{self._names.get(feature, feature)}"


# Along one axis: indices of the job's variable, and those of the stored one that go there.
_Axis = tuple["I64", "I64"]


class DenseFit:
    """Fits the dense variables of one checkpoint to a job.

    specs: of any of the job's shards; only their own variables are fitted. A variable that cannot be
    fitted is left as it is: ps.store.description.differences() refuses it.
    """

    def __init__(
        self, stored: ModelDescription, specs: Sequence[ShardSpec], names: PartNames
    ) -> None:
        self._names = names
        self._seed = specs[0].seed if specs else 0
        self._fits: dict[str, tuple[DenseSpec, list[_Axis]]] = {}
        for spec in (variable for shard in specs for variable in shard.dense):
            before = stored.dense.get(spec.name)
            axes = None if before is None else _axes(before, spec, names)
            if before is None or axes is None:
                continue
            extents = zip(before.shape, spec.shape, axes, strict=True)
            if not all(_is_whole(*along) for along in extents):
                self._fits[spec.name] = replace(spec, held=None), axes

    @property
    def changed(self) -> frozenset[str]:
        """Names of the variables that are not taken over as they are."""
        return frozenset(self._fits)

    def __call__(self, name: str, stored: DenseDelta) -> DenseDelta:
        """A stored variable as the job has it; `stored` itself where nothing changed."""
        if name not in self._fits:
            return stored
        spec, axes = self._fits[name]
        into, out_of = (np.ix_(*(axis[side] for axis in axes)) for side in (0, 1))
        begun = self._begun(spec)
        by_element = _states_by_element(spec)
        for new, old in zip(
            _by_element(begun, by_element), _by_element(stored, by_element), strict=True
        ):
            new[into] = old[out_of]
        # The rest is of the variable as a whole, as the number of its steps.
        begun.state[by_element * begun.weights.size :] = stored.state[
            by_element * stored.weights.size :
        ]
        return begun

    def _begun(self, spec: DenseSpec) -> DenseDelta:
        """The variable as it is where nothing has been learned."""
        # Imported here: its kernels take longer to import than an offline command may take in all.
        from trilith.ps.dense import DenseStore

        begun, at_zero = (
            DenseStore([one], self._seed).export()[spec.name]
            for one in (spec, replace(spec, init_scale=None))
        )
        by_element = _states_by_element(spec)
        for axis, parts in enumerate(spec.parts):
            for name, begin, extent in _with_begins(parts or ()):
                if self._names.is_number(name):
                    here = (slice(None),) * axis + (slice(begin, begin + extent),)
                    for new, zero in zip(
                        _by_element(begun, by_element),
                        _by_element(at_zero, by_element),
                        strict=True,
                    ):
                        new[here] = zero[here]
        return begun


def can_fit(stored: DenseDescription, job: DenseDescription, names: PartNames) -> bool:
    """Whether a stored variable can go on as the job's: something of it is kept, and all that is fits."""
    return _axes(stored, job, names) is not None


def _axes(
    stored: DenseDescription, job: DenseSpec | DenseDescription, names: PartNames
) -> list[_Axis] | None:
    """How the stored variable goes into the job's, axis by axis; None: it does not."""
    if len(stored.shape) != len(job.shape):
        return None
    axes = []
    whole = (None,) * len(job.shape)
    for extent_before, extent, before, parts in zip(
        stored.shape, job.shape, stored.parts or whole, job.parts or whole, strict=True
    ):
        if before is None or parts is None:
            if extent_before != extent:
                return None
            axes.append((np.arange(extent), np.arange(extent)))
            continue
        axis = _matched(before, parts, names)
        if axis is None:
            return None
        axes.append(axis)
    return axes


def _matched(stored: Parts, job: Parts, names: PartNames) -> _Axis | None:
    """The indices of the parts that both have; None: there are none, or one has another extent."""
    before = {name: (begin, extent) for name, begin, extent in _with_begins(stored)}
    into, out_of = [], []
    for name, begin, extent in _with_begins(job):
        old = names.before(name)
        if old is None or old not in before:
            continue
        old_begin, old_extent = before[old]
        if extent != old_extent:
            return None
        into.append(np.arange(begin, begin + extent))
        out_of.append(np.arange(old_begin, old_begin + extent))
    if not into:
        return None
    return np.concatenate(into), np.concatenate(out_of)


def _with_begins(parts: Parts) -> Iterator[tuple[str, int, int]]:
    begin = 0
    for name, extent in parts:
        yield name, begin, extent
        begin += extent


def _is_whole(extent_before: int, extent: int, axis: _Axis) -> bool:
    """Whether an axis is taken over as it is."""
    every = np.arange(extent)
    return extent_before == extent and all(np.array_equal(side, every) for side in axis)


def _states_by_element(spec: DenseSpec) -> int:
    """How many states the optimizer keeps for each weight."""
    return spec.optimizer.state_width(3) - spec.optimizer.state_width(2)


def _by_element(variable: DenseDelta, states: int) -> list[F32]:
    """The weights, and every state that the optimizer keeps for each of them, as views of one shape."""
    weights = variable.weights
    kept = variable.state[: states * weights.size].reshape(states, *weights.shape)
    return [weights, *kept]
