"""Try a plan on random weights, to choose the weights that start at zero and to compare the logits.

The plan has a *move* for each variable: the stored variable (None for a new one), and the matching indexes. A
*version* is the stored or the job's module, as recorded operations with random weights. Its `first_results` lists the
variables that those operations read, in order of use. Its `labels` is empty unless the labels have changed. The
*silent* features are the added, removed and reset ones, which a comparison sets to zero.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, NamedTuple

import numpy as np

from trilith.model.model import BUFFER
from trilith.model.models.pytorch.changes.biases import bias_shifts
from trilith.model.models.pytorch.changes.examples import example_inputs
from trilith.model.models.pytorch.changes.interpreter import run_trace
from trilith.model.models.pytorch.changes.trace import EXAMPLES, describe_error
from trilith.model.models.pytorch.module import import_torch
from trilith.ps.store.changes.module_change import AxisIndexes

if TYPE_CHECKING:
    from collections.abc import Collection, Iterator, Mapping

    from trilith.base.arrays import I64
    from trilith.model.models.pytorch.changes.job_edit import JobEdit
    from trilith.model.models.pytorch.changes.operators import Tensor
    from trilith.model.models.pytorch.changes.version import Version
    from trilith.ps.store.changes.module_change import Move

# Relative to the largest logit. Sums in another order differ by about 1e-6.
_TOLERANCE = 3e-5
_ADVICE = (
    "Read features by name, and change layers in a separate run. If weights follow the features, declare "
    "them in the module's feature_axes. If even an input of zeros has an effect, as in a LayerNorm over all "
    "features, declare approximate_changes = True"
)


class Outcome(NamedTuple):
    """The result of a trial.

    zeroed: The new weights of each variable that must start at zero.
    difference: Why the logits differ or cannot be compared, or "" if they are equal.
    unweighted: The added features that affect the logits despite those zeros.
    """

    zeroed: Mapping[str, list[AxisIndexes]]
    difference: str
    unweighted: tuple[str, ...] = ()


class Trial:
    """One conversion of the old version's random weights."""

    def __init__(
        self, old: Version, new: Version, edit: JobEdit, moves: Mapping[str, Move]
    ) -> None:
        self._old = old.with_own_weights()
        self._new = new.with_own_weights()
        self._edit = edit
        self._moves = moves
        self._zeroed: dict[str, list[AxisIndexes]] = {}

    def run(self, removed_inputs: Mapping[str, I64]) -> Outcome:
        """Convert the weights and compare the logits.

        removed_inputs: The indexes of the removed inputs along the last axis of stored variables.
        """
        for trace in (self._new.trace, self._old.trace):
            if not trace.steps:
                return Outcome({}, trace.describe_failure())
        if self._new.labels and not self._edit.kept_labels:
            return Outcome({}, "the module predicts none of the stored labels")

        try:
            self._copy_weights()
            self._replace_removed_inputs(removed_inputs)
            self._zero_new_weights()
            return Outcome(self._zeroed, self._compare_logits(), self._unweighted_features())
        except Exception as error:  # noqa: BLE001  # from any operator
            difference = f"the module's operations cannot be replayed ({describe_error(error)})"
            return Outcome(self._zeroed, difference)

    def _unweighted_features(self) -> tuple[str, ...]:
        new = self._new
        silent = self._edit.silent
        added = sorted(silent & {entry.feature for entry in new.trace.inputs})
        if not added:
            return ()

        expected = self._logits(new, silent)
        return tuple(
            name for name in added if not _are_close(expected, self._logits(new, silent - {name}))
        )

    def _copy_weights(self) -> None:
        for name, move in self._moves.items():
            if move.source:
                target = np.ix_(*(axis.new for axis in move.axes))
                origin = np.ix_(*(axis.stored for axis in move.axes))
                stored = np.atleast_1d(self._old.weights[move.source])
                np.atleast_1d(self._new.weights[name])[target] = stored[origin]

    def _replace_removed_inputs(self, removed_inputs: Mapping[str, I64]) -> None:
        """Make removed inputs zero after their batch norms, and move any other constants into biases."""
        stored = self._old.weights
        for name, indexes in removed_inputs.items():
            if name.endswith(".running_mean"):
                stored[name][indexes] = 0
                layer = name.removeprefix(BUFFER).removesuffix(".running_mean")
                if (bias := f"module.{layer}.bias") in stored:
                    stored[bias][indexes] = 0

        if not removed_inputs:
            return
        shifts = bias_shifts(self._old.trace, self._edit.silent, removed_inputs, stored)
        for name, move in self._moves.items():
            if move.source in shifts:
                outputs = move.axes[-1]
                self._new.weights[name][..., outputs.new] += shifts[move.source][outputs.stored]

    def _zero_new_weights(self) -> None:
        """Zero the last weights on each new path. Two zeros in a row would never train.

        The variables are visited from the output backward. If zeroing some weights leaves the logits unchanged, as
        when a later zero already blocks their path, they get their initial values back.
        """
        new = self._new
        logits = self._logits(new)
        unread = [name for name in new.axes if name not in new.first_results]

        for name in reversed([*new.first_results, *unread]):
            for added in self._added_indexes(name):
                weights = np.atleast_1d(new.weights[name]).swapaxes(0, added.axis)
                initial = weights[added.indexes]
                weights[added.indexes] = 0

                previous_logits = logits
                logits = self._logits(new)
                # The logits cannot show the effect of an unread layer. Axis 0 has its outputs, and the others its
                # inputs.
                is_input_of_unread_layer = name in unread and added.axis > 0
                if is_input_of_unread_layer or not logits.equal(previous_logits):
                    self._zeroed.setdefault(name, []).append(added)
                else:
                    weights[added.indexes] = initial

    def _added_indexes(self, name: str) -> Iterator[AxisIndexes]:
        """Yield the indexes of a variable that may start at zero, with the axis of a layer's inputs first."""
        if name.startswith(BUFFER):  # no gradient would move it away from zero
            return

        move = self._moves[name]
        shape = self._new.trace.variables[name] or (1,)
        # A new variable has no matched axes. It may start at zero as a whole if features were added, removed or reset.
        if move.source is None and self._edit.silent:
            yield AxisIndexes(0, np.arange(shape[0]))

        for axis in reversed(range(len(move.axes))):
            indexes = np.delete(np.arange(shape[axis]), move.axes[axis].new)
            if indexes.size:
                yield AxisIndexes(axis, indexes)

    def _compare_logits(self) -> str:
        """Return why the converted module's logits differ from the stored module's, or "" if they agree."""
        silent = self._edit.silent
        expected = self._logits(self._old, silent)

        # The first attempt gives added features random values, which the zeroed weights should block. A term without
        # weights, as in an FM, still sees them, so the second attempt makes them silent too.
        attempts = (self._logits(self._new, features) for features in ((), silent))
        if not any(_are_close(expected, logits) for logits in attempts):
            difference = self._locate_difference()
            needs_advice = silent and not (self._new.trace.is_approximate or self._edit.reset)
            return f"{difference}. {_ADVICE}" if needs_advice else difference

        # Zeros that cut off all inputs would match any stored module that has lost all its inputs.
        is_constant = expected.equal(expected.roll(1, 0))
        if is_constant and self._zeroed and not self._edit.reset:
            return "no layer works without the removed features"
        return ""

    def _locate_difference(self) -> str:
        """Name the first layer whose outputs differ."""
        old_tensors = self._tensors(self._old, self._edit.silent)
        new_tensors = self._tensors(self._new, self._edit.silent)

        for name, number in self._new.first_results.items():
            move = self._moves[name]
            stored_number = self._old.first_results.get(move.source or "")
            if stored_number is None:
                continue  # the layer is new, or the stored trace does not read it
            if number >= len(new_tensors) or stored_number >= len(old_tensors):
                continue  # one of the two traces reads the layer only after its logits

            before = old_tensors[stored_number]
            now = new_tensors[number]
            units = move.axes[0]
            has_same_units = before.shape == now.shape and np.array_equal(units.new, units.stored)
            if has_same_units and not _are_close(before, now):
                return f"the layer of {name} computes other values than before"
        return "the module computes other logits than before"

    def _tensors(self, version: Version, silent: Collection[str]) -> list[Tensor]:
        trace = version.trace
        inputs = example_inputs(trace.inputs, silent)

        # The sum of the linear weights is comparable only if the features are the same.
        linear = {}
        if not self._edit.silent:
            linear[trace.linear_step] = import_torch().linspace(-1, 1, EXAMPLES)
        return run_trace(trace, inputs, version.weights, substitutes=linear, ends_at_logits=True)

    def _logits(self, version: Version, silent: Collection[str] = ()) -> Tensor:
        """Return the logits of the labels that both versions have, in the job's order."""
        logits = self._tensors(version, silent)[version.trace.logits]
        if not version.labels:
            return logits
        kept = [label for label in self._new.labels if label in self._old.labels]
        return logits[:, [version.labels.index(label) for label in kept]]


def _are_close(expected: Tensor, actual: Tensor) -> bool:
    if expected.shape != actual.shape:
        return False
    return bool((expected - actual).abs().max() <= _TOLERANCE * (1 + expected.abs().max()))
