"""The messages of a frame: whatever is sent arrives, and an invalid frame is rejected."""

from __future__ import annotations

import struct
from dataclasses import replace
from typing import TYPE_CHECKING, Any

import numpy as np
import pytest
from hypothesis import given
from hypothesis import strategies as st

from tests.ps.net.frames import decoded, dense_part, described, received, round_trip, with_checksum
from tests.ps.shards import make_push
from trilith.base.errors import CorruptMessageError, ShapeError
from trilith.ps.exchange import messages
from trilith.ps.exchange.frames import Kind, write_frame
from trilith.ps.messages import PulledWeights, Push, PushReceipt, RowGradients, StateUpdate
from trilith.ps.stream import Span

if TYPE_CHECKING:
    from trilith.base.arrays import F32

_U63 = (1 << 63) - 1
numbers = st.integers(0, _U63)
times = st.integers(-_U63, _U63)
names = st.text(max_size=8)
sizes = st.integers(0, 5)

ROWS = RowGradients(
    np.arange(5, dtype=np.uint64), np.ones((5, 3), np.float32), np.ones(5, np.uint32)
)
PUSH = messages.encode_push(
    Push((Span("p", 0, 5),), 1, rows={"t": ROWS}, dense={"b": np.ones(3, np.float32)})
)


def floats(draw: st.DrawFn, *shape: int) -> F32:
    """Any bits: also those of NaN with a payload, and of -0."""
    seed = draw(st.integers(0, 2**32 - 1))
    bits = np.random.default_rng(seed).integers(0, 2**32, shape, dtype=np.uint32)
    return bits.view(np.float32)


def dense_of(draw: st.DrawFn) -> dict[str, F32]:
    shapes = draw(st.dictionaries(names, st.lists(sizes, max_size=3), max_size=3))
    return {name: floats(draw, *shape) for name, shape in shapes.items()}


spans = st.builds(
    lambda name, begin, length: Span(name, begin, begin + length),
    names,
    st.integers(0, _U63 - 9),
    st.integers(0, 9),
)


@st.composite
def pushes(draw: st.DrawFn) -> Push:
    rng = np.random.default_rng(draw(st.integers(0, 2**32 - 1)))
    rows = {}
    for table in draw(st.lists(names, max_size=3, unique=True)):
        n, width = draw(sizes), draw(sizes)
        fids = rng.integers(0, 2**64, n, dtype=np.uint64)
        counts = rng.integers(0, 2**32, n, dtype=np.uint32)
        kinds = rng.integers(0, 3, n, dtype=np.uint8) if draw(st.booleans()) else None
        rows[table] = RowGradients(fids, floats(draw, n, width), counts, row_kinds=kinds)
    return Push(
        tuple(draw(st.lists(spans, max_size=3))),
        draw(times),
        draw(numbers),
        rows=rows,
        examples=draw(numbers),
        covered_us=draw(numbers),
        dense=dense_of(draw),
        state={
            f"@{table}": StateUpdate(update.fids[::-1], floats(draw, len(update.fids), draw(sizes)))
            for table, update in rows.items()
        },
    )


@st.composite
def answers(draw: st.DrawFn) -> PulledWeights:
    tables = draw(st.dictionaries(names, st.tuples(sizes, sizes), max_size=3))
    rows = {table: floats(draw, *shape) for table, shape in tables.items()}
    kinds = {table: np.arange(count, dtype=np.uint8) % 3 for table, (count, _) in tables.items()}
    versions = tuple(draw(st.lists(numbers, max_size=1)))
    return PulledWeights(rows, dense_of(draw), versions, row_kinds=kinds)


def is_bit_identical(found: Any, expected: Any) -> bool:
    """Equal bit by bit, of one dtype and shape, and in one order."""
    if isinstance(expected, dict):
        return list(found) == list(expected) and all(
            is_bit_identical(found[k], expected[k]) for k in expected
        )
    if isinstance(expected, np.ndarray):
        shaped = (found.dtype, found.shape) == (expected.dtype, expected.shape)
        return bool(shaped and found.tobytes() == expected.tobytes())
    if isinstance(expected, StateUpdate):
        return all(map(is_bit_identical, found, expected, strict=True))
    if hasattr(expected, "__slots__"):
        return all(
            is_bit_identical(getattr(found, k), getattr(expected, k)) for k in expected.__slots__
        )
    return bool(found == expected)


@given(pushes())
def test_push_message_round_trips(push: Push) -> None:
    assert is_bit_identical(messages.decode_push(round_trip(messages.encode_push(push))), push)


def test_push_message_keeps_the_new_occurrences() -> None:
    rows = replace(ROWS, occurrences=np.arange(5, dtype=np.uint32) % 2)
    push = Push((Span("p", 0, 5),), 1, rows={"t": rows, "u": ROWS})
    decoded_push = messages.decode_push(round_trip(messages.encode_push(push)))
    assert is_bit_identical(decoded_push, push)


@given(st.dictionaries(names, st.lists(st.integers(0, 2**64 - 1))), st.booleans())
def test_pull_request_round_trips(wanted: dict[str, list[int]], dense: bool) -> None:
    fids = {table: np.array(some, dtype=np.uint64) for table, some in wanted.items()}
    found, found_dense = messages.decode_pull(round_trip(messages.encode_pull(fids, dense=dense)))
    assert found_dense == dense
    assert is_bit_identical(found, fids)


@given(answers())
def test_pull_response_round_trips(pulled: PulledWeights) -> None:
    assert is_bit_identical(
        messages.decode_pulled(round_trip(messages.encode_pulled(pulled))), pulled
    )


def test_arrays_of_the_wrong_kind_are_not_sent() -> None:
    fids, grads, counts = ROWS.fids, ROWS.grads, ROWS.counts
    for rows in (
        RowGradients(fids.astype(np.int64), grads, counts),
        RowGradients(fids, grads.astype(np.float64), counts),
        RowGradients(fids, grads, counts.astype(np.int32)),
        RowGradients(fids, grads[:2], counts),
        RowGradients(fids, grads, counts[:2]),
        RowGradients(fids, grads[:, 0], counts),
    ):
        with pytest.raises(ShapeError):
            messages.encode_push(Push((Span("p", 0, 1),), 0, rows={"t": rows}))
    with pytest.raises(ShapeError):
        write_frame([messages.encode_push(Push((Span("p", 0, 1 << 70),), 0))])


def test_strided_arrays_arrive_in_order() -> None:
    grads = np.arange(30, dtype=np.float32).reshape(3, 10).T[::2]
    push = Push((Span("p", 0, 1),), 0, rows={"t": RowGradients(ROWS.fids, grads, ROWS.counts)})
    found = messages.decode_push(round_trip(messages.encode_push(push)))
    assert np.array_equal(found.rows["t"].grads, grads)


@given(st.booleans(), numbers, numbers, st.booleans())
def test_receipt_round_trips(applied, created, rejected, is_early):
    receipt = PushReceipt(applied, created, rejected, is_early)
    assert messages.decode_receipts(round_trip(messages.encode_receipt(receipt))) == [receipt]


def test_any_flipped_bit_is_detected():
    frame = received(write_frame([PUSH]))
    for at in range(len(frame)):
        for bit in range(8):
            altered = bytearray(frame)
            altered[at] ^= 1 << bit
            with pytest.raises(CorruptMessageError):
                decoded([altered])


def test_a_truncated_or_extended_frame_is_detected_even_with_a_valid_checksum():
    frame = bytes(received(write_frame([PUSH._replace(dense={})])))
    for changed in (*(frame[:length] for length in range(len(frame))), frame + bytes(8)):
        with pytest.raises(CorruptMessageError):
            decoded([with_checksum(changed)])


def pulled_with(width, count, names=("rows",), dense=b""):
    description = [[Kind.PULLED, [], [["t", width, names]]]]
    frame = described(description, struct.pack("<qQ", 0, count) + dense)
    return messages.decode_pulled(*decoded([frame]))


@pytest.mark.parametrize(
    "arguments",
    [
        (1 << 62, 1 << 62),
        (1 << 62, 0),
        (-1, 0),
        (1, 1 << 62),
        (1, (1 << 64) - 1),
        (1, 1),
        (3, 0, ["other"]),
        (3, 0, ["fids"]),
        (3, 0, ["rows", "rows"]),
        (3, 0, ["rows"], dense_part([[0, "b", [1]]], b"")),
        (3, 0, ["rows"], dense_part([[1, "b", [0]]], b"")),
        (3, 0, ["rows"], dense_part([[0, 7, [0]]], b"")),
        (3, 0, ["rows"], dense_part([[0, "b", [0] * 65]], b"")),
        (3, 0, ["rows"], dense_part([[0, "b", [1]]], bytes(16))),
    ],
)
def test_sizes_and_names_that_do_not_fit_the_payload_are_rejected(arguments):
    valid = pulled_with(3, 0, dense=dense_part([[0, "b", [1]]], bytes(8)))
    assert (valid.rows["t"].shape, valid.dense["b"].shape) == ((0, 3), (1,))
    with pytest.raises(CorruptMessageError):
        pulled_with(*arguments)


@pytest.mark.parametrize(
    ("at", "value"),
    [(0, -1), (1, -1), (1, 1 << 17), (2, -1), (3, -1), (4, -1), (6, -1), (6, 3), (9, 1.5), (9, np.nan), (11, -1), (11, 6)],
)  # fmt: skip
def test_a_push_with_an_invalid_token_origin_or_span_is_rejected(at, value):
    message = round_trip(PUSH)
    changed = (*message.numbers[:at], value, *message.numbers[at + 1 :])
    with pytest.raises(CorruptMessageError):
        messages.decode_push(message._replace(numbers=changed))


@pytest.mark.parametrize("name", ["fids", "grads", "counts", "rows"])
def test_a_push_with_a_missing_or_surplus_array_is_rejected(name):
    message = round_trip(PUSH)
    [(_, _, arrays)] = message.sections
    if arrays.pop(name, None) is None:
        arrays[name] = ROWS.grads
    with pytest.raises(CorruptMessageError):
        messages.decode_push(message)


def test_a_push_that_lists_a_table_twice_is_rejected():
    push = messages.encode_push(make_push(1, 0, 10))
    with pytest.raises(CorruptMessageError, match="twice"):
        round_trip(push._replace(sections=[*push.sections, push.sections[0]]))
