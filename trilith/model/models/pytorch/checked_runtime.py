"""Decide for each batch of a server whether ONNX Runtime may predict it (docs/design/pytorch.md#export)."""

from __future__ import annotations

import itertools
import logging
from collections import Counter
from typing import TYPE_CHECKING, NamedTuple

import numpy as np

from trilith.model.errors import ModelOptionsError
from trilith.model.models.pytorch.export import is_transient
from trilith.model.models.pytorch.loss import warn_once
from trilith.model.models.pytorch.parity import MismatchError, RuntimePair, list_variants

if TYPE_CHECKING:
    from collections.abc import Callable

    from trilith.base.arrays import F32
    from trilith.model.models.pytorch.module import Arrays, ModuleSpec
    from trilith.model.models.pytorch.parity import TorchRunner

logger = logging.getLogger(__name__)

FALLBACK = "%s. Serving with PyTorch, which is slower for small modules"
# A difference that shows in a quarter of the batches passes this many comparisons once in a hundred times.
_LEAST_MATCHES = 16
# A comparison takes several times as long as a prediction. At this interval, it stays out of the 99th percentile.
_SPOT_CHECK_INTERVAL = 256


class _Trait(NamedTuple):
    """A property of a batch. Matches on batches with one value prove nothing about the other values."""

    name: str
    value: int


class CheckedRuntime:
    """An ONNX session that predicts only the kinds of batch on which it has matched PyTorch.

    Threads share an instance without a lock, because a lost count only adds a comparison.
    """

    def __init__(self, spec: ModuleSpec, session: Callable[[Arrays], F32]) -> None:
        self.is_rejected = False
        self._spec = spec
        self._session = session
        self._variants = list_variants(spec)

        # Each comparison tries one variant, so a module with many histories needs more comparisons.
        self._required_matches = max(_LEAST_MATCHES, len(self._variants))
        self._matches: Counter[_Trait] = Counter()
        self._trusted_batches = itertools.count(1)

    def predict(
        self,
        arrays: Arrays,
        state: Arrays,
        run_torch: TorchRunner,
        is_trained: Callable[[Arrays], bool],
    ) -> F32:
        """Return the logits of a real batch. Raises ModelOptionsError if PyTorch fails on it.

        state: The parameters and buffers, which `run_torch` also uses.
        is_trained: Returns whether training has changed a state.
        """
        # A batch is trusted if each of its traits has had enough matches.
        traits = self._find_traits(arrays)
        matches = min(self._matches[trait] for trait in traits)

        is_trusted = matches >= self._required_matches and not self.is_rejected
        if is_trusted and (logits := self._predict_unchecked(arrays + state)) is not None:
            return logits

        # Matches count only on trained weights, because random ones neither tie nor saturate as those do.
        if self.is_rejected or not is_trained(state):
            return run_torch(arrays, is_synthetic=False)

        pair = RuntimePair(self._spec, run_torch, lambda inputs: self._session(inputs + state))
        expected = pair.expected_logits(arrays, is_synthetic=False)
        try:
            pair.compare(arrays, expected, "real inputs")
            pair.compare_variant(arrays, self._variants[matches % len(self._variants)])
        except MismatchError as error:
            self._report(error)
        else:
            self._matches.update(traits)
        return expected

    def _find_traits(self, arrays: Arrays) -> list[_Trait]:
        """Describe a batch by its size, its first example's IDs and its longest histories. Unknown IDs are zeros."""
        embeddings = arrays[0]
        traits = [
            _Trait("has one example", len(embeddings) == 1),
            _Trait("has known IDs", bool(embeddings[0].any())),
        ]

        # Lengths within a factor of two count as alike. A history of unknown IDs is as uninformative as an empty one.
        for name in self._spec.shapes.histories:
            entries, lengths, *_ = self._spec.feature_arrays(arrays, name)
            longest = lengths.argmax()
            length = int(lengths[longest]) if entries[longest].any() else 0
            traits.append(_Trait(f"length of {name}", length.bit_length()))
        return traits

    def _predict_unchecked(self, values: Arrays) -> F32 | None:
        """Return the logits of ONNX Runtime, or None if this batch needs a comparison."""
        batches = next(self._trusted_batches)
        if batches == 1:
            logger.info("%s is now served by ONNX Runtime", self._spec.path)
        if batches % _SPOT_CHECK_INTERVAL == 0:
            return None

        try:
            logits = self._session(values)
        except ModelOptionsError:  # PyTorch shows whether the request or the graph is at fault
            return None
        return logits if np.isfinite(logits).all() else None

    def _report(self, error: MismatchError) -> None:
        if is_transient(error):
            warn_once(
                f"ONNX Runtime lacks resources, so PyTorch runs some batches of {self._spec.path}"
            )
        elif not self.is_rejected:
            self.is_rejected = True
            logger.warning(FALLBACK, error)
