"""Messages between processes: whatever is sent arrives, and what was altered on the way does not."""

from __future__ import annotations

import struct
from typing import TYPE_CHECKING

import msgpack
import pytest
import xxhash
from hypothesis import assume, given
from hypothesis import strategies as st

import trilith.base.errors as ps_errors
from tests.ps.net.frames import received
from trilith.base.errors import CorruptMessageError, PsError, StaleGenerationError
from trilith.ps.block.block import Cursor
from trilith.ps.exchange.frames import write_frame
from trilith.ps.exchange.messages import encode_rejection, open_response
from trilith.ps.net import messages
from trilith.ps.net.messages import TargetShard
from trilith.ps.net.wire import MAGIC, VERSION, MessageKind

if TYPE_CHECKING:
    from collections.abc import Callable


_U63 = (1 << 63) - 1
numbers = st.integers(0, _U63)
names = st.text(max_size=8)
askers = st.builds(TargetShard, numbers, st.integers(1, _U63), st.none() | numbers)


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
    messages.decode_fence_response(messages.encode_fence_response())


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


def test_any_flipped_bit_is_detected() -> None:
    messages.decode_fence_request(FENCE)
    for at in range(len(FENCE)):
        for bit in range(8):
            altered = bytearray(FENCE)
            altered[at] ^= 1 << bit
            with pytest.raises(CorruptMessageError):
                messages.decode_fence_request(bytes(altered))


def test_truncated_or_extended_message_is_detected() -> None:
    for changed in (*(FENCE[:length] for length in range(len(FENCE))), FENCE + bytes(8)):
        with pytest.raises(CorruptMessageError):
            messages.decode_fence_request(changed)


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


def test_unsupported_protocol_version_is_rejected_and_reported() -> None:
    other = bytearray(FENCE)
    other[2] = VERSION + 1
    with pytest.raises(CorruptMessageError, match="the same release"):
        messages.decode_fence_request(bytes(other))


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
        (open_response, received(write_frame([encode_rejection(error)]))),
    ):
        with pytest.raises(PsError) as raised:
            read(sent)
        assert type(raised.value) is type(error)
        assert str(raised.value) == str(error)
        assert vars(raised.value) == vars(error)


def test_every_response_decoder_raises_the_error_of_a_rejection() -> None:
    rejected = messages.encode_error_response(StaleGenerationError("p", 3, 2))
    for kind, read in READERS.items():
        if kind >= MessageKind.FENCED:
            with pytest.raises(StaleGenerationError):
                read(rejected)
        else:
            with pytest.raises(CorruptMessageError):
                read(rejected)
