"""The catalog follows changed items at once, and sweeps the others at a limited pace."""

from __future__ import annotations

from collections import deque
from functools import partial
from unittest.mock import Mock, call

import pytest

import trilith
from tests.conditions import until
from tests.e2e.shop import ITEM, PRICE, USER, shop_job
from trilith.base.clock import ManualClock
from trilith.recommend.serving import keeper as keeper_module
from trilith.recommend.serving.keeper import CatalogKeeper
from trilith.recommend.serving.keeper_thread import _run_keeper


@pytest.mark.slow
@pytest.mark.parametrize(
    "model", [{"kind": "fm"}, {"kind": "recommender", "user": "user", "item": "item"}]
)
def test_a_catalog_update_does_not_wait_for_the_sweep(tmp_path, monkeypatch, model):
    keepers, sweep = set(), CatalogKeeper.refresh_next_chunk
    monkeypatch.setattr(keeper_module, "_CHUNK", 16)
    monkeypatch.setattr(CatalogKeeper, "refresh_next_chunk", lambda keeper: keepers.add(keeper))
    job = shop_job(
        tmp_path,
        [],
        source={"format": "log", "path": "events/examples"},
        event_time=None,
        events={"path": "events", "listen": "127.0.0.1:0"},
        join={"labels": {"click": {"window": "1h"}}},
        features=[USER, ITEM, PRICE],
        model=model,
        serve={
            "listen": "127.0.0.1:0",
            "processes": 1,
            "recommend": {"item": "item"},
            "impressions": {"item": "item"},
        },
        status_page=None,
        guard=None,
    )

    def has_total_price(total):
        return any(keeper.catalog.items.attributes["price"].sum() == total for keeper in [*keepers])

    with trilith.Job(job).serve() as loop:
        loop.append("actions", [{"item": item, "price": 1} for item in range(256)])
        until(lambda: has_total_price(256), "all items are in the catalog")
        for price in (2, 3):
            loop.append("actions", {"item": 200, "price": price})
            until(partial(has_total_price, 255 + price), "the new price is in the catalog")
    [keeper] = keepers
    keeper.scan_changes(sweep_share=0.25)
    chunks = sum(iter(partial(sweep, keeper), False))
    assert 16 * chunks == len(keeper.catalog.items.fids) / 4


def test_the_replica_is_scanned_once_per_version_and_after_a_timeout():
    clock, keeper = ManualClock(0), Mock(has_all_items=False, **{"catch_up.return_value": False})
    versions = ["first"] * 2 + ["second"] * 6
    keeper.replica.version = lambda: versions.pop(0)

    def wait(_timeout_s):
        clock.advance_s(0.125)
        return not versions

    _run_keeper(keeper, clock, Mock(), Mock(wait=wait, is_set=lambda: False), deque())
    assert keeper.scan_changes.mock_calls == [call(sweep_share=s / 5) for s in (0.125, 0.25, 0.5)]
