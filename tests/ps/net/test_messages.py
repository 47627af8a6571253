"""Messages between processes: whatever is sent arrives, and what was altered on the way does not."""

from __future__ import annotations

import random
import struct
from collections import Counter
from dataclasses import replace
from typing import TYPE_CHECKING, Any

import msgpack
import numpy as np
import pytest
import xxhash
from hypothesis import assume, given
from hypothesis import strategies as st

import trilith.base.errors as ps_errors
from tests.faults.mutations import mutate_frame
from tests.more import extra_cases
from tests.ps.net.frames import decoded, described, frame_of, round_trip, with_checksum
from tests.ps.shards import make_push, make_shard
from tests.seeds import seed_of
from trilith.base.errors import CorruptMessageError, PsError, ShapeError, StaleGenerationError
from trilith.ps.block.block import Cursor
from trilith.ps.messages import Origin, PulledWeights, Push, PushReceipt, RowGradients, StateUpdate
from trilith.ps.net import messages
from trilith.ps.net.messages import TargetShard
from trilith.ps.net.wire import FRAME, MAGIC, VERSION, MessageKind, frame_messages, is_pull
from trilith.ps.stream import Span

if TYPE_CHECKING:
    from collections.abc import Callable

    from trilith.base.arrays import F32

_U63 = (1 << 63) - 1
numbers = st.integers(0, _U63)
times = st.integers(-_U63, _U63)
names = st.text(max_size=8)
askers = st.builds(TargetShard, numbers, st.integers(1, _U63), st.none() | numbers)
sizes = st.integers(0, 5)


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
        draw(st.none() | times),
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
    assert is_bit_identical(
        messages.decode_push_request(round_trip(messages.encode_push_request(push))), push
    )


def test_push_message_keeps_the_new_occurrences() -> None:
    rows = replace(ROWS, occurrences=np.arange(5, dtype=np.uint32) % 2)
    push = Push((Span("p", 0, 5),), 1, rows={"t": rows, "u": ROWS})
    decoded_push = messages.decode_push_request(round_trip(messages.encode_push_request(push)))
    assert is_bit_identical(decoded_push, push)


@given(st.dictionaries(names, st.lists(st.integers(0, 2**64 - 1))), st.booleans())
def test_pull_request_round_trips(wanted: dict[str, list[int]], dense: bool) -> None:
    fids = {table: np.array(some, dtype=np.uint64) for table, some in wanted.items()}
    found, found_dense = messages.decode_pull_request(
        round_trip(messages.encode_pull_request(fids, dense=dense))
    )
    assert found_dense == dense
    assert is_bit_identical(found, fids)


@given(answers())
def test_pull_response_round_trips(pulled: PulledWeights) -> None:
    assert is_bit_identical(
        messages.decode_pull_response(round_trip(messages.encode_pull_response(pulled))), pulled
    )


@given(askers, st.dictionaries(names, numbers), numbers, numbers, numbers)
def test_small_messages_round_trip(
    requested: TargetShard, owners: dict[str, int], epoch: int, generation: int, wait_ms: int
) -> None:
    fence = messages.encode_fence_request(requested, owners)
    assert messages.decode_fence_request(fence) == (requested, owners)
    assert (
        messages.decode_positions_request(messages.encode_positions_request(requested)) == requested
    )
    assert messages.decode_positions_response(messages.encode_positions_response(owners)) == owners
    assert messages.decode_base_request(messages.encode_base_request(requested)) == (
        requested,
        None,
    )
    assert messages.decode_open_request(messages.encode_open_request(requested)) == requested
    after = Cursor(epoch, generation)
    read = messages.encode_read_request(requested, after, wait_ms)
    assert messages.decode_read_request(read) == (requested, after, wait_ms, None)
    assert messages.decode_block_response(messages.encode_block_response(epoch)) == epoch
    receipt = PushReceipt(applied=bool(epoch & 1), rows_created=epoch, rows_rejected=generation)
    assert (
        messages.decode_push_response(round_trip(messages.encode_push_response(receipt))) == receipt
    )
    messages.decode_fence_response(messages.encode_fence_response())


ROWS = RowGradients(
    np.arange(5, dtype=np.uint64), np.ones((5, 3), np.float32), np.ones(5, np.uint32)
)
PUSH = messages.encode_push_request(
    Push((Span("p", 0, 5),), 1, rows={"t": ROWS}, dense={"b": np.ones(3, np.float32)})
)
FENCE = messages.encode_fence_request(TargetShard(0, 1), {"p": 3})
READERS: dict[MessageKind, Callable[[bytes], object]] = {
    MessageKind.OPEN: messages.decode_open_request,
    MessageKind.OPENED: messages.decode_open_response,
    MessageKind.FENCE: messages.decode_fence_request,
    MessageKind.POSITIONS: messages.decode_positions_request,
    MessageKind.READ: messages.decode_read_request,
    MessageKind.BASE: messages.decode_base_request,
    MessageKind.READ_SELECTED: messages.decode_read_request,
    MessageKind.BASE_SELECTED: messages.decode_base_request,
    MessageKind.FENCED: messages.decode_fence_response,
    MessageKind.REACHED: messages.decode_positions_response,
    MessageKind.BLOCK: messages.decode_block_response,
}


@pytest.mark.parametrize(
    ("data", "read"), [(frame_of(PUSH), decoded), (FENCE, messages.decode_fence_request)]
)
def test_any_flipped_bit_is_detected(data: bytes, read) -> None:
    read(data)
    for at in range(len(data)):
        for bit in range(8):
            altered = bytearray(data)
            altered[at] ^= 1 << bit
            with pytest.raises(CorruptMessageError):
                read(bytes(altered))


def test_truncated_or_extended_message_is_detected() -> None:
    body = frame_of(PUSH)[FRAME.size :]
    for changed in (*(body[:length] for length in range(len(body))), body + bytes(8)):
        with pytest.raises(CorruptMessageError):
            decoded(with_checksum(changed))
    for changed in (*(FENCE[:length] for length in range(len(FENCE))), FENCE + bytes(8)):
        with pytest.raises(CorruptMessageError):
            messages.decode_fence_request(changed)


def test_connection_sends_each_layout_once_and_bounds_its_layout_cache() -> None:
    sent, layouts = {}, {}
    for partition in [*range(200), 0, 199, 150]:
        for count in (2, 4):
            rows = RowGradients(ROWS.fids[:count], ROWS.grads[:count], ROWS.counts[:count])
            push = Push((Span(f"p{partition}", 0, count),), 0, rows={"table": rows})
            frame = b"".join(frame_messages([messages.encode_push_request(push)], sent))
            assert is_bit_identical(messages.decode_push_request(*decoded(frame, layouts)), push)
        assert b"table" not in frame
    assert len(layouts) == 64
    with pytest.raises(CorruptMessageError, match="unknown layout"):
        decoded(frame)
    with pytest.raises(CorruptMessageError, match="unknown layout 64"):
        decoded(with_checksum(described([MessageKind.RECEIPT, [], []], bytes(24), number=64)))


@pytest.mark.parametrize("count", [2_000, *extra_cases([50_000])])
def test_mutated_frame_is_rejected_or_leaves_the_shard_usable(count: int) -> None:
    seed = seed_of()
    print(f"seed {seed}")
    rng, outcomes, shard = random.Random(seed), Counter(), make_shard()  # noqa: S311
    for number in range(count):
        push = replace(make_push(1, 0, 10, partition=f"p{number}"), origin=Origin((0,), 0.5, 2))
        pull = messages.encode_pull_request({"factors": ROWS.fids}, dense=True)
        try:
            for message in decoded(
                mutate_frame(rng.choice((messages.encode_push_request(push), pull)), rng)
            ):
                if is_pull(message):
                    shard.pull(messages.decode_pull_request(message)[0])
                else:
                    shard.push(messages.decode_push_request(message))
            outcomes["accepted"] += 1
        except PsError as error:
            outcomes[type(error).__name__] += 1
    assert outcomes.keys() >= {"accepted", "CorruptMessageError", "ShapeError"}, outcomes
    assert shard.digest()


@given(st.sampled_from(sorted(READERS)), st.binary(max_size=100))
def test_arbitrary_bytes_cause_at_most_a_rejection(kind: MessageKind, data: bytes) -> None:
    with pytest.raises(CorruptMessageError):
        READERS[kind](data)


def forge_message(kind: MessageKind, head: bytes) -> bytes:
    """A message of any content whose checksum is right."""
    content = (
        struct.pack("<2sBBIQ", MAGIC, VERSION, kind, len(head), 0) + head + bytes(-len(head) % 8)
    )
    return content + struct.pack("<Q", xxhash.xxh3_64_intdigest(content))


anything = st.recursive(
    st.none()
    | st.booleans()
    | st.integers(-(2**63), 2**64 - 1)
    | st.floats()
    | st.text(max_size=4)
    | st.binary(max_size=4),
    lambda inner: st.lists(inner, max_size=5) | st.dictionaries(st.text(max_size=2), inner),
    max_leaves=12,
)


VALID_HEADS = {
    MessageKind.OPEN: [0, 1, None],
    MessageKind.OPENED: [1, b"ticket"],
    MessageKind.FENCE: [0, 1, None, [["p", 1]]],
    MessageKind.POSITIONS: [0, 1, None],
    MessageKind.READ: [0, 1, None, [0, 0], 0],
    MessageKind.BASE: [0, 1, None],
    MessageKind.READ_SELECTED: [0, 1, None, [0, 0], 0, [], [0, 1]],
    MessageKind.BASE_SELECTED: [0, 1, None, [], [0, 1]],
    MessageKind.FENCED: [],
    MessageKind.REACHED: [[["p", 1]]],
    MessageKind.BLOCK: [1],
}


@given(st.sampled_from(sorted(READERS)), st.integers(0, 7), anything)
def test_well_formed_message_with_invalid_content_is_rejected(
    kind: MessageKind, at: int, odd: object
) -> None:
    head = list(VALID_HEADS[kind])
    READERS[kind](forge_message(kind, msgpack.packb(head)))
    # Add a field, or replace one with a value of another type.
    assume(at >= len(head) or type(odd) not in (type(head[at]), int if head[at] is None else None))
    head[at : at + 1] = [odd]
    with pytest.raises(CorruptMessageError):
        READERS[kind](forge_message(kind, msgpack.packb(head)))


@given(st.sampled_from(sorted(READERS)), st.binary(min_size=1, max_size=40))
def test_non_msgpack_header_is_rejected(kind: MessageKind, junk: bytes) -> None:
    valid = msgpack.packb(VALID_HEADS[kind])
    for head in (valid + junk, valid[:-1], b"\xc1" + junk):  # msgpack never uses 0xc1
        with pytest.raises(CorruptMessageError, match="not valid msgpack"):
            READERS[kind](forge_message(kind, head))


def pulled_with(arrays: list[list[object]], dimensions: list[int]) -> PulledWeights:
    head = struct.pack(f"<q{len(dimensions)}q", 0, *dimensions)
    frame = with_checksum(described([MessageKind.PULLED, [], arrays], head))
    return messages.decode_pull_response(*decoded(frame))


@pytest.mark.parametrize(
    ("arrays", "dimensions"),
    [
        ([[0, "t", 2]], [1 << 62, 1 << 62]),
        ([[0, "t", 2]], [0, 1 << 62]),
        ([[0, "t", 2]], [1 << 62, 0]),
        ([[0, "t", 2]], [1, 1]),
        ([[0, "t", 2], [0, "t", 2]], [0, 0, 0, 0]),
        ([[0, "t", 1]], [0]),
        ([[1, "b", 1]], [-1]),
        ([[1, "b", 33]], [0] * 33),
        ([[2, "t", 2]], [0, 0]),
    ],
)
def test_sizes_inconsistent_with_the_payload_are_rejected(arrays, dimensions) -> None:
    assert pulled_with([[0, "t", 2]], [0, 3]).rows["t"].shape == (0, 3)
    with pytest.raises(CorruptMessageError):
        pulled_with(arrays, dimensions)


@pytest.mark.parametrize(
    ("at", "value"),
    [
        (3, -1),
        (4, -1),
        (5, -1),
        (5, 1 << 17),
        (6, 1.5),
        (6, np.nan),
        (7, -1),
        (11, -1),
        (12, -1),
        (12, 6),
    ],
)
def test_a_push_with_an_invalid_token_origin_or_span_is_rejected(at: int, value: float) -> None:
    message = round_trip(PUSH)
    changed = (*message.numbers[:at], value, *message.numbers[at + 1 :])
    with pytest.raises(CorruptMessageError):
        messages.decode_push_request(message._replace(numbers=changed))


@pytest.mark.parametrize("group", [0, 1, 2, 3, 5, 6, 7])
def test_push_with_an_array_that_belongs_to_no_table_is_rejected(group: int) -> None:
    message = round_trip(PUSH)
    message.groups[group]["other"] = ROWS.fids
    with pytest.raises(CorruptMessageError):
        messages.decode_push_request(message)


def test_unsupported_protocol_version_is_rejected_and_reported() -> None:
    other = bytearray(FENCE)
    other[2] = VERSION + 1
    with pytest.raises(CorruptMessageError, match="the same release"):
        messages.decode_fence_request(bytes(other))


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
            messages.encode_push_request(Push((Span("p", 0, 1),), 0, rows={"t": rows}))
    with pytest.raises(ShapeError):
        messages.encode_push_request(Push((Span("p", 0, 1 << 70),), 0))


def test_strided_arrays_arrive_in_order() -> None:
    grads = np.arange(30, dtype=np.float32).reshape(3, 10).T[::2]
    push = Push((Span("p", 0, 1),), 0, rows={"t": RowGradients(ROWS.fids, grads, ROWS.counts)})
    found = messages.decode_push_request(round_trip(messages.encode_push_request(push)))
    assert np.array_equal(found.rows["t"].grads, grads)


def every_error() -> list[PsError]:
    facts: dict[str, object] = {"int": 7, "float": 0.5, "str": "text", "list[str]": ["a", "b"]}
    made = []
    for kind in vars(ps_errors).values():
        if isinstance(kind, type) and issubclass(kind, PsError):
            taken = getattr(kind.__init__, "__annotations__", {})
            arguments = [
                facts[annotation] for name, annotation in taken.items() if name != "return"
            ]
            made.append(kind(*(arguments or ["what to do"])))
    return made


@pytest.mark.parametrize("error", every_error(), ids=lambda error: type(error).__name__)
def test_errors_keep_their_attributes_over_the_wire(error: PsError) -> None:
    for read, sent in (
        (messages.decode_fence_response, messages.encode_error_response(error)),
        (messages.decode_push_response, round_trip(messages.pack_error_response(error))),
    ):
        with pytest.raises(PsError) as raised:
            read(sent)
        assert type(raised.value) is type(error)
        assert str(raised.value) == str(error)
        assert vars(raised.value) == vars(error)


def test_every_response_decoder_raises_the_error_of_a_rejection() -> None:
    rejected = messages.encode_error_response(StaleGenerationError("p", 3, 2))
    for kind, read in READERS.items():
        if kind >= MessageKind.PULLED:
            with pytest.raises(StaleGenerationError):
                read(rejected)
        else:
            with pytest.raises(CorruptMessageError):
                read(rejected)
