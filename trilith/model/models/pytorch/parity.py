"""Compare a module's ONNX graph with PyTorch, on a batch and on variants of it (docs/design/pytorch.md#export)."""

from __future__ import annotations

from dataclasses import dataclass
from functools import partial
from typing import TYPE_CHECKING, NamedTuple, Protocol

import numpy as np

from trilith.base.errors import OperationalError
from trilith.model.errors import ModelError, ModelOptionsError

if TYPE_CHECKING:
    from collections.abc import Callable, Sequence

    from trilith.base.arrays import F32
    from trilith.model.models.pytorch.module import Arrays, ModuleSpec

# Relative to the size of the logits. The rounding of the two runtimes differs by up to about 1e-5.
_TOLERANCE = 1e-4
# A variant has at most this many examples, so that it adds little to a request's latency.
_VARIANT_EXAMPLES = 16


class MismatchError(ModelError, OperationalError):
    """ONNX Runtime does not reproduce the logits of PyTorch."""


class Variant(NamedTuple):
    """A kind of input on which runtimes often disagree. `edit` changes a batch into it, in place."""

    description: str
    edit: Callable[[Arrays], None]


class TorchRunner(Protocol):
    def __call__(self, arrays: Arrays, /, *, is_synthetic: bool) -> F32:
        """Return the logits that PyTorch computes. The module may modify the arrays."""


@dataclass(frozen=True, slots=True)
class RuntimePair:
    """One module in both runtimes, with the same weights."""

    spec: ModuleSpec
    run_torch: TorchRunner
    run_onnx: Callable[[Arrays], F32]

    def expected_logits(self, arrays: Arrays, *, is_synthetic: bool) -> F32:
        """Return PyTorch's logits, and leave the arrays unchanged. Raises ModelOptionsError."""
        return self.run_torch([array.copy() for array in arrays], is_synthetic=is_synthetic)

    def compare_with_all_variants(self, arrays: Arrays, *, is_synthetic: bool) -> None:
        """Raise MismatchError if the runtimes disagree on a batch or on any of its variants."""
        expected = self.expected_logits(arrays, is_synthetic=is_synthetic)
        self.compare(arrays, expected, "synthetic inputs" if is_synthetic else "real inputs")

        for variant in list_variants(self.spec):
            self.compare_variant(arrays, variant)

    def compare_variant(self, arrays: Arrays, variant: Variant) -> None:
        """Raise MismatchError if the runtimes disagree on a variant of a batch."""
        edited = [array[:_VARIANT_EXAMPLES].copy() for array in arrays]
        variant.edit(edited)

        try:
            expected = self.expected_logits(edited, is_synthetic=True)
        except ModelOptionsError:  # the module may require two histories of one length, for example
            return
        if np.isfinite(expected).all():
            self.compare(edited, expected, variant.description)

    def compare(self, arrays: Arrays, expected: F32, description: str) -> None:
        """Raise MismatchError unless ONNX Runtime returns the expected logits."""
        path = self.spec.path
        try:
            actual = self.run_onnx(arrays)
        except ModelOptionsError as error:
            cause = error.__cause__ or error
            raise MismatchError(f"{path} fails in ONNX for {description}: {cause}") from error

        if difference := _describe_difference(expected, actual):
            raise MismatchError(
                f"{path} returns different logits after export to ONNX, for {description}: {difference}"
            )


def _describe_difference(expected: F32, actual: F32) -> str | None:
    if actual.shape != expected.shape:
        return f"their shape is {[*actual.shape]} instead of {[*expected.shape]}"

    is_finite = np.isfinite(expected)
    if (np.isfinite(actual) != is_finite).any():
        return "only one of the runtimes returns NaN or infinity"
    if not is_finite.any():
        return None

    # A small logit can be the difference of large terms, so the batch's typical size also counts.
    sizes = np.abs(expected[is_finite])
    errors = np.abs(actual[is_finite] - expected[is_finite])
    if (errors <= _TOLERANCE * (1 + sizes + np.median(sizes))).all():
        return None
    return f"they differ by up to {errors.max():.2g}. If the module uses topk() or sort(), break its ties"


def list_variants(spec: ModuleSpec) -> list[Variant]:
    """Return the variants that apply to a module's features. There is at least one."""
    names = tuple(spec.shapes.histories)
    variants = [Variant("unknown IDs", _clear_ids)]

    for name in names:
        variants.append(Variant(f"an empty history {name}", partial(_empty, spec, [name])))
        variants.append(Variant(f"repeated entries in {name}", partial(_repeat_first, spec, name)))
    if names:
        variants.append(Variant("full histories with repeated entries", partial(_fill, spec)))
    if len(names) > 1:
        variants.append(Variant("empty histories", partial(_empty, spec, names)))
    return variants


def _clear_ids(arrays: Arrays) -> None:
    embeddings, linear, *_ = arrays
    embeddings.fill(0)
    linear.fill(0)


def _empty(spec: ModuleSpec, names: Sequence[str], arrays: Arrays) -> None:
    for name in names:
        for array in spec.feature_arrays(arrays, name):
            array.fill(0)


def _repeat_first(spec: ModuleSpec, name: str, arrays: Arrays) -> None:
    """Make the entries of one history equal. They then tie, while their weights and other histories differ."""
    entries, lengths, *_ = spec.feature_arrays(arrays, name)
    is_entry = np.arange(entries.shape[1]) < lengths[:, None]
    entries[:] = entries[:, :1] * is_entry[..., None]


def _fill(spec: ModuleSpec, arrays: Arrays) -> None:
    """Repeat each history until it has its maximum length."""
    for name, longest in spec.shapes.histories.items():
        entries, lengths, *weights = spec.feature_arrays(arrays, name)
        examples = np.arange(len(lengths))[:, None]
        positions = np.arange(longest) % lengths[:, None].clip(min=1)

        for values in (entries, *weights):
            values[:] = values[examples, positions]
        lengths.fill(longest)
