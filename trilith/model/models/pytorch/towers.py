"""Check and run a module's query_vectors() and item_vectors() (docs/design/retrieval.md#towers)."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

from trilith.model.features import Cross
from trilith.model.features.history import History
from trilith.model.models.pytorch.arrays import InputArrays
from trilith.model.models.pytorch.checks import are_close
from trilith.model.models.pytorch.context import ContextInputs
from trilith.model.models.pytorch.loss import warn_once
from trilith.model.models.pytorch.module import import_torch

if TYPE_CHECKING:
    from collections.abc import Sequence

    from trilith.model.features import FeatureSpec
    from trilith.model.models.pytorch.module import ModuleSpec

_QUERY = "query_vectors"
_ITEM = "item_vectors"
_ADVICE = {
    _QUERY: "which depends on the item; read it in item_vectors() or forward()",
    _ITEM: "which is not stored with the item; declare it with attribute_of, or read it in query_vectors() or forward()",
}
# The size of the synthetic batch, and of its part that must give the same vectors when it runs alone.
_CHECKED_EXAMPLES = 11
_PART_EXAMPLES = 3


class Tower:
    """One of the two methods, which returns `size` numbers for each example.

    spec, arrays: These have only the ID features that the method may read, so no other input is built.
    """

    def __init__(self, spec: ModuleSpec, module: Any, method: str, allowed: set[str]) -> None:
        """Try the method on synthetic inputs. Raises ModelOptionsError.

        allowed: The names of the features that the method may read.
        """
        self.spec = spec
        self._module = module
        self._method = method
        self._allowed = allowed

        # The first batch has no empty history. In the second, all histories of the first example are empty.
        vectors = self._check(spec.synthetic_inputs(_CHECKED_EXAMPLES, empty=()))
        with_empty = self._check(spec.synthetic_inputs(_CHECKED_EXAMPLES))
        if vectors.isfinite().all() and not with_empty.isfinite().all():
            raise spec.make_error(
                f"returns NaN or infinity from {method}() for an empty history; divide by its length.clamp(min=1)"
            )

        self.size: int = vectors.shape[1]
        self.arrays = InputArrays(spec).restricted_to(allowed)
        self.spec = self.arrays.spec

    def __call__(self, tensors: Sequence[Any], *, is_synthetic: bool = True) -> Any:
        """Return the vectors of a batch. Raises ModelOptionsError."""
        torch = import_torch()
        method = self._method
        n = len(tensors[0])
        if n == 1:  # squeeze() would remove the batch dimension
            doubled = [torch.cat([tensor, tensor]) for tensor in tensors]
            return self(doubled, is_synthetic=is_synthetic)[:1]

        x = ContextInputs(self.spec.inputs(tensors, is_synthetic=is_synthetic), method)
        with self.spec.translate_errors(f"failed in {method}()"), torch.no_grad():
            vectors = getattr(self._module, method)(x)
        # ContextInputs records the features that the method has read.
        if forbidden := x.read - self._allowed:
            raise self.spec.make_error(f"reads {min(forbidden)} in {method}(), {_ADVICE[method]}")

        # For a result that is not a tensor, the message shows its type instead, and the test below fails.
        shape = [*vectors.shape] if torch.is_tensor(vectors) else type(vectors).__name__
        is_matrix_of_vectors = shape[:-1] == [n] and shape[-1] != 0
        if not is_matrix_of_vectors:
            raise self.spec.make_error(
                f"returned {shape} from {method}() for {n} examples; return a tensor of shape [{n}, size]"
            )
        return vectors.float()

    def _check(self, arrays: Sequence[Any]) -> Any:
        """Return the vectors of a batch, after checking that each depends only on its own example."""
        torch = import_torch()
        vectors = self([torch.tensor(array) for array in arrays])
        part = self([torch.tensor(array[:_PART_EXAMPLES]) for array in arrays])
        if part.shape[1] != vectors.shape[1] or not are_close(vectors[:_PART_EXAMPLES], part):
            raise self.spec.make_error(
                f"returns vectors from {self._method}() that are random or depend on the other examples; "
                "use nn.Dropout, and do not normalize over dimension 0"
            )
        return vectors


def build_towers(
    spec: ModuleSpec, module: Any, features: FeatureSpec
) -> tuple[Tower, Tower] | None:
    """Return the query and item towers of a module in eval() mode, if it has them. Raises ModelOptionsError."""
    if not all(callable(getattr(module, name, None)) for name in (_QUERY, _ITEM)):
        if callable(getattr(type(module), _QUERY, None)):
            raise spec.make_error(f"has only {_QUERY}(); define {_ITEM}(self, x), or rename it")
        if callable(getattr(type(module), _ITEM, None)):  # a ranker may have a helper of this name
            warn_once(f"{spec.path} has no {_QUERY}(self, x), so Recommend ignores {_ITEM}()")
        return None

    of_query, of_item = _split_features(features)
    query = Tower(spec, module, _QUERY, of_query)
    item = Tower(spec, module, _ITEM, of_item)
    if query.size != item.size:
        raise spec.make_error(
            f"returns query vectors of size {query.size} and item vectors of size {item.size}; give them one size"
        )
    return query, item


def _split_features(spec: FeatureSpec) -> tuple[set[str], set[str]]:
    """Return the features that depend only on the context, and those that depend only on the item."""
    item = {f.name for f in spec.features if spec.recommended in (f.name, f.attribute_of)}
    query = {f.name for f in spec.input_features} - item

    # A derived feature belongs to a side only if all its sources do.
    for name, sources in _feature_sources(spec).items():
        for side in (query, item):
            if side.issuperset(sources):
                side.add(name)
            else:
                side.discard(name)
    return query, item


def _feature_sources(spec: FeatureSpec) -> dict[str, tuple[str, ...]]:
    """Return the features that determine each cross, history and statistic."""
    sources = {f.name: f.of for f in spec.features if isinstance(f, Cross)}
    sources |= {f.name: (f.by,) for f in spec.features if isinstance(f, History)}
    if spec.statistics:
        for statistic in spec.statistics.inputs:
            counter = statistic.of
            # A statistic that reads the slate or the user's last action belongs to neither side.
            if not (statistic.context or counter.after):
                sources[statistic.name] = counter.of
    return sources
