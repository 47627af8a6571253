"""Read bags of IDs in the forms that EmbeddingBag and EmbeddingBagCollection accept."""

from __future__ import annotations

from collections.abc import Mapping
from itertools import chain
from typing import TYPE_CHECKING, Any, NamedTuple, Protocol, runtime_checkable

import numpy as np
import torch

from trilith.torch.ids import as_id_array

if TYPE_CHECKING:
    from collections.abc import Collection, Sequence

    import numpy.typing as npt

    from trilith.base.arrays import I64, U64, Bool


class Bags(NamedTuple):
    """One feature's bags of IDs, with one bag for each example.

    Attributes:
        ids: The IDs of all bags in one dimension. Without `offsets` and `lengths`, any IDs that a collection accepts.
        offsets: The start of each bag, as for `EmbeddingBag`.
        lengths: The size of each bag, in place of `offsets`.
        weights: A factor for each ID, with the shape of `ids`. It needs `mode="sum"`.
    """

    ids: Any
    offsets: Any = None
    lengths: Any = None
    weights: Any = None


@runtime_checkable
class Jagged(Protocol):
    """The methods of TorchRec's JaggedTensor, which its KeyedJaggedTensor has too."""

    def values(self) -> torch.Tensor: ...
    def lengths(self) -> torch.Tensor: ...
    def weights_or_none(self) -> torch.Tensor | None: ...


@runtime_checkable
class KeyedJagged(Jagged, Protocol):
    """The methods of TorchRec's KeyedJaggedTensor."""

    def keys(self) -> list[str]: ...
    def variable_stride_per_key(self) -> bool: ...


class FlatBags(NamedTuple):
    """Validated bags with n IDs in all."""

    ids: npt.NDArray[Any]  # [n] integers or str objects
    lengths: I64 | None  # the size of each bag, or None if each bag has one ID
    weights: torch.Tensor | None  # [n]

    @property
    def bag_count(self) -> int:
        return self.ids.size if self.lengths is None else self.lengths.size

    def all_lengths(self) -> I64:
        """Return the size of each bag."""
        return np.ones(self.ids.size, np.int64) if self.lengths is None else self.lengths

    def select(self, kept: Bool) -> FlatBags:
        """Return the same bags with only the IDs that a mask selects."""
        bounds = np.append(0, self.all_lengths().cumsum())
        positions = np.flatnonzero(kept)
        lengths = np.diff(np.searchsorted(positions, bounds))
        weights = None if self.weights is None else self.weights[torch.from_numpy(positions)]
        return FlatBags(self.ids[positions], lengths, weights)


def join_bags(keys: U64, features: Sequence[FlatBags]) -> FlatBags:
    """Return the bags of some features one after another, given the keys of all their IDs in that order."""
    lengths = None
    if any(feature.lengths is not None for feature in features):
        lengths = np.concatenate([feature.all_lengths() for feature in features])

    given = [feature.weights for feature in features if feature.weights is not None]
    if not given:
        return FlatBags(keys, lengths, None)
    first = given[0]
    weights = [
        first.new_ones(feature.ids.size)
        if feature.weights is None
        else feature.weights.to(first.device)
        for feature in features
    ]
    return FlatBags(keys, lengths, torch.cat(weights))


def read_features(
    batch: Any, features: Collection[str], *, include_last_offset: bool
) -> dict[str, FlatBags]:
    """Return the bags of some features, from a mapping or a KeyedJaggedTensor. Raises TypeError or ValueError."""
    if type(batch) is dict and (stacked := _stack_single_ids(batch, features)):
        return stacked
    if not isinstance(batch, Mapping) and isinstance(batch, KeyedJagged):
        batch = _split_by_key(batch)
    if not hasattr(batch, "keys"):
        raise TypeError(
            f"the input is a {type(batch).__name__}; pass a mapping from each feature to its IDs, or "
            "a KeyedJaggedTensor"
        )

    bags = {}
    for feature in features:
        if feature not in batch:
            raise ValueError(
                f"the input lacks the feature {feature!r}; pass every feature of the collection, "
                "with empty bags if it has no IDs"
            )
        try:
            bags[feature] = _read_bags(batch[feature], include_last_offset)
        except (TypeError, ValueError) as error:
            error.args = (f"feature {feature!r}: {error}",)
            raise

    _check_same_examples(bags)
    return bags


def bag_bounds(shape: tuple[int, ...], offsets: Any, *, include_last_offset: bool) -> I64:
    """Return the start of each bag in the flattened input, followed by the input's size."""
    if len(shape) == 2 and offsets is None:
        return np.arange(shape[0] + 1) * shape[1]
    if len(shape) != 1 or offsets is None:
        raise ValueError(
            f"the input has shape {shape}; pass two dimensions without offsets, or one with offsets"
        )

    bounds = _as_int64("offsets", offsets)
    if not include_last_offset:
        bounds = np.append(bounds, shape[0])

    covers_input = bounds.size and bounds[0] == 0 and bounds[-1] == shape[0]
    if not covers_input or (bounds[1:] < bounds[:-1]).any():  # a difference could overflow
        end = "end at" if include_last_offset else "not exceed"
        raise ValueError(
            f"offsets must start at 0, never decrease, and {end} the number of IDs, {shape[0]}"
        )
    return bounds


def _stack_single_ids(
    batch: dict[str, Any], features: Collection[str]
) -> dict[str, FlatBags] | None:
    """Return the bags if each feature is an int64 tensor with one ID for each example, and otherwise None.

    These tensors are converted together, which on a GPU also takes only one transfer.
    """
    tensors: list[Any] = [batch.get(feature) for feature in features]
    if not all(map(_is_int64_vector, tensors)):
        return None
    try:
        stacked = torch.stack(tensors)
    except RuntimeError:  # their sizes or devices differ
        return None

    rows = stacked.numpy(force=True)
    return {name: FlatBags(ids, None, None) for name, ids in zip(features, rows, strict=True)}


def _is_int64_vector(value: object) -> bool:
    if type(value) is not torch.Tensor:
        return False
    is_dense = value.layout is torch.strided and not value.is_nested
    return is_dense and value.dtype is torch.int64 and value.ndim == 1


def _read_bags(value: Any, include_last_offset: bool) -> FlatBags:
    if isinstance(value, FlatBags):
        return value
    if isinstance(value, torch.Tensor) and value.ndim == 1:  # a common case, which must be fast
        return FlatBags(as_id_array(value), None, None)

    bags = _as_bags(value)
    ids = as_id_array(bags.ids)

    if bags.lengths is not None and bags.offsets is not None:
        raise ValueError("offsets and lengths are both set; set only one of them")
    if bags.lengths is not None:
        lengths = _read_lengths(bags.lengths, ids.shape)
    elif bags.offsets is None and ids.ndim == 1:
        lengths = None
    else:
        bounds = bag_bounds(ids.shape, bags.offsets, include_last_offset=include_last_offset)
        lengths = np.diff(bounds)

    return FlatBags(ids.reshape(-1), lengths, _read_weights(bags.weights, ids.shape))


def _as_bags(value: Any) -> Bags:
    """Return any form of a feature's IDs as Bags, without lists of lists."""
    if isinstance(value, (torch.Tensor, np.ndarray)):
        return Bags(value)
    if not isinstance(value, Bags):
        if isinstance(value, Jagged):
            return Bags(value.values(), None, value.lengths(), value.weights_or_none())
        value = Bags(value)

    bags: Bags = value
    if bags.offsets is not None or bags.lengths is not None or not _is_list_of_lists(bags.ids):
        return bags

    lengths = list(map(len, bags.ids))
    weights = bags.weights
    if weights is not None:
        is_nested = all(np.ndim(bag) == 1 for bag in weights)
        if not is_nested or list(map(len, weights)) != lengths:
            raise ValueError("weights must have one list for each bag, with the bag's size")
        weights = torch.cat([torch.as_tensor(bag) for bag in weights])
    return Bags(list(chain.from_iterable(bags.ids)), None, lengths, weights)


def _is_list_of_lists(value: Any) -> bool:
    return isinstance(value, list) and bool(value) and all(isinstance(bag, list) for bag in value)


def _split_by_key(batch: KeyedJagged) -> dict[str, FlatBags]:
    """Return the bags of each key. The tensors are converted once, and not for each key."""
    if batch.variable_stride_per_key():
        raise ValueError(
            "a KeyedJaggedTensor with a variable stride is not supported; give every key one bag "
            "for each example"
        )
    keys = batch.keys()
    if not keys:
        return {}

    ids = as_id_array(batch.values())
    lengths = _read_lengths(batch.lengths().reshape(-1), ids.shape).reshape(len(keys), -1)
    weights = _read_weights(batch.weights_or_none(), ids.shape)
    ends = lengths.sum(axis=1).cumsum().tolist()
    has_single_ids = (lengths == 1).all(axis=1).tolist()

    bags = {}
    for index, key in enumerate(keys):
        part = slice(ends[index - 1] if index else 0, ends[index])
        key_lengths = None if has_single_ids[index] else lengths[index]
        bags[key] = FlatBags(ids[part], key_lengths, None if weights is None else weights[part])
    return bags


def _read_lengths(lengths: Any, shape: Sequence[int]) -> I64:
    if len(shape) != 1:
        raise ValueError(f"the IDs have shape {shape}; with lengths, pass them in one dimension")

    sizes = _as_int64("lengths", lengths)
    # The upper limit keeps the sum from overflowing.
    is_in_range = not sizes.size or (sizes.min() >= 0 and sizes.max() <= shape[0])
    if not is_in_range or sizes.sum() != shape[0]:
        raise ValueError(f"lengths must be 0 or more, and add up to the number of IDs, {shape[0]}")
    return sizes


def _read_weights(weights: Any, shape: Sequence[int]) -> torch.Tensor | None:
    if weights is None:
        return None
    factors = torch.as_tensor(weights)
    if factors.shape != shape:
        raise ValueError(f"weights must have the IDs' shape {shape}, not {tuple(factors.shape)}")
    return factors.reshape(-1)


def _as_int64(name: str, values: Any) -> I64:
    array = values.numpy(force=True) if torch.is_tensor(values) else np.asarray(values)
    if array.ndim != 1 or (array.size and array.dtype.kind not in "iu"):
        raise TypeError(f"{name} must be integers in one dimension")
    return array.astype(np.int64)


def _check_same_examples(bags: Mapping[str, FlatBags]) -> None:
    first, *others = bags
    examples = bags[first].bag_count
    for feature in others:
        if bags[feature].bag_count != examples:
            raise ValueError(
                f"feature {feature!r} has {bags[feature].bag_count} bags, but {first!r} has "
                f"{examples}; pass one bag of each feature for each example"
            )
