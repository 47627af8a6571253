"""A shard merges state updates by each table's rule, and knows no table by name."""

from __future__ import annotations

import re
from dataclasses import dataclass, replace
from pathlib import Path

import numpy as np
import pytest

from trilith.base.errors import ShapeError
from trilith.ps.client import RoutingClient
from trilith.ps.merge_rules import MergeRule
from trilith.ps.messages import Push, RowGradients, StateUpdate
from trilith.ps.optimizers import Sgd
from trilith.ps.shard.buckets import specs_by_shard
from trilith.ps.shard.shard import Shard, ShardSpec
from trilith.ps.state.tables import state_table_spec
from trilith.ps.stream import Span
from trilith.ps.table import TableSpec

ROOT = Path(__file__).parents[2]
OWNERS = {
    "names": "ps/state/names.py",
    "events": "worker/stream/event_keys.py",
    "statistics": "trilith/model/features/statistics.py",
    "histories": "trilith/model/features/history.py",
    "attributes": "trilith/model/features/attributes.py",
    "vectors": "trilith/model/features/vector.py",
}


@dataclass(frozen=True)
class Sum(MergeRule):
    name, is_idempotent = "sum", False

    def merge(self, rows, updates):
        return rows + updates


SPEC = ShardSpec(
    "m", (TableSpec("weights", 1, Sgd()), state_table_spec("sums", 2, Sum(), {0: None}))
)
FIDS = np.arange(1, 41, dtype=np.uint64)
# Larger than any gradient that a shard accepts.
ROWS = np.arange(80, dtype=np.float32).reshape(40, 2) * 2**60
PUSH = Push((Span("p", 0, 1),), 0, state={"sums": StateUpdate(FIDS, ROWS)})


@pytest.mark.parametrize("shards", [1, 3])
def test_each_update_is_merged_exactly_once(shards):
    client = RoutingClient([Shard(spec) for spec in specs_by_shard(SPEC, shards)])
    for push in (PUSH, PUSH, replace(PUSH, spans=(Span("p", 1, 2),))):
        client.push(push)
    assert (client.pull({"sums": FIDS})["sums"] == 2 * ROWS).all()


@pytest.mark.parametrize(
    ("change", "message"),
    [
        ({"rows": {"sums": RowGradients(FIDS, 0 * ROWS, np.ones(40, np.uint32))}}, "no gradients"),
        ({"state": {**PUSH.state, "weights": StateUpdate(FIDS, ROWS[:, :1])}}, "no state updates"),
        ({"state": {"sums": StateUpdate(FIDS, ROWS[:, :1])}}, r"float32\[40, 2\]"),
    ],
)
def test_incompatible_push_changes_nothing(change, message):
    shard = Shard(SPEC)
    with pytest.raises(ShapeError, match=message):
        shard.push(replace(PUSH, **change))
    assert shard.digest() == Shard(SPEC).digest()


def test_state_table_names_appear_only_in_their_own_modules():
    """The exception is the migration of released stores."""
    literal = re.compile(rf"""["']@({"|".join(OWNERS)})\b""")
    found = set()
    packages = [link.resolve() for link in (ROOT / "trilith").iterdir() if link.is_dir()]
    for file in (file for package in packages for file in package.rglob("*.py")):
        text, path = file.read_text(encoding="utf-8"), file.relative_to(ROOT.resolve()).as_posix()
        if path != "trilith/migrations/state_tables.py":
            found |= {(table, path) for table in literal.findall(text)}
        # Other modules could import a public constant.
        assert not re.search(r"^[A-Z]\w*\b.*" + literal.pattern, text, re.MULTILINE), path
    assert found == set(OWNERS.items())
