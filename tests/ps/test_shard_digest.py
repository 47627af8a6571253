"""The digest of a shard: of its content, all of it, and of nothing else."""

from __future__ import annotations

from typing import TYPE_CHECKING

import numpy as np

from tests.ps.fids import fids_of, gradients
from tests.ps.shards import make_trained_shard
from trilith.ps.admission import AdmitAfter
from trilith.ps.messages import Push
from trilith.ps.optimizers import Sgd
from trilith.ps.shard.shard import Shard, ShardSpec
from trilith.ps.stream import Span
from trilith.ps.table import SlotPolicy, TableSpec

if TYPE_CHECKING:
    from collections.abc import Callable


def test_digest_depends_on_content_and_not_layout() -> None:
    """The same rows, made in another order, in other places, after other rows had been there."""
    spec = ShardSpec("m", (TableSpec("t", 1, Sgd(1.0), capacity_rows=4_000),))
    left, right = Shard(spec), Shard(spec)
    fids = np.arange(2_000, dtype=np.uint64)
    left.push(Push((Span("p", 0, 10),), 7, rows={"t": gradients(fids)}))
    right.table("t").push(gradients(fids_of(range(5_000, 6_500))), now_s=0)
    right.table("t").remove(fids_of(range(5_000, 6_500)))
    shuffled = np.random.default_rng(1).permutation(fids)
    right.push(Push((Span("p", 0, 10),), 7, rows={"t": gradients(shuffled)}))
    assert left.table("t").export().fids.tolist() != right.table("t").export().fids.tolist()
    assert left.digest() == right.digest()


CHANGES: dict[str, Callable[[Shard], object]] = {
    "a weight": lambda s: s.table("linear").push(gradients(fids_of([1]), 1e-3), now_s=0),
    "a row more": lambda s: s.table("linear").push(gradients(fids_of([4_000]), 0.0), now_s=0),
    "a row less": lambda s: s.table("linear").remove(s.table("linear").export().fids[:1].copy()),
    "a time": lambda s: s.table("factors").push(
        gradients(s.table("factors").export().fids[:1].copy(), 0.0, 6), now_s=999
    ),
    "a position": lambda s: s.push(Push((Span("p", 30, 31),), event_ts_us=0)),
    "the clock": lambda s: s.push(Push((Span("p", 30, 31),), event_ts_us=20_000_001)),
    "a dense variable": lambda s: s.push(
        Push((Span("p", 30, 31),), event_ts_us=0, dense={"b": np.full(4, 1e-3, np.float32)})
    ),
}


def test_the_digest_changes_with_any_content() -> None:
    digests = {make_trained_shard().digest()}
    for change in CHANGES.values():
        shard = make_trained_shard()
        change(shard)
        digests.add(shard.digest())
    assert len(digests) == 1 + len(CHANGES)


def test_digest_includes_admission_counts() -> None:
    table = TableSpec(
        "t",
        1,
        Sgd(1.0),
        slots=(SlotPolicy(1, admission=AdmitAfter(9)),),
        capacity_rows=100,
        remembered_fids=1_000,
    )
    left, right = (Shard(ShardSpec("m", (table,))) for _ in range(2))
    for shard, fid in ((left, 1), (right, 2)):
        shard.push(Push((Span("p", 0, 1),), 0, rows={"t": gradients(fids_of([fid], slot=1))}))
    assert left.digest() != right.digest()
