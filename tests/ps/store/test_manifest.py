"""Manifests as bytes: round trips, and every kind of damage to a record."""

from __future__ import annotations

import dataclasses
import struct
from typing import Any

import msgpack
import pytest
import xxhash
from hypothesis import given, settings
from hypothesis import strategies as st

from tests.ps.store.manifests import chain, make_manifest
from trilith.base.errors import CorruptFileError, ForeignFileError, StoreError
from trilith.ps.block.block import Cursor
from trilith.ps.store.formats.envelope import MAGIC, VERSION, FileKind, decode_record, encode_record
from trilith.ps.store.manifest import decode_manifest, encode_manifest, manifest_to_fields
from trilith.ps.store.names import manifest_name

NAME = manifest_name(Cursor(6, 1))


def forge_record(payload: bytes, version: int = VERSION, kind: int = FileKind.MANIFEST) -> bytes:
    """A record of any contents, with a checksum that is right."""
    content = struct.pack("<4sHHI", MAGIC, version, kind, len(payload)) + payload
    return content + xxhash.xxh3_128_digest(content)


@pytest.mark.parametrize(
    "chains",
    [
        None,
        [chain(0, 4, [5, 6])],
        [chain(0, 6, []), chain(1, None, [6]), chain(2, None, [])],
        [dataclasses.replace(chain(0, 4, [6], generation=2), positions={})],
    ],
)
def test_manifest_round_trips_through_encoding(chains: Any) -> None:
    whole = make_manifest(6, chains)
    assert decode_manifest(encode_manifest(whole), NAME) == whole


def test_encoding_is_independent_of_construction_order() -> None:
    whole = make_manifest(6)
    other = dataclasses.replace(
        whole,
        positions=dict(reversed(whole.positions.items())),
        rows=dict(reversed(list(whole.rows.items()))),
    )
    assert encode_manifest(other) == encode_manifest(whole)


def test_every_flipped_byte_is_detected() -> None:
    data = encode_manifest(make_manifest(6))
    for at in range(len(data)):
        for flip in (0x01, 0x80, 0xFF):
            damaged = bytearray(data)
            damaged[at] ^= flip
            with pytest.raises(CorruptFileError, match="e000000000006"):
                decode_manifest(bytes(damaged), NAME)


def test_every_truncation_and_every_extension_is_detected() -> None:
    data = encode_manifest(make_manifest(6))
    for damaged in [data[:length] for length in range(len(data))] + [data + b"\0", data + data]:
        with pytest.raises(CorruptFileError):
            decode_manifest(damaged, NAME)


def test_truncated_record_is_reported_as_truncated() -> None:
    data = encode_record(FileKind.LEASE, ["a" * 50])
    with pytest.raises(CorruptFileError, match=f"is truncated: it has 40 of {len(data)} bytes"):
        decode_record(FileKind.LEASE, data[:40], "c")


def test_a_misnamed_manifest_is_detected() -> None:
    for other in (make_manifest(5), make_manifest(6, generation=2)):
        with pytest.raises(CorruptFileError, match="holds the checkpoint"):
            decode_manifest(encode_manifest(other), NAME)


def test_a_record_of_another_kind_is_detected() -> None:
    with pytest.raises(CorruptFileError, match="kind"):
        decode_manifest(encode_record(FileKind.LEASE, manifest_to_fields(make_manifest(6))), NAME)


def test_version_1_manifests_have_no_features() -> None:
    whole = make_manifest(6)
    fields: Any = manifest_to_fields(whole)
    seed, tables, dense, _ = fields[3]
    fields[3] = [seed, tables, [variable[:4] for variable in dense]]
    unnamed = {
        name: dataclasses.replace(variable, parts=())
        for name, variable in whole.description.dense.items()
    }
    described = dataclasses.replace(whole.description, dense=unnamed, features=None)
    found = decode_manifest(forge_record(msgpack.packb(fields), version=1), NAME)
    assert found == dataclasses.replace(whole, description=described)


def test_unsupported_version_is_reported_only_if_the_file_is_intact() -> None:
    data = forge_record(b"whatever it holds then", version=3)
    with pytest.raises(ForeignFileError, match="version 3"):
        decode_manifest(data, NAME)
    with pytest.raises(CorruptFileError):
        decode_manifest(data[:-1], NAME)


@given(noise=st.binary(max_size=200), whole=st.booleans())
@settings(max_examples=300)
def test_random_bytes_raise_a_typed_error(noise: bytes, whole: bool) -> None:
    with pytest.raises(StoreError):
        decode_manifest(forge_record(noise) if whole else noise, NAME)


json_like = st.recursive(
    st.none()
    | st.booleans()
    | st.integers(-(2**63), 2**64 - 1)
    | st.text(max_size=4)
    | st.binary(max_size=4)
    | st.floats(),
    lambda inner: st.lists(inner, max_size=4) | st.dictionaries(st.text(max_size=3), inner),
    max_leaves=8,
)


@given(at=st.integers(0, 13), found=json_like)
@settings(max_examples=500)
def test_forged_fields_with_a_valid_checksum_decode_or_raise_a_typed_error(
    at: int, found: Any
) -> None:
    fields: list[Any] = manifest_to_fields(make_manifest(6))
    fields[at] = found
    try:
        decoded = decode_manifest(forge_record(msgpack.packb(fields)), NAME)
    except CorruptFileError:
        return
    assert decode_manifest(encode_manifest(decoded), NAME) == decoded


@pytest.mark.parametrize(
    "payload", [b"", b"\xc1", b"\x91" * 5000, b"\xdd\xff\xff\xff\xff", b"\x90"]
)
def test_invalid_payloads_are_reported_as_corrupt(payload: bytes) -> None:
    with pytest.raises(CorruptFileError):
        decode_manifest(forge_record(payload), NAME)


@pytest.mark.parametrize(
    "chains",
    [
        [],
        [chain(1, None, [1])],
        [chain(0, None, [2, 1])],
        [chain(0, 5, [5, 6])],
        [chain(0, None, [1]), chain(0, None, [1])],
    ],
)
def test_invalid_chains_are_reported_as_corrupt(chains: Any) -> None:
    with pytest.raises(CorruptFileError):
        decode_manifest(encode_manifest(make_manifest(6, chains)), NAME)


def test_record_round_trips_as_nested_lists() -> None:
    assert decode_record(FileKind.LEASE, encode_record(FileKind.LEASE, [1, [b"x", None]]), "a") == [
        1,
        [b"x", None],
    ]
