"""Convert integer and string IDs to the 64-bit keys of a table."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any, Literal, NamedTuple

import numpy as np
import torch
from xxhash import xxh3_64_intdigest

if TYPE_CHECKING:
    import numpy.typing as npt

    from trilith.base.arrays import U64

# "integer" IDs are from 0 to 2^63 - 1, so both int64 and uint64 can hold them. The keys of type "fid" are
# feature IDs, which cover integers and strings alike (trilith.torch.fids).
IdType = Literal["integer", "int64", "uint64", "string", "fid"]

_DESCRIPTIONS = {
    "integer": "integers",
    "int64": "negative integers",
    "uint64": "integers of 2**63 or more",
    "string": "strings",
    "fid": "the values of several features",
}


class Ids(NamedTuple):
    """A batch of IDs.

    keys: A flat array that the caller does not share. An integer is its own key, and a string is hashed.
    id_type: None for an empty batch.
    strings: The original IDs by key, if they are strings. Of feature IDs, only some keys may have one.
    """

    keys: U64
    shape: tuple[int, ...]
    id_type: IdType | None
    strings: dict[int, str]


def parse_ids(ids: Any) -> Ids:
    """Convert a tensor, an array, nested lists or a single ID. Raises TypeError or ValueError.

    IDs that are already converted are returned as they are.
    """
    if isinstance(ids, Ids):
        return ids
    array = as_id_array(ids)
    if array.size == 0:
        return Ids(np.empty(0, np.uint64), array.shape, None, {})
    if array.dtype == object:
        strings = array.reshape(-1).tolist()
        hashes = [xxh3_64_intdigest(string.encode("utf-8", "surrogatepass")) for string in strings]
        strings_by_key = dict(zip(hashes, strings, strict=True))
        return Ids(np.array(hashes, np.uint64), array.shape, "string", strings_by_key)

    # A negative ID wraps around to a key of 2**63 or more, so -1 and 2**64 - 1 would share a key.
    keys = array.astype(np.uint64, order="C").reshape(-1)
    fits_both_types = keys.item(keys.argmax()) < 1 << 63
    if fits_both_types:
        return Ids(keys, array.shape, "integer", {})
    return Ids(keys, array.shape, "int64" if array.dtype.kind == "i" else "uint64", {})


def as_id_array(ids: Any) -> npt.NDArray[Any]:
    """Return IDs as an array of integers, or of str objects. It may share the argument's memory."""
    if isinstance(ids, torch.Tensor):
        if ids.is_nested or ids.layout != torch.strided:
            raise TypeError("IDs must be a dense tensor; pass bags of different sizes with offsets")
        if ids.is_floating_point() and ids.numel():
            raise TypeError(f"IDs must be integers or strings, not {ids.dtype}")
        array = ids.numpy(force=True)
    else:
        # NumPy would convert a list of mixed values to floats or strings, which can merge IDs.
        array = np.asarray(ids, dtype=None if hasattr(ids, "__array__") else object)

    if array.size == 0:
        return np.empty(array.shape, np.int64)
    if array.dtype.kind in "OUST":  # Python objects, or one of NumPy's string types
        values = array.reshape(-1).tolist()
        types = set(map(type, values))
        if torch.Tensor in types:  # the elements of a tensor, from list() or a loop
            values = [_unwrap_scalar(value) for value in values]
            types = set(map(type, values))
        if all(issubclass(kind, (str, bytes)) for kind in types):
            return _as_strings(values).reshape(array.shape)
        array = _as_integers(values, types).reshape(array.shape)
    if array.dtype.kind not in "iu":
        raise TypeError(f"IDs must be integers or strings, not {array.dtype}")
    return array


def common_id_type(known: IdType | None, new: IdType | None) -> IdType | None:
    """Return the type that covers both. Raises TypeError if their IDs could share a key."""
    if known is None or new is None or known == new:
        return known or new
    if "integer" in (known, new) and {known, new}.isdisjoint({"string", "fid"}):
        return new if known == "integer" else known
    raise TypeError(
        f"this embedding has {_DESCRIPTIONS[known]} as IDs, but got {_DESCRIPTIONS[new]}; convert all "
        "IDs, including padding_idx, to one of int64, uint64 or str"
    )


def _unwrap_scalar(value: object) -> object:
    return value.item() if isinstance(value, torch.Tensor) and not value.ndim else value


def _as_strings(values: list[str | bytes]) -> npt.NDArray[Any]:
    strings = [v.decode("utf-8", "surrogateescape") if isinstance(v, bytes) else v for v in values]
    return np.array(strings, object)


def _as_integers(values: list[Any], types: set[type]) -> np.ndarray[Any, Any]:
    if not all(issubclass(kind, (int, np.integer)) and kind is not bool for kind in types):
        type_names = ", ".join(sorted(kind.__name__ for kind in types))
        raise TypeError(
            f"IDs must be all integers or all strings, in lists of equal length, but got {type_names}; "
            "replace missing IDs with padding_idx, and pass bags of different sizes with offsets"
        )
    integers = list(map(int, values))
    try:
        return np.array(integers, np.int64 if min(integers) < 0 else np.uint64)
    except OverflowError:
        raise ValueError(
            f"IDs from {min(integers)} to {max(integers)} fit neither int64 nor uint64; pass them as strings"
        ) from None
