"""Convert a feature's integer and string IDs to the feature IDs of a job (trilith.model.fids), and back."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

import numpy as np
import pyarrow as pa

from trilith.model.columns.canonical import canonical_text, is_integer_text
from trilith.model.columns.missing import MissingStrings
from trilith.model.fids import IDENTITY_BITS, IDENTITY_MASK, column_fids, integer_fids
from trilith.torch.ids import Ids, as_id_array

if TYPE_CHECKING:
    from collections.abc import Sequence

    import numpy.typing as npt

    from trilith.base.arrays import U64

# A loop passes IDs and not a file's cells, so "null" is an ID like any other.
_NO_MISSING = MissingStrings((), ())


def parse_fids(ids: Any, slot: int) -> Ids:
    """Convert IDs like parse_ids(), but to the feature IDs of a slot. Only hashed IDs and strings get a string."""
    return ids if isinstance(ids, Ids) else array_fids(as_id_array(ids), slot)


def array_fids(array: npt.NDArray[Any], slot: int) -> Ids:
    """Convert the result of as_id_array() like parse_fids()."""
    values = array.reshape(-1)
    prefix = np.uint64(slot << IDENTITY_BITS)

    if array.dtype == object:
        strings = values.tolist()
        keys = column_fids(prefix, _string_column(strings), _NO_MISSING)
        return Ids(keys, array.shape, "fid", dict(zip(keys.tolist(), strings, strict=True)))

    # A negative ID wraps around, and so is hashed like a large one.
    words = values.astype(np.uint64)
    if not words.size or words.item(words.argmax()) <= IDENTITY_MASK:
        words |= prefix
        return Ids(words, array.shape, "fid", {})

    keys = integer_fids(prefix, words.view(np.int64))
    is_hashed = words > IDENTITY_MASK
    integers = dict(zip(keys[is_hashed].tolist(), values[is_hashed].tolist(), strict=True))
    return Ids(keys, array.shape, "fid", {key: str(value) for key, value in integers.items()})


def original_ids(fids: U64, names: Sequence[str | None]) -> npt.NDArray[Any]:
    """Return the IDs of one feature as int64, as uint64 or else as str objects, given the strings of parse_fids()."""
    identities = (fids & np.uint64(IDENTITY_MASK)).view(np.int64)
    if all(name is None for name in names):
        return identities

    pairs = zip(identities.tolist(), names, strict=True)
    texts = [str(identity) if name is None else name for identity, name in pairs]
    if all(_is_hashed_integer(name) for name in names if name is not None):
        integers = list(map(int, texts))
        for dtype in (np.int64, np.uint64):
            if np.iinfo(dtype).min <= min(integers) and max(integers) <= np.iinfo(dtype).max:
                return np.array(integers, dtype)
    return np.array(texts, object)


def _is_hashed_integer(name: str) -> bool:
    is_integer = (
        is_integer_text(name) and canonical_text(name) == name and len(name) <= len(str(2**64))
    )
    return is_integer and not 0 <= int(name) <= IDENTITY_MASK


def _string_column(strings: list[str]) -> pa.StringArray:
    try:
        return pa.array(strings, pa.string())
    except UnicodeEncodeError as error:
        raise ValueError(
            f"the ID {error.object!r} is not valid Unicode; encode binary IDs as text, such as hex"
        ) from None
