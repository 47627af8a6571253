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
    if isinstance(ids, Ids):
        return ids
    array = as_id_array(ids)
    return join_fids([array.reshape(-1)], [slot])._replace(shape=array.shape)


def join_fids(columns: Sequence[npt.NDArray[Any]], slots: Sequence[int]) -> Ids:
    """Return the feature IDs of some flat results of as_id_array(), one after another. Each has its own slot."""
    prefixes = np.array(slots, np.uint64) << np.uint64(IDENTITY_BITS)

    # Small integers are their own identities. A negative one wraps around, and so is hashed like a large one.
    if not any(column.dtype.hasobject for column in columns):
        keys = np.concatenate(columns, dtype=np.uint64, casting="unsafe")
        if keys.max(initial=0) <= IDENTITY_MASK:
            keys |= prefixes.repeat([column.size for column in columns])
            return Ids(keys, keys.shape, "fid", {})

    parts = []
    strings: dict[int, str] = {}
    for column, prefix in zip(columns, prefixes, strict=True):
        convert = _from_strings if column.dtype.hasobject else _from_integers
        fids, names = convert(column, prefix)
        parts.append(fids)
        strings.update(names)
    keys = np.concatenate(parts)
    return Ids(keys, keys.shape, "fid", strings)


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


def _from_integers(column: npt.NDArray[Any], prefix: np.uint64) -> tuple[U64, dict[int, str]]:
    words = column.astype(np.uint64)
    fids = integer_fids(prefix, words.view(np.int64))

    is_hashed = words > IDENTITY_MASK
    integers = dict(zip(fids[is_hashed].tolist(), column[is_hashed].tolist(), strict=True))
    return fids, {fid: str(integer) for fid, integer in integers.items()}


def _from_strings(column: npt.NDArray[Any], prefix: np.uint64) -> tuple[U64, dict[int, str]]:
    strings = column.tolist()
    try:
        fids = column_fids(prefix, pa.array(strings, pa.string()), _NO_MISSING)
    except UnicodeEncodeError as error:
        raise ValueError(
            f"the ID {error.object!r} is not valid Unicode; encode binary IDs as text, such as hex"
        ) from None
    return fids, dict(zip(fids.tolist(), strings, strict=True))
