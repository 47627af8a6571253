"""The Faiss index of examples/fresh_index.py follows a running job of tables alone."""

import runpy
from pathlib import Path

import numpy as np
import pytest

import trilith
from tests.tables.jobs import tables_job
from trilith.model.batch import IdTexts
from trilith.model.fids import make_fid
from trilith.tables.session import TableSession

pytestmark = pytest.mark.system

EXAMPLE = Path(__file__).parents[2] / "examples" / "fresh_index.py"
FEATURES = [
    {"name": "user", "kind": "categorical"},
    {"name": "item", "kind": "categorical", "table": "items", "ttl": "1h", "keep_names": True},
]
NOW_S = 1_700_000_000
NORTH, EAST, SOUTH = [1, 0, 0, 0], [0, 1, 0, 0], [-1, 0, 0, 0]


def save_items(session, minute, **vectors):
    """Write some items' embeddings at a minute of event time, and return the mark of that state."""
    fids = np.array([make_fid(2, name) for name in vectors], np.uint64)
    order = fids.argsort()
    names = np.array([name.encode() for name in vectors], np.object_)
    weights = np.array([*vectors.values()], np.float32)
    session.assign(
        {"items": (fids, weights)},
        time_s=NOW_S + 60 * minute,
        names=IdTexts(fids[order], names[order]),
    )
    return session.mark()


def test_the_index_follows_updates_expiry_a_deletion_a_reshard_and_a_rollback(tmp_path):
    with (
        tables_job(tmp_path, shards=2, features=FEATURES) as job,
        TableSession(job.store) as session,
    ):
        fresh = runpy.run_path(str(EXAMPLE))["FreshIndex"](job.store, "item")
        first = save_items(session, 0, lamp=NORTH, chair=EAST, rug=SOUTH)
        assert fresh.refresh().is_full
        assert fresh.search(NORTH, 5) == ["lamp", "chair", "rug"]

        save_items(session, 30, chair=SOUTH, rug=NORTH, vase=EAST)
        job.run.target.reshard(3, dry_run=False)
        save_items(session, 70, vase=EAST)  # the lamp expires
        assert not fresh.refresh().is_full
        assert fresh.search(NORTH, 5) == ["rug", "vase", "chair"]

        job.run.target.forget("item", ["rug"])
        assert not fresh.refresh().is_full
        assert fresh.search(NORTH, 5) == ["vase", "chair"]
        assert sorted(fresh.names.values()) == ["chair", "vase"]

        session.restore(first)
        assert "earlier state" in fresh.refresh().reason
        assert fresh.search(NORTH, 5) == ["lamp", "chair"]


def test_each_table_has_batches_of_its_own_width(tmp_path):
    with tables_job(tmp_path) as job, TableSession(job.store) as session:
        user, item = (np.array([make_fid(slot, 7)], np.uint64) for slot in (1, 2))
        ones = np.ones((1, 8), np.float32)
        session.assign({"default": (user, ones), "items": (item, ones[:, :4].copy())})
        session.mark()
        batches = [*trilith.ChangeReader(job.store).read()]

    records = [batch.select(["feature", "id", "weights"]).to_pylist() for batch in batches]
    assert records == [
        [{"feature": "user", "id": 7, "weights": [1.0] * 8}],
        [{"feature": "item", "id": 7, "weights": [1.0] * 4}],
    ]
