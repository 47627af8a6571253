"""Check a PyTorch module on the kinds of batch that a stream produces, before the job starts (docs/design/pytorch.md).

A batch is a flat list of arrays: the embeddings, the linear term and the numbers, and then those of the histories. In
a synthetic batch, the histories named by `empty` (by default all) are empty in the first example.
"""

from __future__ import annotations

import logging
import random
import re
from contextlib import suppress
from dataclasses import replace
from functools import cache
from typing import TYPE_CHECKING, Any

import numpy as np

from trilith.model.errors import ModelOptionsError
from trilith.model.models.pytorch.batch_norm import streaming_batch_norm
from trilith.model.models.pytorch.context import ContextInputs, Sharing
from trilith.model.models.pytorch.loss import ModuleLoss, Targets, loss_arguments
from trilith.model.models.pytorch.module import (
    encodes_context,
    import_torch,
    persistent_buffers,
    seeded_rng,
    uncompiled,
)

if TYPE_CHECKING:
    from collections.abc import Collection

    from trilith.base.arrays import F32, I64
    from trilith.model.models.pytorch.module import ModuleSpec

logger = logging.getLogger(__name__)

# A prime, which is unlikely to equal another dimension.
_EXAMPLES = 11
# Relative to the largest logit. Rounding differs between batch sizes by about 1e-6.
_TOLERANCE = 1e-4
# The subsets of a batch whose logits must not change: single examples, a swapped pair, and most of it in reverse.
_SUBSETS = ([0], [1], [3, 2], [*range(_EXAMPLES - 1, 0, -1)])
# The autograd nodes of operations that only rearrange or convert values.
_REARRANGES = re.compile(r"(\w*View|Squeeze|Unsqueeze|Select|Slice|Cat|Stack|Clone|ToCopy)Backward")


@cache
def validate_spec(spec: ModuleSpec) -> tuple[ModuleSpec, ModuleSpec | None]:
    """Test a PyTorch module, and return its spec with any needed workarounds. Raises ModelOptionsError.

    The second result is the spec for examples that share their context, or None if the module has no encode_context().
    """
    has_fixed_scales = not set(spec.shapes.numbers) <= set(spec.layout.normalised)
    if not has_fixed_scales:
        return _run_checks(spec)
    # A number with a fixed scale may be an index, a flag or a count, all of which can be 0 or 1.
    binary = replace(spec, has_indexes=True)
    with suppress(ModelOptionsError):
        return _run_checks(binary, needs_finite=True)
    with suppress(ModelOptionsError):  # the module may divide by a number, or take its logarithm
        return _run_checks(spec)
    # Both attempts failed. This one tolerates outputs that are not finite, and raises any other error.
    return _run_checks(binary)


def _run_checks(
    spec: ModuleSpec, *, needs_finite: bool = False
) -> tuple[ModuleSpec, ModuleSpec | None]:
    torch = import_torch()
    generators = unseeded_generator_states()
    with seeded_rng(0), torch.enable_grad():
        module = spec.create_module()
        for parameter in map(torch.detach, module.parameters()):
            # A layer that starts at zero would hide the layers below it.
            if parameter.is_floating_point() and not parameter.norm():
                parameter.uniform_(0, 0.1)

        checker = _ModuleChecker(spec, module)
        if needs_finite and not checker.is_finite:
            raise spec.make_error("returns NaN or infinity")
        checker.check_zero_inputs()
        checker.check_empty_histories()
        checker.check_row_independence()
        checker.check_buffers()
        checker.check_final_sigmoid()
        checker.check_loss()

        if generators != unseeded_generator_states():
            logger.warning(
                "%s uses random or numpy.random, so its runs differ. Use torch.rand", spec.path
            )
        return checker.spec, checker.check_context()


def unseeded_generator_states() -> object:
    """Return a comparable snapshot of the global generators of `random` and NumPy, which seeded_rng() does not seed."""
    return random.getstate(), [np.asarray(part).tobytes() for part in np.random.get_state()]  # noqa: NPY002


class _ModuleChecker:
    """The startup checks of one module. A check that finds a workaround updates `spec`."""

    def __init__(self, spec: ModuleSpec, module: Any) -> None:
        self.spec = spec
        self._module = module
        self._torch = import_torch()
        self._initial = {
            name: buffer.clone() for name, buffer in persistent_buffers(module).items()
        }
        # Synthetic numbers can lie outside a module's domain. That says nothing about its histories.
        self.is_finite = self._has_finite_outputs(spec.synthetic_inputs(_EXAMPLES, empty=()))

    def check_zero_inputs(self) -> None:
        """Check that the module's output is finite for all-zero inputs. If not, try giving it stand-ins instead."""
        padded = self.spec.synthetic_inputs(_EXAMPLES, empty=())
        if not self.is_finite:
            # The padding is at fault if the outputs become finite without zeros.
            filled = [np.where(array == 0, np.ones_like(array), array) for array in padded]
            if self._has_finite_outputs(filled):
                raise self.spec.make_error(
                    "returns NaN or infinity for the zeros that pad a history. Use F.normalize, or add an epsilon to the divisor"
                )
            return

        if self._is_finite_for_zeros(self.spec):
            return

        if self.spec.may_replace_zeros:
            self.spec = replace(self.spec, never_zero=self._features_that_need_stand_ins())
        if not self._is_finite_for_zeros(self.spec):
            logger.warning(
                "%s returns NaN or infinity for inputs of zeros, which stand for missing values and unknown IDs. "
                "Use F.normalize, or add an epsilon to the divisor",
                self.spec.path,
            )

    def _features_that_need_stand_ins(self) -> tuple[str, ...]:
        """Return the features whose zeros make the module fail, or none if stand-ins do not help.

        An ID that is not admitted, an empty list and a missing vector are all zeros.
        """
        shapes = self.spec.shapes
        single = (*shapes.ids, *shapes.vectors)
        # Equal stand-ins do not suit every history, and the other features then still get theirs.
        for names in ((*single, *shapes.histories), single):
            if not self._is_finite_for_zeros(replace(self.spec, never_zero=names), only=names):
                continue
            if self._is_finite_for_zeros(self.spec, only=names):
                break
            # Start with a stand-in for every feature, and take away each one that the module does not need.
            needed = names
            for name in names:
                others = tuple(other for other in needed if other != name)
                if self._is_finite_for_zeros(replace(self.spec, never_zero=others), only=names):
                    needed = others
            return needed
        return ()

    def _is_finite_for_zeros(self, spec: ModuleSpec, only: Collection[str] | None = None) -> bool:
        """Return whether logits and gradients are finite if these features, or else all inputs, are zeros.

        spec: The spec whose stand-ins replace the zeros.
        """
        arrays = spec.synthetic_inputs(_EXAMPLES, empty=())
        if only is None:
            embeddings, linear, numbers, *lists = arrays
            histories = lists[: 2 * len(spec.shapes.histories) : 2]  # without lengths and weights
            zeroed = [embeddings, linear, numbers, *histories]
        else:
            zeroed = [spec.feature_arrays(arrays, name)[0] for name in only]
        for array in zeroed:
            array[:] = 0
        spec.replace_zeros(arrays)
        return self._has_finite_outputs(arrays)

    def check_empty_histories(self) -> None:
        """Check that the module handles empty histories. If not, try giving it one all-zero entry instead."""
        names = tuple(self.spec.shapes.histories)
        # A module that works with all histories empty needs no test of each one.
        if len(names) > 1 and self._describe_failure(names) is None:
            return

        # Try each history alone, and then all together.
        cases: list[tuple[str, ...]] = [(name,) for name in names]
        if len(names) > 1:
            cases.append(names)
        for empty in cases:
            if self._describe_failure(empty) is None:
                continue
            self.spec = replace(self.spec, never_empty=(*self.spec.never_empty, *empty))
            if problem := self._describe_failure(empty):
                raise self.spec.make_error(
                    f"{problem} if the history {' and '.join(empty)} is empty, as it is for every new user. "
                    f"Build masks from x.lengths[{empty[0]!r}], not from the values"
                )

    def check_row_independence(self) -> None:
        """Check that an example's logit is deterministic and independent of the other examples in its batch."""
        arrays = self.spec.synthetic_inputs(_EXAMPLES)
        together = self._predict_logits(arrays)
        if not are_close(together, self._predict_logits(arrays)):
            raise self.spec.make_error(
                "returns different logits for the same batch in eval() mode. Use nn.Dropout or pass training=self.training to "
                "dropout, and keep no state between calls. Create layers in __init__(), because those that forward() creates "
                "never train"
            )

        for rows in _SUBSETS:
            apart = self._predict_logits([array[rows] for array in arrays])
            if not are_close(together[rows], apart):
                raise self.spec.make_error(
                    "returns a logit that depends on the other examples of the batch, so training, serving and scoring would "
                    "disagree. Dimension 0 is the batch: set batch_first=True in attention, Transformer and recurrent layers, "
                    "keep track_running_stats=True in batch norms, and take no mean, maximum or softmax over that dimension"
                )

    def check_buffers(self) -> None:
        """Warn if the module updates its own buffers from each batch, outside of standard batch norm layers."""
        if not persistent_buffers(self._module):
            return

        # Train on two different batches, and record the buffers that no standard batch norm has updated.
        states = []
        for n in (2, _EXAMPLES):
            self._reset_module(training=True)
            with seeded_rng(0), streaming_batch_norm(n) as mode:
                self.spec.logits(self._module, self._to_tensors(self.spec.synthetic_inputs(n)))
            buffers = persistent_buffers(self._module).items()
            handled = {*map(id, mode.updated)}
            states.append(
                {
                    name: buffer.numpy(force=True).tobytes()
                    for name, buffer in buffers
                    if id(buffer) not in handled
                }
            )

        # Both runs started from the same buffers, so a buffer that now differs depends on the batch.
        changed = [name for name, values in states[0].items() if values != states[1].get(name)]
        if changed:
            self.spec = replace(self.spec, has_own_statistics=True)
            logger.warning(
                "%s updates %s from each batch. On a live stream a batch can be one user's slate, in which the user's features "
                "do not vary. Use nn.BatchNorm1d or nn.LayerNorm to normalize",
                self.spec.path,
                ", ".join(changed),
            )

    def check_final_sigmoid(self) -> None:
        """Warn if the module returns probabilities, as the models of many libraries do."""
        self._reset_module(training=False)
        tensors = self._to_tensors(self.spec.synthetic_inputs(_EXAMPLES))
        self.spec.enable_gradients(tensors)
        if _ends_with_sigmoid(self.spec.logits(self._module, tensors).grad_fn):
            logger.warning(
                "%s ends with a sigmoid, but its output is used as logits. For a binary label, remove the sigmoid, "
                "and use binary_cross_entropy_with_logits in any loss()",
                self.spec.path,
            )

    def check_loss(self) -> None:
        """Check the module's own loss, if it has one, and find out whether it is a sum or a mean."""
        if loss_arguments(type(uncompiled(self._module))) is None:
            if hasattr(self._module, "loss"):
                logger.warning(
                    "%s trains with the label's loss. To use its own, define the method loss(self, logits, labels), "
                    "which may also take weights, slates, extras and items",
                    self.spec.path,
                )
            return

        rows = np.arange(_EXAMPLES)
        labels = (rows % 2).astype(np.float32)
        slates = rows // 4
        once = self._loss_gradient_size(labels, slates, copies=1)
        repeated = self._loss_gradient_size(labels, slates, copies=4)
        # Try a batch in which all labels are 0, and each example is alone in its slate.
        if np.isfinite(once) and not np.isfinite(
            self._loss_gradient_size(0 * labels, slates=rows, copies=1)
        ):
            raise self.spec.make_error(
                "has a loss() whose gradient is not finite for a batch without positives or pairs, which is common "
                "on a stream. Use clamp(min=1) on any count that it divides by"
            )
        # Four copies of a batch quadruple the gradient of a sum, and do not change that of a mean.
        self.spec = replace(self.spec, has_loss=True, averages_loss=repeated < 2 * once)

    def _loss_gradient_size(self, labels: F32, slates: I64, copies: int) -> float:
        """Return the summed magnitudes of the loss's input gradients, for a batch that is repeated in new slates."""
        self._reset_module(training=True)
        copy, rows = np.divmod(np.arange(copies * _EXAMPLES), _EXAMPLES)
        tensors = self._to_tensors([array[rows] for array in self.spec.synthetic_inputs(_EXAMPLES)])
        leaves = self.spec.enable_gradients(tensors)
        with streaming_batch_norm(len(rows)):
            logits, extras = self.spec.outputs(self._module, tensors)

        labels = labels[rows, None].repeat(self.spec.labels, 1)
        targets = Targets(labels, np.ones_like(labels), slates[rows] + copy * _EXAMPLES)
        loss = ModuleLoss(self.spec, self._module)(logits, extras, targets)
        with self.spec.translate_errors("has no gradient"):
            gradients = self._torch.autograd.grad(loss, [logits, *leaves], materialize_grads=True)

        sizes = [float(gradient.abs().sum()) for gradient in gradients]
        # Dropout disturbs the logits' gradient least, but a loss may use only the extras.
        return sizes[0] if sizes[0] and np.isfinite(sizes).all() else sum(sizes)

    def check_context(self) -> ModuleSpec | None:
        """Return the spec that shares the result of encode_context() most cheaply, or None without that method."""
        if not encodes_context(self._module):
            if hasattr(self._module, "encode_context"):
                logger.warning(
                    "%s encodes the context once per candidate. To share it, define forward(self, x, context)",
                    self.spec.path,
                )
            return None

        self._reset_module(training=False)
        arrays = self.spec.synthetic_inputs(_EXAMPLES, empty=())
        x = ContextInputs(self.spec.inputs(self._to_tensors(arrays)))
        self._module.encode_context(x)
        # Give all examples the context of one of them. In a synthetic batch, the last but one has histories of up to
        # three entries.
        for name in x.read:
            for values in self.spec.feature_arrays(arrays, name):
                values[:] = values[-2]
        expected = self._predict_logits(arrays)

        # Try each way of sharing, cheapest first. The inputs of a shared history then have a single row.
        for sharing in Sharing:
            spec = replace(self.spec, context=frozenset(x.read), sharing=sharing)
            marked = zip(arrays, spec.shared_inputs, strict=True)
            tensors = self._to_tensors([array[:1] if shared else array for array, shared in marked])
            with suppress(ModelOptionsError), self._torch.no_grad():
                if are_close(expected, spec.logits(self._module, tensors)):
                    return spec
        raise self.spec.make_error(
            "cannot share the result of encode_context() among candidates. Return a tensor, or a tuple or dict of "
            "tensors, with the batch in dimension 0, and give each squeeze() its dimension"
        )

    def _describe_failure(self, empty: Collection[str]) -> str | None:
        """Describe how the module fails when the given histories are empty, or return None if it works."""
        some = self.spec.synthetic_inputs(_EXAMPLES, empty=empty)
        # In the first batch, only example 0 has empty histories. The second consists of two copies of that example.
        for arrays in (some, [array[[0, 0]] for array in some]):
            try:
                if not self._has_finite_outputs(arrays) and self.is_finite:
                    return "returns NaN or infinity as a logit or gradient"
            except ModelOptionsError as error:
                return f"raises an error ({error.__cause__ or error})"
        return None

    def _has_finite_outputs(self, arrays: list[Any]) -> bool:
        """Predict and train on a batch, and return whether all logits and gradients are finite."""
        predicted = self._predict_logits(arrays)
        self._reset_module(training=True)
        tensors = self._to_tensors(arrays)
        leaves = self.spec.enable_gradients(tensors)
        leaves += [parameter for parameter in self._module.parameters() if parameter.requires_grad]
        with streaming_batch_norm(len(predicted)):
            logits = self.spec.logits(self._module, tensors)
        with self.spec.translate_errors("has no gradient"):
            gradients = self._torch.autograd.grad(logits.sum(), leaves, materialize_grads=True)
        # A sum is much faster than testing each value.
        return all(tensor.to_dense().sum().isfinite() for tensor in (predicted, logits, *gradients))

    def _predict_logits(self, arrays: list[Any]) -> Any:
        self._reset_module(training=False)
        with self._torch.no_grad():
            return self.spec.logits(self._module, self._to_tensors(arrays))

    def _reset_module(self, *, training: bool) -> None:
        self._module.train(training)
        for name, values in self._initial.items():
            self._module.get_buffer(name).detach().copy_(values)

    def _to_tensors(self, arrays: list[Any]) -> list[Any]:
        return [self._torch.tensor(array) for array in arrays]


def _ends_with_sigmoid(node: Any) -> bool:
    """Return whether some values of an autograd node are the unchanged result of a sigmoid."""
    if node is None:
        return False
    if _REARRANGES.match(node.name()):
        return any(_ends_with_sigmoid(earlier) for earlier, _ in node.next_functions)
    return bool(node.name().startswith("SigmoidBackward"))


def are_close(first: Any, second: Any) -> bool:
    left = first.numpy(force=True)
    other = second.numpy(force=True)
    largest = np.abs(left[np.isfinite(left)]).max(initial=0)
    return np.allclose(left, other, rtol=0, atol=_TOLERANCE * (1 + largest), equal_nan=True)
