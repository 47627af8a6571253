"""Adapt a checkpoint's dense variables to a job whose features were added, removed or reordered.

An axis of a dense variable may consist of named parts, such as one per input feature of a first layer. Each
part's weights and optimizer state move to its new position, and removed parts are dropped.

Weights for a new embedding feature get the usual initialization, because they would learn slowly from zero.
Weights for a new numeric feature start at zero, because its values may be large.

A stacked regression keeps the terms of its remaining inputs, whether features or labels changed them.

A Move names a variable's stored source (None for a new variable), and pairs new with stored indexes on each axis. For
example, if the parts [(a, 2), (b, 1)] become [(b, 1), (c, 1), (a, 2)], the new indexes [0, 2, 3] take the stored
indexes [2, 0, 1], and index 1 keeps its initial value. A changed PyTorch module supplies its own moves, and `shifts` to
add to stored weights before they move.
"""

from __future__ import annotations

from dataclasses import replace
from typing import TYPE_CHECKING, NamedTuple, cast

import numpy as np

from trilith.ps.features import renamed_features
from trilith.ps.store.changes.module_change import AxisMatch, ModuleChange, Move

if TYPE_CHECKING:
    from collections.abc import Collection, Iterator, Mapping, Sequence

    from trilith.base.arrays import F32
    from trilith.ps.block.block import DenseDelta
    from trilith.ps.dense.spec import DenseSpec, Parts
    from trilith.ps.features import Features
    from trilith.ps.optimizers import StackedRegression
    from trilith.ps.shard.spec import ShardSpec
    from trilith.ps.store.description import DenseDescription, ModelDescription

REGRESSION = "stacked_regression"
# This factor changes no prediction. Unlike zero, it lets gradients pass through a ReLU that follows.
_NEARLY_ZERO = 1e-8


class PartNames:
    """A lookup of the name under which a checkpoint stores each feature's slice of a dense variable.

    A slice has the name of its feature. If a feature has several slices, a qualifier and a tab precede that name.
    """

    def __init__(
        self, stored: Features | None, job: Features | None, reset: Collection[str]
    ) -> None:
        # This maps the job's name of each renamed feature to its stored name.
        self._names: Mapping[str, str] = {}
        if stored is not None and job is not None:
            self._names = renamed_features(stored, job)
        self._reset = frozenset(reset)
        # A feature without a slot has no embeddings, and is a numeric input.
        self._numbers = frozenset(feature.name for feature in job or () if feature.slot is None)

    def is_numeric_input(self, part: str) -> bool:
        """Return whether a part of a dense variable belongs to a numeric input rather than an embedding."""
        return part.rpartition("\t")[2] in self._numbers

    def stored_name(self, part: str) -> str | None:
        """Return the checkpoint's name for a feature's slice of a dense variable, or None if it is reset."""
        qualifier, tab, feature = part.rpartition("\t")
        if feature in self._reset:
            return None
        return f"{qualifier}{tab}{self._names.get(feature, feature)}"


class _RegressionMove(NamedTuple):
    """A job's regression, with the stored index of each of its inputs, or None for a new one."""

    regression: StackedRegression
    stored_inputs: int
    sources: list[int | None]

    def apply(self, stored: DenseDelta) -> DenseDelta:
        weights, state = self.regression.adopt(
            stored.weights, stored.state, self.stored_inputs, self.sources
        )
        return replace(stored, weights=weights, state=state)


class DenseFit:
    """A callable that adapts a checkpoint's dense variables to the given shards of a job.

    A variable that cannot be adapted is left unchanged, and ps.store.changes.compatibility.find_incompatibilities() rejects it.

    change: The change of a PyTorch module, if any. Its `moves` give the source of each of the job's variables that it
        covers. The stored variables in its `replaced` are used only as such sources.
    """

    def __init__(
        self,
        stored: ModelDescription,
        specs: Sequence[ShardSpec],
        names: PartNames,
        change: ModuleChange | None = None,
    ) -> None:
        change = change or ModuleChange()
        self._replaced = change.replaced
        self._shifts = change.shifts
        self._names = names
        self._migrated = frozenset(stored.old_dense)
        self._seed = specs[0].seed if specs else 0

        # The spec and move of each variable to adapt. `held=None` makes the spec describe the whole variable, not a
        # slice.
        self._fits: dict[str, tuple[DenseSpec, Move]] = {}
        self._regressions: dict[str, _RegressionMove] = {}
        for spec in (variable for shard in specs for variable in shard.dense):
            if move := change.moves.get(spec.name):
                self._fits[spec.name] = replace(spec, held=None), move
            if spec.name in stored.dense and spec.name not in change.replaced:
                self._plan_variable(stored.dense[spec.name], spec)

    def _plan_variable(self, stored: DenseDescription, spec: DenseSpec) -> None:
        """Record how a stored variable's parts move, unless it fits as it is or cannot be adapted."""
        if stored.optimizer == spec.optimizer.name == REGRESSION:
            if moved := _move_regression(stored, spec, self._names):
                self._regressions[spec.name] = moved
            return

        axes = _axis_mappings(stored, spec, self._names)
        if axes is None:
            return
        is_in_place = all(map(_is_identity_mapping, stored.shape, spec.shape, axes, strict=False))
        if spec.name in self._migrated or not is_in_place:
            self._fits[spec.name] = replace(spec, held=None), Move(spec.name, axes, zeroed=[])

    @property
    def changed_variables(self) -> frozenset[str]:
        """The names of the variables that need to be adapted."""
        return frozenset({*self._fits, *self._regressions})

    @property
    def changes_regressions(self) -> bool:
        return bool(self._regressions)

    @property
    def renamed_variables(self) -> frozenset[str]:
        """The names of the variables that take the values of a stored variable with another name."""
        sources = {name: move.source for name, (_, move) in self._fits.items()}
        return frozenset(name for name, source in sources.items() if source not in (None, name))

    def convert(self, stored: Mapping[str, DenseDelta]) -> dict[str, DenseDelta]:
        """Return stored variables in the job's layout. A changed module needs all of its variables at once."""
        stored = dict(stored)
        weights = {name: value.weights for name, value in stored.items()}
        shifts = self._shifts(weights) if self._shifts else {}
        for name in shifts.keys() & stored.keys():
            stored[name] = replace(stored[name], weights=weights[name] + shifts[name])

        dense = {name: value for name, value in stored.items() if name not in self._replaced}
        for name, (spec, move) in self._fits.items():
            if move.source is None:
                dense[name] = self._initial_value(spec, move)
            elif move.source in stored:
                dense[name] = self(name, stored[move.source])
        for name in self._regressions.keys() & stored.keys():
            dense[name] = self(name, stored[name])
        return dense

    def __call__(self, name: str, stored: DenseDelta) -> DenseDelta:
        """Return a stored variable in the job's layout, or `stored` itself if nothing changed."""
        if name in self._regressions:
            return self._regressions[name].apply(stored)
        if name not in self._fits:
            return stored

        spec, move = self._fits[name]
        new_indexes = np.ix_(*(axis.new for axis in move.axes))
        stored_indexes = np.ix_(*(axis.stored for axis in move.axes))
        fitted = self._initial_value(spec, move)
        # Without stored state, only the weights move. The quantiles of earlier releases get empty sketches in this way.
        if not stored.state.size:
            fitted.weights[new_indexes] = stored.weights[stored_indexes]
            return fitted

        fitted_views = _weights_and_state_views(fitted, spec)
        stored_views = _weights_and_state_views(stored, spec)
        for fitted_view, stored_view in zip(fitted_views, stored_views, strict=True):
            fitted_view[new_indexes] = stored_view[stored_indexes]

        # The remaining state, such as the step count, belongs to the whole variable.
        states = _states_per_weight(spec)
        fitted.state[states * fitted.weights.size :] = stored.state[states * stored.weights.size :]
        return fitted

    def _initial_value(self, spec: DenseSpec, move: Move) -> DenseDelta:
        """Return the variable's initial weights and optimizer state.

        The parts that read numeric inputs get no random weights. Explicit initial values, such as those of a PyTorch
        module, are scaled to nearly zero at the indexes in `move.zeroed`.
        """
        # Imported lazily, because loading its kernels is too slow for offline commands.
        from trilith.ps.dense.store import DenseStore

        initial = spec.initial if move.initial is None else move.initial
        if initial is not None:
            initial = initial.reshape(spec.shape).copy()
            spec = replace(spec, initial=initial)
            for axis, indexes in move.zeroed:
                initial.swapaxes(0, axis)[indexes] *= _NEARLY_ZERO

        # Initialize the variable twice, with and without random weights. Numeric inputs take their weights and
        # optimizer state from the second copy.
        variable = DenseStore([spec], self._seed).export()[spec.name]
        zeroed = DenseStore([replace(spec, init_scale=None)], self._seed).export()[spec.name]
        for part_index in self._numeric_parts(spec):
            views = _weights_and_state_views(variable, spec)
            zeroed_views = _weights_and_state_views(zeroed, spec)
            for view, zeroed_view in zip(views, zeroed_views, strict=True):
                view[part_index] = zeroed_view[part_index]
        return variable

    def _numeric_parts(self, spec: DenseSpec) -> Iterator[tuple[slice, ...]]:
        """Yield the index of each part that reads a numeric input, such as [:, begin:end] for a part of axis 1."""
        for axis, parts in enumerate(spec.parts):
            for name, begin, extent in _with_start_offsets(parts or ()):
                if self._names.is_numeric_input(name):
                    yield (slice(None),) * axis + (slice(begin, begin + extent),)


def can_adapt_dense(stored: DenseDescription, job: DenseDescription, names: PartNames) -> bool:
    """Return whether a stored dense variable can be adapted to the job's current features."""
    are_regressions = stored.optimizer == job.optimizer == REGRESSION
    return are_regressions or _axis_mappings(stored, job, names) is not None


def _move_regression(
    stored: DenseDescription, job: DenseSpec, names: PartNames
) -> _RegressionMove | None:
    """Match the inputs of two regressions by name. Return None if the stored one fits as it is."""
    inputs = _regression_inputs(stored.parts)
    positions: dict[str | None, int] = {name: at for at, name in enumerate(inputs)}
    # A new input has no position. Nor has a reset one, whose stored name is None.
    sources = [positions.get(names.stored_name(name)) for name in _regression_inputs(job.parts)]

    state_size = job.optimizer.state_width(job.size)
    has_same_size = stored.shape == job.shape and stored.state_size == state_size
    if has_same_size and sources == [*range(len(inputs))]:
        return None
    return _RegressionMove(cast("StackedRegression", job.optimizer), len(inputs), sources)


def _regression_inputs(axes: Sequence[Parts | None]) -> list[str]:
    """Return the names of a regression's inputs, whose rows lie between its fixed terms and its stumps."""
    if not axes or axes[0] is None:
        return []
    # The first part of the row axis holds the fixed terms, and the last part holds the stumps.
    return [name for name, _ in axes[0][1:-1]]


def _axis_mappings(
    stored: DenseDescription, job: DenseSpec | DenseDescription, names: PartNames
) -> list[AxisMatch] | None:
    """Return the index mapping of each axis, or None if the variable cannot be adapted."""
    if len(stored.shape) != len(job.shape):
        return None

    axes = []
    no_parts = (None,) * len(job.shape)
    for stored_extent, extent, stored_parts, parts in zip(
        stored.shape, job.shape, stored.parts or no_parts, job.parts or no_parts, strict=True
    ):
        # Without named parts on both sides, an axis can only stay as it is.
        if stored_parts is None or parts is None:
            if stored_extent != extent:
                return None
            axes.append(AxisMatch(np.arange(extent), np.arange(extent)))
            continue

        axis = _match_axis(stored_parts, parts, names)
        if axis is None:
            return None
        axes.append(axis)
    return axes


def _match_axis(stored: Parts, job: Parts, names: PartNames) -> AxisMatch | None:
    """Return the new and stored indexes of the parts that both layouts have.

    The result is None if they share no part, or if a shared part has changed its extent.
    """
    stored_ranges = {name: (begin, extent) for name, begin, extent in _with_start_offsets(stored)}
    new_indexes = []
    stored_indexes = []
    for name, begin, extent in _with_start_offsets(job):
        old = names.stored_name(name)
        if old is None or old not in stored_ranges:
            continue
        old_begin, old_extent = stored_ranges[old]
        if extent != old_extent:
            return None
        new_indexes.append(np.arange(begin, begin + extent))
        stored_indexes.append(np.arange(old_begin, old_begin + extent))

    if not new_indexes:
        return None
    return AxisMatch(np.concatenate(new_indexes), np.concatenate(stored_indexes))


def _with_start_offsets(parts: Parts) -> Iterator[tuple[str, int, int]]:
    begin = 0
    for name, extent in parts:
        yield name, begin, extent
        begin += extent


def _is_identity_mapping(extent_before: int, extent: int, axis: AxisMatch) -> bool:
    every = np.arange(extent)
    return extent_before == extent and all(np.array_equal(side, every) for side in axis)


def _states_per_weight(spec: DenseSpec) -> int:
    """Return by how many floats the optimizer state grows with each further weight."""
    # A width of 1 is a special case for the Kalman optimizer, so this compares the widths 2 and 3.
    return spec.optimizer.state_width(3) - spec.optimizer.state_width(2)


def _weights_and_state_views(variable: DenseDelta, spec: DenseSpec) -> list[F32]:
    """Return the weights and each per-weight optimizer state, as views with the same shape."""
    # Imported lazily, because loading its kernels is too slow for offline commands.
    from trilith.ps.optimizers import QuantileSketch

    weights = variable.weights
    states = _states_per_weight(spec)
    if isinstance(spec.optimizer, QuantileSketch):  # its state is stored row by row
        return [weights, *np.moveaxis(variable.state.reshape(*weights.shape, states), -1, 0)]
    # Other optimizers store one whole array after another, and then any state of the whole variable.
    per_weight_states = variable.state[: states * weights.size].reshape(states, *weights.shape)
    return [weights, *per_weight_states]
