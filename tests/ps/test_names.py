"""Names of ids: there as long as the row, and no longer, in every copy of a shard."""

from __future__ import annotations

from dataclasses import replace
from typing import TYPE_CHECKING

import numpy as np
from hypothesis import given
from hypothesis import strategies as st

from trilith.ps.messages import Push, RowGradients, StateUpdate
from trilith.ps.optimizers import Sgd
from trilith.ps.shard.shard import Shard, ShardSpec
from trilith.ps.state.names import (
    _WIDTHS,
    MOST_NAME_BYTES,
    decode_names,
    encode_names,
    name_table_specs,
    untruncated_name_mask,
)
from trilith.ps.stream import Span
from trilith.ps.table import SlotPolicy, TableSpec

if TYPE_CHECKING:
    from trilith.base.arrays import F32, U64
    from trilith.ps.block.block import Block

PLAIN = TableSpec("rows", 1, Sgd(), slots=(SlotPolicy(1, ttl_s=10), SlotPolicy(2)))
SPEC = ShardSpec("m", (PLAIN, *name_table_specs({1: None})))


def encoded(fids: U64, texts: list[str]) -> dict[str, StateUpdate]:
    found = encode_names(fids, np.array([text.encode() for text in texts], dtype=object))
    return {table: StateUpdate(own, rows) for table, (own, rows) in found.items()}


def name_of(fid: int) -> str:
    """Return a name that needs one to four tables."""
    return f"id {fid}" * (1, 4, 30, 100)[fid % 4]


def push_of(offset: int, fids: U64, names: dict[str, StateUpdate], now_s: int = 0) -> Push:
    rows = RowGradients(fids, np.ones((len(fids), 1), np.float32), np.ones(len(fids), np.uint32))
    return Push(
        (Span("p", offset, offset + 1),), now_s * 1_000_000, rows={"rows": rows}, state=names
    )


def read(shard: Shard, fids: U64) -> tuple[list[str], list[bool]]:
    def rows(table: str, wanted: U64) -> F32:
        return shard.table(table).pull(wanted)

    names, whole = decode_names(fids, rows)
    assert untruncated_name_mask(fids, rows).tolist() == whole
    return names, whole


def push_named_ids(shard: Shard, offset: int, ids: list[int], now_s: int) -> None:
    """Push ids in slots 1 and 2, each with a name, of which those of slot 1 are kept."""
    fids = np.array([slot << 48 | identity for slot in (1, 2) for identity in ids], dtype=np.uint64)
    names = encoded(fids, [*map(name_of, fids.tolist())])
    assert shard.push(push_of(offset, fids, names, now_s)).applied


def stored_names(shard: Shard) -> dict[int, str]:
    """Return the name of each fid that has a row in any table of names."""
    fids = np.unique(np.concatenate([shard.table(name).export().fids for name in _WIDTHS]))
    return dict(zip(fids.tolist(), read(shard, fids)[0], strict=True))


def rows_of(shard: Shard, slot: int) -> set[int]:
    return {fid for fid in shard.table("rows").export().fids.tolist() if fid >> 48 == slot}


def test_original_ids_of_any_length_round_trip_through_rows() -> None:
    edges = np.cumsum([3 * width for width in _WIDTHS.values()]).tolist()
    texts = [
        "x" * (edge + more - len(end.encode())) + end
        for edge in (9, *edges)
        for more in range(-3, 4)
        for end in ("y", "é", "\U0001f600", "\0", "…")
    ]
    fids, shard = np.arange(len(texts), dtype=np.uint64) | np.uint64(1 << 48), Shard(SPEC)
    shard.push(push_of(0, fids, encoded(fids, texts)))
    for text, name, is_whole in zip(texts, *read(shard, fids), strict=True):
        assert is_whole == (len(text.encode()) <= MOST_NAME_BYTES)
        assert name == text if is_whole else name[-1] == "…" and text.startswith(name[:-1])


def test_original_id_truncated_by_an_earlier_release_is_completed_when_seen() -> None:
    fids, texts, shard = np.array([1 << 48], np.uint64), ["abc" * 20], Shard(SPEC)
    row = np.full((1, 16), int.from_bytes(b"abc", "little"), np.float32)
    shard.push(push_of(0, fids, {"@names": StateUpdate(fids, row)}))
    assert read(shard, fids) == (["abc" * 16 + "…"], [False])
    shard.push(push_of(1, fids, encoded(fids, texts)))
    assert read(shard, fids) == (texts, [True])


@given(
    st.lists(
        st.tuples(
            st.lists(st.integers(0, 9), min_size=1, unique=True), st.integers(0, 8), st.booleans()
        ),
        min_size=1,
        max_size=12,
    )
)
def test_original_id_is_stored_as_long_as_its_embedding(
    steps: list[tuple[list[int], int, bool]],
) -> None:
    """After every epoch, in the shard that writes and in one that applies its blocks."""
    writer, reader = Shard(SPEC), Shard(SPEC)
    blocks: list[Block] = []
    now_s = 0
    for offset, (ids, later_s, is_sealed) in enumerate([*steps, ([0], 0, True)]):
        now_s += later_s
        push_named_ids(writer, offset, ids, now_s)
        if is_sealed:
            writer.expire(now_s, budget_rows=1_000)
            blocks.append(writer.seal(sealed_us=0))
            assert reader.apply(blocks[-1])
            for shard in (writer, reader):
                assert stored_names(shard) == {fid: name_of(fid) for fid in rows_of(shard, 1)}
            assert reader.digest() == writer.digest()


def test_evicting_an_embedding_removes_its_original_id() -> None:
    table = replace(PLAIN, capacity_rows=6, on_full="evict")
    shard = Shard(ShardSpec("m", (table, *name_table_specs({1: None}))))
    for offset in range(40):
        push_named_ids(shard, offset, [offset, offset + 100], offset)
    shard.seal(sealed_us=0)
    assert 0 < len(stored_names(shard)) <= 6
    assert stored_names(shard).keys() == rows_of(shard, 1)


def test_original_id_without_an_embedding_is_not_stored() -> None:
    shard = Shard(SPEC)
    names = encoded(np.array([1 << 48 | 5], dtype=np.uint64), ["x" * 100])
    assert shard.push(Push((Span("p", 0, 1),), 0, state=names)).applied
    assert stored_names(shard) == {}


def test_original_ids_are_evicted_even_if_no_model_version_is_published() -> None:
    shard = Shard(replace(SPEC, memory_bytes=1_000_000, evicts=True))
    for offset in range(100):
        push_named_ids(shard, offset, list(range(10 * offset, 10 * offset + 10)), 0)
        assert stored_names(shard).keys() == rows_of(shard, 1)
        if offset % 7 == 0:
            shard.clear_removed_fids()
            assert shard.table("rows").rows.removed_fids().size == 0
    assert shard.table("rows").stats().rows_evicted > 1_000
    assert shard.budget.used_fraction < 1.2
