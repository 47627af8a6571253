"""Hash the contents of containers, arrays and simple objects, with the same result in every process."""

from __future__ import annotations

import datetime as dt
import inspect
import re
import sys
from decimal import Decimal
from functools import partial
from types import MappingProxyType, SimpleNamespace
from typing import Any, NamedTuple, Protocol

from xxhash import xxh3_64_hexdigest

CONTAINERS = (dict, MappingProxyType, list, tuple, set, frozenset)
# The text of these values is the same in every process.
_PLAIN_VALUES = (bytes, complex, range, Decimal, dt.date, dt.time, dt.timedelta)
# Containers may refer to each other in cycles, so a hash covers only this many levels.
_MOST_LEVELS = 16
# Hashing this many bytes of an array takes about as long as hashing one entry of a container.
_BYTES_PER_ENTRY = 1_024


class UserCode(Protocol):
    """Knows the user's classes and functions, which a container may hold too."""

    def is_own(self, value: object) -> bool:
        """Return whether a value is a class or function of the user."""
        ...

    def describe(self, value: object) -> object:
        """Return a container that identifies the code of such a value, and holds the data that it reads."""
        ...


class Contents(NamedTuple):
    """The hash of a value.

    entries: The number of values that were read, which shows the cost.
    """

    digest: str
    entries: int


def hash_contents(value: object, code: UserCode) -> Contents:
    """Hash a value and everything in it. The objects of libraries, other than arrays, count only by their type."""
    reader = _Reader(code)
    digest = reader.describe(value, _MOST_LEVELS)
    return Contents(digest, reader.entries)


def has_contents(value: object, code: UserCode) -> bool:
    """Return whether hash_contents() reads more than a value's type."""
    kinds = (*CONTAINERS, *_PLAIN_VALUES, re.Pattern, SimpleNamespace, partial)
    return isinstance(value, kinds) or is_array(value) or code.is_own(type(value))


def is_array(value: object) -> bool:
    """Return whether a value is an array, tensor or table, as of NumPy, PyTorch, pandas or Arrow."""
    return hasattr(type(value), "__array__")


def is_blank(value: object) -> bool:
    """Return whether a value is an empty container, or an array of zeros."""
    if isinstance(value, CONTAINERS):
        return not value
    return is_array(value) and not _to_numpy(value).tobytes().strip(b"\0")


def is_constant(value: object) -> bool:
    """Return whether a value is an immutable setting. A path is none, because it may differ by machine."""
    if isinstance(value, str):
        return not value.startswith("/")
    if isinstance(value, tuple | frozenset):
        return all(map(is_constant, value))
    return isinstance(value, int | float)


class _Reader:
    """The state of one call of hash_contents()."""

    def __init__(self, code: UserCode) -> None:
        self._code = code
        # The earlier results by id() and levels, so that a value with many references is not read for each. Each
        # entry also holds its value, so that no other object can get that ID.
        self._hashes: dict[tuple[int, int], tuple[object, str]] = {}
        self.entries = 0

    def describe(self, value: object, levels: int) -> str:
        """Return the hash of a value's contents, or else its text. `levels` limits the depth."""
        self.entries += 1
        if isinstance(value, str | int | float):
            return repr(value) if is_constant(value) else "a path"

        is_readable = self._code.is_own(value) or has_contents(value, self._code)
        if not (is_readable and levels):
            is_named = isinstance(value, type) or inspect.isroutine(value)
            return getattr(value, "__name__", "") if is_named else type(value).__name__

        if (id(value), levels) not in self._hashes:
            texts = self._describe_parts(value, levels - 1)
            self._hashes[id(value), levels] = value, xxh3_64_hexdigest(ascii(texts).encode())
        return self._hashes[id(value), levels][1]

    def _describe_parts(self, value: object, levels: int) -> list[str]:
        describe = partial(self.describe, levels=levels)
        if not isinstance(value, CONTAINERS):
            return [describe(self._parts_of(value))]

        if isinstance(value, dict | MappingProxyType):
            texts = [f"{describe(key)}: {describe(entry)}" for key, entry in list(value.items())]
        else:
            texts = [describe(entry) for entry in list(value)]
        # The order of a set differs between processes, and so does that of a dictionary which was built from one.
        return texts if isinstance(value, list | tuple) else sorted(texts)

    def _parts_of(self, value: Any) -> object:
        """Return a string or a container that identifies a value which is no container."""
        if self._code.is_own(value):
            return self._code.describe(value)
        if is_array(value):
            return self._parts_of_array(value)
        if isinstance(value, _PLAIN_VALUES):
            return repr(value)
        if isinstance(value, re.Pattern):
            return [repr(value.pattern), value.flags]
        if isinstance(value, partial):
            return [value.func, value.args, value.keywords]

        slots = inspect.getattr_static(value, "__slots__", ())
        attributes = {name: getattr(value, name, None) for name in slots}
        return [type(value), attributes | getattr(value, "__dict__", {})]

    def _parts_of_array(self, value: Any) -> object:
        array = _to_numpy(value)
        self.entries += array.nbytes // _BYTES_PER_ENTRY
        # These are the index and the columns of a pandas object.
        labels = list(value.axes) if hasattr(type(value), "axes") else []
        if array.dtype.hasobject:
            return [labels, array.tolist()]

        # The last bits of a computed number may depend on the CPU.
        if array.dtype == "float64":
            array = array.clip(-3e38, 3e38).astype("float32")
        return [labels, array.dtype.str, array.shape, xxh3_64_hexdigest(array.tobytes())]


def _to_numpy(value: Any) -> Any:
    """Return an array's values, or an empty array if they cannot be read, as on PyTorch's meta device."""
    import numpy as np

    torch = sys.modules.get("torch")
    try:
        if torch is not None and isinstance(value, torch.Tensor):
            value = value.detach().to_dense().cpu()
            value = value.float() if value.dtype == torch.bfloat16 else value
        return np.asarray(value)
    except TypeError, ValueError, RuntimeError:
        return np.empty(0)
