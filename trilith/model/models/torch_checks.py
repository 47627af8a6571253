"""Check a PyTorch module on the kinds of batch that a stream produces, before the job starts (docs/design/models.md#pytorch)."""

from __future__ import annotations

import logging
from dataclasses import replace
from functools import cache
from typing import TYPE_CHECKING, Any

import numpy as np

from trilith.model.errors import ModelOptionsError
from trilith.model.models.torch_batch_norm import streaming_batch_norm
from trilith.model.models.torch_module import import_torch, persistent_buffers, seeded_rng

if TYPE_CHECKING:
    from collections.abc import Collection

    from trilith.model.models.torch_module import ModuleSpec

logger = logging.getLogger(__name__)

# A prime, which is unlikely to equal another dimension.
_EXAMPLES = 11
# Relative to the largest logit. Rounding differs between batch sizes by about 1e-6.
_TOLERANCE = 1e-4


@cache
def validate_spec(spec: ModuleSpec) -> ModuleSpec:
    """Test a PyTorch module, and return its spec with any needed workarounds. Raises ModelOptionsError."""
    torch = import_torch()
    with seeded_rng(0), torch.enable_grad():
        module = spec.create_module()
        with torch.no_grad():
            for parameter in module.parameters():
                if (
                    not parameter.any()
                ):  # a layer that starts at zero would hide the layers below it
                    parameter.uniform_(0, 0.1)
        trial = _ModuleChecker(spec, module)
        trial.check_zero_inputs()
        trial.check_empty_histories()
        trial.check_row_independence()
        trial.check_buffers()
    return trial.spec


class _ModuleChecker:
    """The startup checks of one module. A check that finds a workaround updates `spec`."""

    def __init__(self, spec: ModuleSpec, module: Any) -> None:
        self.spec, self._module, self._torch = spec, module, import_torch()
        self._initial = {
            name: buffer.clone() for name, buffer in persistent_buffers(module).items()
        }

    def check_zero_inputs(self) -> None:
        """Check that the module's output is finite for all-zero inputs, such as padding or unknown IDs."""
        padded = self.spec.synthetic_inputs(_EXAMPLES, empty=())
        if not self._has_finite_outputs(padded):
            filled = [np.where(array == 0, np.ones_like(array), array) for array in padded]
            if self._has_finite_outputs(filled):
                raise self.spec.make_error(
                    "returns NaN or infinity for the zeros that pad a history. Use F.normalize, or add an epsilon to the divisor"
                )
        elif not self._has_finite_outputs([*map(np.zeros_like, padded[:3]), *padded[3:]]):
            logger.warning(
                "%s returns NaN or infinity for inputs of zeros, which stand for unknown IDs and missing vectors. Use F.normalize, "
                "or add an epsilon to the divisor",
                self.spec.path,
            )

    def check_empty_histories(self) -> None:
        """Check that the module handles empty histories. If not, try giving it one all-zero entry instead."""
        names = tuple(self.spec.shapes.histories)
        # Synthetic numbers can lie outside a module's domain. That says nothing about its histories.
        is_finite = self._has_finite_outputs(self.spec.synthetic_inputs(_EXAMPLES, empty=()))
        for empty in (*((name,) for name in names), *([names] if len(names) > 1 else [])):
            if self._describe_failure(empty, expects_finite=is_finite) is None:
                continue
            self.spec = replace(self.spec, never_empty=(*self.spec.never_empty, *empty))
            if problem := self._describe_failure(empty, expects_finite=is_finite):
                raise self.spec.make_error(
                    f"{problem} if the history {' and '.join(empty)} is empty, as it is for every new user. "
                    f"Build masks from x.lengths[{empty[0]!r}], not from the values"
                )

    def check_row_independence(self) -> None:
        """Check that an example's logit is deterministic and independent of the other examples in its batch."""
        arrays = self.spec.synthetic_inputs(_EXAMPLES)
        together = self._predict_logits(arrays)
        if not _are_close(together, self._predict_logits(arrays)):
            raise self.spec.make_error(
                "returns different logits for the same batch in eval() mode. Use nn.Dropout or pass training=self.training to "
                "dropout, and keep no state between calls"
            )
        for rows in ([0], [1], [3, 2], [*range(_EXAMPLES)][:0:-1]):
            if not _are_close(
                together[rows], self._predict_logits([array[rows] for array in arrays])
            ):
                raise self.spec.make_error(
                    "returns a logit that depends on the other examples of the batch, so training, serving and scoring would "
                    "disagree. Dimension 0 is the batch: set batch_first=True in attention, Transformer and recurrent layers, "
                    "keep track_running_stats=True in batch norms, and take no mean, maximum or softmax over that dimension"
                )

    def check_buffers(self) -> None:
        """Warn if the module updates its own buffers from each batch, outside of standard batch norm layers."""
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
        if own := [name for name, values in states[0].items() if values != states[1].get(name)]:
            self.spec = replace(self.spec, has_own_statistics=True)
            logger.warning(
                "%s updates %s from each batch. On a live stream a batch can be one user's slate, in which the user's features "
                "do not vary. Use nn.BatchNorm1d or nn.LayerNorm to normalize",
                self.spec.path,
                ", ".join(own),
            )

    def _describe_failure(self, empty: Collection[str], *, expects_finite: bool) -> str | None:
        """Describe how the module fails when the given histories are empty, or return None if it works."""
        some = self.spec.synthetic_inputs(_EXAMPLES, empty=empty)
        for arrays in (some, [array[[0, 0]] for array in some]):
            try:
                if not self._has_finite_outputs(arrays) and expects_finite:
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
            found = self._torch.autograd.grad(logits.sum(), leaves, materialize_grads=True)
        return all(tensor.to_dense().isfinite().all() for tensor in (predicted, logits, *found))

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


def _are_close(first: Any, second: Any) -> bool:
    left, other = first.numpy(force=True), second.numpy(force=True)
    largest = np.abs(left[np.isfinite(left)]).max(initial=0)
    return np.allclose(left, other, rtol=0, atol=_TOLERANCE * (1 + largest), equal_nan=True)
