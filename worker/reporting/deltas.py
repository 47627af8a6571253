"""Compute and apply deltas, from which a receiver rebuilds a nested value given its old version."""

from __future__ import annotations

import dataclasses
from functools import cache
from typing import Any

import numpy as np
import pyarrow as pa

# A delta is a plain tuple, which pickles fast. It has one of these forms:
#
# - (_VALUE, the new value).
# - (_BYTES or _ARRAY, the new length in bytes, the compressed XOR of the old and new bytes).
# - (_FIELDS, _KEYS or _ITEMS, the replaced parts, the deltas of other changed parts, keys) for a dataclass, dict or list.
#   `keys` lists a dict's new keys if some were removed or reordered, and is None otherwise.
Delta = tuple[Any, ...]
_VALUE, _FIELDS, _KEYS, _ITEMS, _BYTES, _ARRAY = range(6)

# Shorter byte strings are sent whole.
_LEAST_BYTES = 256
_CODEC = pa.Codec("zstd", 1)
# Values of these types are compared with ==, and not sent if they are equal.
_COMPARED = (str, bytes, int, float, bool, tuple)
# The old value of a new key. Its type differs from that of any part, so the part is sent whole.
_ABSENT = object()


def compute_delta(old: Any, new: Any) -> Delta | None:
    """Return the delta that turns `old` into `new`, or None if they are equal. Neither may be mutated afterwards.

    Dataclasses, dicts and lists are compared part by part, and bytes and arrays byte by byte. Any other value is sent whole.
    """
    kind = type(new)
    # An error is always sent again, because the receiver adds notes to its copy.
    if isinstance(new, BaseException) or kind is not type(old):
        return _VALUE, new
    if old is new or (kind in _COMPARED and old == new):
        return None

    if kind is dict:
        return _dict_delta(old, new)
    if kind is list and len(old) == len(new):
        return _delta_by_key(_ITEMS, dict(enumerate(old)), dict(enumerate(new)))
    if kind is bytes and len(new) >= _LEAST_BYTES:
        return _BYTES, len(new), _compress_xor(old, new)
    if kind is np.ndarray and (old.shape, old.dtype) == (new.shape, new.dtype):
        before = old.tobytes()
        after = new.tobytes()
        return None if before == after else (_ARRAY, len(after), _compress_xor(before, after))
    if dataclasses.is_dataclass(new):
        return _delta_by_key(_FIELDS, _field_values(old), _field_values(new))
    return _VALUE, new


def apply_delta(old: Any, delta: Delta | None) -> Any:
    """Apply a delta to `old` and return the new value, which shares its unchanged parts with `old`."""
    if delta is None:
        return old

    kind = delta[0]
    if kind == _VALUE:
        return delta[1]
    if kind == _BYTES:
        return _decompress_xor(old, *delta[1:])
    if kind == _ARRAY:
        data = _decompress_xor(old.tobytes(), *delta[1:])
        return np.frombuffer(data, old.dtype).reshape(old.shape)

    before: dict[Any, Any]
    if kind == _FIELDS:
        before = _field_values(old)
    elif kind == _ITEMS:
        before = dict(enumerate(old))
    else:
        before = old

    _, values, deltas, keys = delta
    parts = {**before, **values}
    for key, part in deltas.items():
        parts[key] = apply_delta(before[key], part)

    if kind == _FIELDS:
        return type(old)(**parts)
    if kind == _ITEMS:
        return list(parts.values())
    return parts if keys is None else {key: parts[key] for key in keys}


def _dict_delta(old: dict[Any, Any], new: dict[Any, Any]) -> Delta | None:
    # The order of keys is kept, because the bytes of a checkpoint depend on it.
    keys = list(new)
    are_keys_only_appended = keys[: len(old)] == list(old)
    return _delta_by_key(_KEYS, old, new, None if are_keys_only_appended else keys)


def _delta_by_key(
    kind: int, old: dict[Any, Any], new: dict[Any, Any], keys: list[Any] | None = None
) -> Delta | None:
    """Return the delta of a container with these parts, or None if it is unchanged. `kind` is the delta's form."""
    values = {}
    deltas = {}
    for key, part in new.items():
        delta = compute_delta(old.get(key, _ABSENT), part)
        if delta is not None and delta[0] == _VALUE:
            values[key] = part
        elif delta is not None:
            deltas[key] = delta

    has_changed = values or deltas or keys is not None
    return (kind, values, deltas, keys) if has_changed else None


def _field_values(value: Any) -> dict[str, Any]:
    return {name: getattr(value, name) for name in _field_names(value.__class__)}


@cache
def _field_names(kind: Any) -> tuple[str, ...]:
    return tuple(field.name for field in dataclasses.fields(kind))


def _compress_xor(old: bytes, new: bytes) -> bytes:
    compressed: Any = _CODEC.compress(_xor(old, new), asbytes=True)
    return bytes(compressed)


def _decompress_xor(old: bytes, length: int, compressed: bytes) -> bytes:
    return _xor(old, _CODEC.decompress(compressed, length))


def _xor(old: bytes, new: Any) -> bytes:
    """XOR `new` with `old` over their common length, so that unchanged bytes become 0."""
    result = np.frombuffer(new, np.uint8).copy()
    shared = min(len(old), len(result))
    result[:shared] ^= np.frombuffer(old, np.uint8, shared)
    return result.tobytes()
