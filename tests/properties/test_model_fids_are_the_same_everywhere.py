"""Laws of fids: one logical value, one fid, whatever it is stored as; kernels equal xxhash."""

from __future__ import annotations

import re
from typing import TYPE_CHECKING, Any

import numpy as np
import pyarrow as pa
from hypothesis import example, given
from hypothesis import strategies as st
from xxhash import xxh3_64_intdigest

from trilith.model.columns.missing import USUAL
from trilith.model.columns.values import to_identifiers
from trilith.model.fids import IDENTITY_MASK, MISSING_IDENTITY, column_fids, make_fid, slot_prefix
from trilith.model.kernels.xxh3 import xxh3_of_text

if TYPE_CHECKING:
    from trilith.base.arrays import U64

SLOTS = st.integers(0, 2**16 - 1)
INTEGERS = st.one_of(
    st.integers(-(2**63), 2**63 - 1),
    st.integers(-5, 5),
    st.integers(2**48 - 3, 2**48 + 3),
    st.sampled_from([-(2**63), 2**63 - 1]),
)
TEXTS = st.one_of(
    st.text(max_size=20),
    st.from_regex(r"[+-]?[0-9]{1,22}", fullmatch=True),
    st.from_regex(r"[0-9a-f]{8}", fullmatch=True),
    st.from_regex(r"-?[0-9]{1,21}[.]0*", fullmatch=True),
    st.from_regex(r"-?[0-9]([.][0-9]{1,3})?e[+][0-9]{2,3}", fullmatch=True),
    st.from_regex(r"-?[0-9]{1,2}[.]?[0-9]{0,3}[eE][+-]?[0-9]{1,3}", fullmatch=True),
    st.sampled_from(["True", "true", "TRUE", "False", "tRUE", *USUAL]),
    st.floats(allow_nan=False, allow_infinity=False).map(repr),
    st.integers(1, 300).map("ab".__mul__),
)


def identity(value: int | str | None) -> int:
    """The rules of model.fids, word by word."""
    if value is None or value in ("", *USUAL):
        return MISSING_IDENTITY
    if isinstance(value, str):
        if value in ("True", "TRUE", "False", "FALSE"):
            value = value.lower()
        whole = re.sub(r"[.]0+$", "", value, flags=re.ASCII)
        if re.fullmatch(r"0|-?[1-9][0-9]*", whole):
            value = whole
        elif whole == "-0":
            value = "0"
        elif re.fullmatch(r"-?[0-9]([.][0-9]+)?e[+][0-9]{2,3}|-?[0-9][.][0-9]+E[0-9]{1,3}", value):
            number = float(value)
            if number.is_integer():
                value = str(int(number))
            elif abs(number) < float("inf"):
                value = repr(number)
        if not re.fullmatch(r"-?[0-9]{1,20}", value) or str(int(value)) != value:
            return xxh3_64_intdigest(value.encode()) & IDENTITY_MASK
        if not -(2**63) <= int(value) < 2**64:
            return xxh3_64_intdigest(value.encode()) & IDENTITY_MASK
        value = int(value)
    if 0 <= value < 2**48:
        return value
    return xxh3_64_intdigest((value % 2**64).to_bytes(8, "little")) & IDENTITY_MASK


def fids_of(slot: int, column: Any) -> U64:
    return column_fids(slot_prefix("f", slot), column)


@given(SLOTS, st.lists(st.one_of(st.none(), INTEGERS)))
def test_integer_fids_match_the_specification(slot: int, values: list[int | None]) -> None:
    fids = fids_of(slot, pa.array(values, pa.int64()))
    assert fids.tolist() == [(slot << 48) | identity(v) for v in values]


@given(st.lists(st.integers(0, 2**64 - 1)))
def test_unsigned_integer_fids_match_the_specification(values: list[int]) -> None:
    fids = fids_of(1, pa.array(values, pa.uint64()))
    assert fids.tolist() == [(1 << 48) | identity(v) for v in values]


@given(st.lists(st.one_of(st.none(), TEXTS)))
@example(["0", "-0", "00", "+1", "1.0", " 1", "1 ", "-", "--1", "", None])
@example([str(2**64 - 1), str(2**64), str(-(2**63)), str(-(2**63) - 1), "9" * 19, "9" * 20])
@example([str(2**48 - 1), str(2**48)])
@example(["١", "①", "é"])
@example(
    ["12.0", "12.00", "12.", "12.01", "-0.0", "1e+16", "1e16", "1e+16 ", "1.5e+16", "12abe+16"]
)
@example(["18446744073709551615.0", "18446744073709551616.0", "1" * 5_000, "1" * 5_000 + ".0"])
def test_string_fids_match_the_specification(values: list[str | None]) -> None:
    fids = fids_of(9, pa.array(values, pa.string()))
    assert fids.tolist() == [(9 << 48) | identity(v) for v in values]


@given(st.lists(st.one_of(st.none(), TEXTS), min_size=1), st.integers(1, 60), st.data())
def test_sliced_and_reencoded_columns_give_the_same_fids_as_plain_columns(
    values: list[str | None], times: int, data: st.DataObject
) -> None:
    column: Any = pa.array(values * times, pa.string())
    expected = fids_of(2, column)
    begin = data.draw(st.integers(0, len(column)))
    assert fids_of(2, column.slice(begin)).tolist() == expected[begin:].tolist()
    for other in (
        column.dictionary_encode(),
        to_identifiers(column.cast(pa.large_string()))[0],
        to_identifiers(column.cast(pa.string_view()))[0],
    ):
        assert fids_of(2, other).tolist() == expected.tolist()
        assert fids_of(2, other.slice(begin)).tolist() == expected[begin:].tolist()


@given(SLOTS, st.lists(INTEGERS))
def test_integers_and_their_strings_have_the_same_fids(slot: int, values: list[int]) -> None:
    typed = fids_of(slot, pa.array(values, pa.int64()))
    printed = fids_of(slot, pa.array([str(v) for v in values], pa.string()))
    assert typed.tolist() == printed.tolist()
    assert typed.tolist() == [make_fid(slot, v) for v in values]


def test_narrow_integer_and_null_fids_match_the_specification() -> None:
    for kind in (pa.int8(), pa.int16(), pa.int32(), pa.uint8(), pa.uint16(), pa.uint32()):
        assert fids_of(1, pa.array([7, None], kind)).tolist() == [make_fid(1, 7), make_fid(1, None)]
    assert fids_of(1, pa.array([-7], pa.int16())).tolist() == [make_fid(1, -7)]
    assert fids_of(1, pa.nulls(2)).tolist() == [make_fid(1, None)] * 2


def test_null_with_nonempty_underlying_bytes_is_missing() -> None:
    column = pa.Array.from_buffers(
        pa.string(),
        2,
        [
            pa.py_buffer(np.packbits([1, 0], bitorder="little").tobytes()),
            pa.py_buffer(np.array([0, 1, 4], np.int32).tobytes()),
            pa.py_buffer(b"axyz"),
        ],
    )
    assert fids_of(1, column).tolist() == [make_fid(1, "a"), make_fid(1, None)]


@given(st.lists(st.binary(min_size=1, max_size=240), min_size=1))
def test_kernel_hash_matches_the_library_hash(values: list[bytes]) -> None:
    data = np.frombuffer(b"".join(values), np.uint8)
    ends = np.cumsum([len(value) for value in values]).tolist()
    for value, end in zip(values, ends, strict=True):
        assert xxh3_of_text(data, end - len(value), end) == xxh3_64_intdigest(value)
