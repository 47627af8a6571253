"""Base and block files: round trips, reading parts, and every kind of damage."""

from __future__ import annotations

from dataclasses import replace
from typing import TYPE_CHECKING

import msgpack
import numpy as np
import pytest
import xxhash
from hypothesis import given, settings
from hypothesis import strategies as st

from tests.ps.block.equality import assert_same
from tests.ps.fids import mix64
from tests.ps.store.blocks_by_hand import SHAPES, make_block, state_after, table_delta, write_base
from tests.ps.store.folder import Folder, folder
from trilith.base.errors import (
    CorruptFileError,
    ForeignFileError,
    ShapeError,
    StoreError,
)
from trilith.ps.block.block import Cursor
from trilith.ps.block.header import block_header
from trilith.ps.store.formats import base_format
from trilith.ps.store.formats.base_reader import BaseReader
from trilith.ps.store.formats.base_writer import BaseWriter
from trilith.ps.store.formats.block_file import read_block, write_block
from trilith.ps.store.names import base_name, block_name

if TYPE_CHECKING:
    from trilith.ps.block.block import Block
    from trilith.ps.store.location import Location

AT = Cursor(9, 1)
NAME = base_name(2, AT)


def make_base(rows: int, seed: int = 1) -> Block:
    rng = np.random.default_rng(seed)
    tables = {
        name: table_delta(rng, shape, range(7 * rows, 8 * rows)) for name, shape in SHAPES.items()
    }
    return make_block(9, tables, base=True)


def stored(rows: int = 40) -> tuple[Folder, Location, Block]:
    files, location = folder()
    base = make_base(rows)
    assert write_base(location, base) == len(files.files[NAME])
    return files, location, base


@pytest.fixture
def small_sections(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(base_format, "SECTION_BYTES", 600)


@pytest.mark.parametrize("rows", [0, 1, 40, 3000])
def test_base_snapshot_round_trips(rows: int, small_sections: None) -> None:
    _, location, base = stored(rows)
    reader = BaseReader(location, 2, AT)
    assert reader.model == "m"
    assert_same(reader.header, block_header(base))
    assert {n: (t.width, t.state_width, t.row_count) for n, t in reader.tables.items()} == {
        n: (*SHAPES[n], rows) for n in SHAPES
    }
    assert state_after({name: part} for name, part in reader.read_rows()) == state_after(
        [base.tables]
    )
    reader.verify()
    if rows == 3000:
        assert len(reader.tables["users"].sections) > 50


@given(first=st.integers(0, 1024), end=st.integers(0, 1024))
@settings(max_examples=30, deadline=None)
def test_any_range_of_buckets_can_be_read_alone(first: int, end: int) -> None:
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(base_format, "SECTION_BYTES", 600)
        _, location, base = stored(300)
    reader = BaseReader(location, 2, AT)
    whole = state_after([base.tables])
    found = state_after({name: part} for name, part in reader.read_rows(first, end))
    for name in SHAPES:
        wanted = {fid for fid in whole[name] if first <= mix64(fid) >> 54 < end}
        assert found[name] == {fid: whole[name][fid] for fid in wanted}


def test_a_range_reads_no_more_than_its_sections(small_sections: None) -> None:
    files, location, _ = stored(3000)
    reader = BaseReader(location, 2, AT)
    files.reads.clear()
    list(reader.read_rows(512, 520, tables={"users"}))
    assert files.reads[NAME] < 2000


def test_a_section_is_valid_until_the_next_is_requested(small_sections: None) -> None:
    _, location, _ = stored(3000)
    parts = []
    reader = BaseReader(location, 2, AT)
    for loaded in reader.sections():
        assert loaded.rows.weights.flags.writeable
        assert loaded.rows.fids.flags.aligned
        parts.append({loaded.table: loaded.rows})
        assert state_after([parts[-1]])[loaded.table].keys() == set(loaded.rows.fids.tolist())
        loaded.raw[:] = 255  # what a reader does with it is its own affair
    reader.verify()


def test_the_pieces_of_a_section_are_concatenated() -> None:
    _, location = folder()
    rng = np.random.default_rng(3)
    pieces = [table_delta(rng, (3, 2), range(i, i + i % 3)) for i in range(0, 40, 5)]
    with BaseWriter(location, 2, AT) as writer:
        writer.begin_table("users", 3, 2)
        writer.write_section(1024, *pieces)
        writer.finish(make_block(9, base=True))
    reader = BaseReader(location, 2, AT)
    found = state_after({name: part} for name, part in reader.read_rows())
    assert found == state_after({"users": piece} for piece in pieces)


def test_unfinished_base_snapshot_leaves_no_file() -> None:
    files, location = folder()
    with pytest.raises(RuntimeError, match="closed before finish"), BaseWriter(location, 2, AT):
        pass
    with BaseWriter(location, 2, AT) as writer:
        writer.begin_table("b", 1, 0)
        with pytest.raises(ShapeError, match="order"):
            writer.begin_table("a", 1, 0)
        with pytest.raises(ShapeError, match="another"):
            writer.finish(make_block(8, base=True))
        assert not files.files
        writer.finish(make_block(9, base=True))
    assert list(files.files) == [NAME]
    files.files.clear()
    assert not files.files
    with pytest.raises(ShapeError):
        write_base(location, replace(make_base(3), base=False))
    assert not files.files


def read_all(location: Location) -> None:
    reader = BaseReader(location, 2, AT)
    reader.verify()


@pytest.mark.usefixtures("no_reader_thread")
def test_every_flipped_byte_is_detected() -> None:
    files, location, _ = stored(13)
    whole = files.files[NAME]
    read_all(location)
    for at in range(len(whole)):
        damaged = bytearray(whole)
        damaged[at] ^= (0x01, 0x80, 0xFF)[at % 3]
        files.files[NAME] = bytes(damaged)
        with pytest.raises(CorruptFileError, match="shard-0002"):
            read_all(location)


def test_corruption_found_by_the_reader_thread_is_raised_to_the_caller() -> None:
    files, location, _ = stored(13)
    last = [*BaseReader(location, 2, AT).tables.values()][-1].sections[-1]
    damaged = bytearray(files.files[NAME])
    damaged[last.offset] ^= 1
    files.files[NAME] = bytes(damaged)
    with pytest.raises(CorruptFileError, match="does not match its checksum"):
        read_all(location)


def test_every_truncation_and_every_extension_is_detected() -> None:
    files, location, _ = stored(3)
    whole = files.files[NAME]
    for size in range(len(whole)):
        files.files[NAME] = whole[:size]
        with pytest.raises(CorruptFileError):
            read_all(location)
    for more in (b"\0", bytes(64), whole):
        files.files[NAME] = whole + more
        with pytest.raises(CorruptFileError):
            read_all(location)


def test_a_file_that_shrinks_while_it_is_read_is_detected() -> None:
    files, location, _ = stored(40)
    reader = BaseReader(location, 2, AT)
    files.files[NAME] = files.files[NAME][:100]
    with pytest.raises(CorruptFileError, match="is truncated after"):
        reader.verify()


def test_unsupported_format_version_is_reported_with_its_number(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    files, location, _ = stored()
    whole = files.files[NAME]
    files.files[NAME] = base_format._prelude_for_version(7) + whole[64:]
    with pytest.raises(ForeignFileError, match="version 7"):
        read_all(location)


def test_misnamed_base_snapshot_is_detected() -> None:
    files, location, _ = stored()
    for shard, at in ((1, AT), (2, Cursor(9, 2)), (2, Cursor(8, 1))):
        files.files[base_name(shard, at)] = files.files[NAME]
        with pytest.raises(CorruptFileError, match="its content, a snapshot of shard 2"):
            BaseReader(location, shard, at)


def test_missing_base_snapshot_raises_a_store_error() -> None:
    _, location = folder()
    with pytest.raises(StoreError):
        BaseReader(location, 2, AT)


@given(
    footer=st.recursive(
        st.none()
        | st.booleans()
        | st.integers(-1, 2**64 - 1)
        | st.binary(max_size=17)
        | st.text(max_size=3),
        lambda inner: st.lists(inner, max_size=7),
        max_leaves=20,
    )
)
@settings(max_examples=300, deadline=None)
def test_forged_footer_with_a_valid_checksum_is_reported_as_corrupt(footer: object) -> None:
    files, location = folder()
    for fields in (
        footer,
        ["m", 2, 9, 1, footer, 0, bytes(16)],
        ["m", 2, 9, 1, [["t", 1, 1, footer]], 0, bytes(16)],
    ):
        packed = msgpack.packb(fields)
        trailer = base_format._TRAILER.pack(
            base_format._footer_checksum(packed), len(packed), base_format._END
        )
        files.files[NAME] = base_format.current_file_prefix() + packed + trailer
        with pytest.raises(CorruptFileError):
            read_all(location)


def test_block_file_round_trips() -> None:
    files, location = folder()
    rng = np.random.default_rng(5)
    block = make_block(4, {"users": table_delta(rng, (3, 2), range(9), (50, 51))}, after=AT)
    assert write_block(location, block) == len(files.files[block_name(2, block.cursor)])
    assert_same(read_block(location, 2, block.cursor), block)


def test_corrupt_and_misplaced_block_files_are_reported_by_name() -> None:
    files, location = folder()
    block = make_block(4)
    write_block(location, block)
    name = block_name(2, block.cursor)
    whole = files.files[name]
    for shard, at in ((1, block.cursor), (2, Cursor(5, 1)), (2, Cursor(4, 2))):
        files.files[block_name(shard, at)] = whole
        with pytest.raises(CorruptFileError, match="holds an update of shard 2"):
            read_block(location, shard, at)
    write_block(location, replace(block, base=True))
    with pytest.raises(CorruptFileError, match="holds a full snapshot"):
        read_block(location, 2, block.cursor)
    for damaged in (
        whole[:-1],
        whole[:50] + b"\xff" + whole[51:],
        whole[:4] + b"\xff" + whole[5:],
        b"",
    ):
        files.files[name] = damaged
        with pytest.raises(CorruptFileError, match=name):
            read_block(location, 2, block.cursor)


def test_block_file_with_an_unsupported_version_reports_that_version() -> None:
    files, location = folder()
    block = make_block(4)
    write_block(location, block)
    name = block_name(2, block.cursor)
    content = files.files[name][:4] + b"\x09" + files.files[name][5:-16]
    files.files[name] = content + xxhash.xxh3_128_digest(content)
    with pytest.raises(ForeignFileError, match="version 9"):
        read_block(location, 2, block.cursor)
