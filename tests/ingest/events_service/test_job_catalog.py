"""Retries of item calls in a job whose event times are coarser than the calls' own times."""

import json
from contextlib import suppress
from types import SimpleNamespace

import numpy as np
import pyarrow as pa
import pytest

from trilith.base.errors import JobBusyError
from trilith.ingest import events_pb2 as pb
from trilith.ingest.errors import SinkError
from trilith.ingest.events_service.catalog import JobCatalog
from trilith.ingest.joiner.records import with_timestamps
from trilith.job import parse_job
from trilith.job.planner import resolve_job_config
from trilith.ps.withdrawals import WithdrawalChange, Withdrawals

JOB = """
job: shop
source: {format: log, path: events/clicks}
event_time: {column: ts, format: "PATTERN"}
features:
  - {name: user, kind: categorical}
  - {name: item, kind: categorical}
  - {name: stock, kind: numeric, attribute_of: item}
model: {kind: recommender, user: user, item: item}
serve: {recommend: {item: item, available: stock}}
events: {path: events}
"""
FIRST_US = 1_798_000_000_100_000
LATER_US, NOW_US = FIRST_US + 300_000, FIRST_US + 1_000_000


class Shop:
    """A catalog with an event log and a coordinator in memory. `fault` names the part that fails."""

    def __init__(self, pattern):
        self.config = resolve_job_config(parse_job(JOB.replace("PATTERN", pattern)), follow=True)
        self.stream = next(iter(self.config.events.rules.consumed_streams))
        self.withdrawals = Withdrawals()
        self.log = {}
        self.fault = None
        self.restart()

    def restart(self):
        self.catalog = JobCatalog(self.config.examples, self.config.events.rules, self)

    def append(self, records, producer, _sequence):
        if self.fault == "log":
            raise SinkError("the disk is full")
        return self.log.setdefault(producer, records) is records

    def change_withdrawals(self, changes, **_):
        if self.fault == "store":
            raise JobBusyError("the store is slow")
        self.withdrawals = self.withdrawals.apply(changes)

    def update(self, stock, time_us):
        line = json.dumps({"item": "lamp", "stock": stock}).encode()
        request = pb.UpdateItemsRequest(json_lines=line, event_ts_us=time_us)
        self.catalog.update(request, SimpleNamespace(stream=lambda _: self), NOW_US)

    def is_sold_out(self):
        return self.withdrawals.is_withdrawn.item()

    def event_time_us(self, records):
        return with_timestamps(records, self.config.examples.event_time)["ts"][0].value


def record(stock, ts, **more):
    fields = {"item": "lamp", "stock": stock, "ts": ts, "event_ts_us": LATER_US}
    return pa.RecordBatch.from_pylist([fields | more])


@pytest.mark.parametrize("fault", [None, "log", "store", "restart"])
@pytest.mark.parametrize("pattern", ["%Y-%m-%d %H:%M:%S.%f", "%Y-%m-%d %H:%M:%S", "%y%m%d"])
def test_a_retry_does_not_undo_a_later_update(pattern, fault):
    shop = Shop(pattern)
    shop.fault = fault
    with suppress(SinkError):
        shop.update(0, FIRST_US)
    shop.fault = None
    if fault == "restart":
        shop.restart()
    shop.update(5, LATER_US)
    shop.update(0, FIRST_US)
    assert not shop.is_sold_out()
    shop.catalog.retry_unsaved()
    assert not shop.is_sold_out()
    trained = {rows["stock"][0].as_py(): shop.event_time_us(rows) for rows in shop.log.values()}
    assert trained == {0: FIRST_US, 5: LATER_US}


def test_a_retry_does_not_undo_a_later_call_that_was_given_the_same_time():
    shop = Shop("%Y-%m-%d")
    for stock in (0, 5, 0):
        shop.update(stock, FIRST_US)
    assert not shop.is_sold_out()


def test_a_queued_change_does_not_undo_a_later_record_with_the_same_time():
    shop = Shop("%Y-%m-%d")
    for stock, fault in (0, "store"), (5, None):
        shop.fault = fault
        shop.catalog.observe_append(shop.stream, record(stock, "2026-12-01"), NOW_US)
    shop.catalog.retry_unsaved()
    assert not shop.is_sold_out()


def test_an_outage_of_any_length_loses_no_items_latest_stock():
    shop = Shop("%Y-%m-%d")
    shop.fault = "store"
    queue = shop.catalog._unsaved
    for call in range(12_000):
        queue.add([WithdrawalChange(np.array([call % 3]), call % 2 == 0, times_us=call)])
    queue.add([WithdrawalChange(np.array([0, 3]), is_withdrawn=True, times_us=0)])  # a late call
    assert len(queue) == 4
    with pytest.raises(SinkError):
        shop.catalog.retry_unsaved()

    shop.fault = None
    shop.catalog.retry_unsaved()
    assert (shop.withdrawals.items.tolist(), len(queue)) == ([1, 3], 0)


def test_a_change_that_is_queued_during_a_retry_is_saved_too():
    shop = Shop("%Y-%m-%d")
    shop.fault = "store"
    shop.update(0, FIRST_US)
    save = shop.change_withdrawals

    def restock_and_save(changes, **_):
        del shop.change_withdrawals
        shop.update(5, LATER_US)
        shop.fault = None
        save(changes)

    shop.change_withdrawals = restock_and_save
    shop.catalog.retry_unsaved()
    assert not shop.is_sold_out()


@pytest.mark.parametrize(
    ("appended", "wins"),
    [
        (record(0, "20261223"), True),
        (record(0, 20261223), True),
        (record(0, "20261222"), False),
        (record(0, "20261223", user="ada"), False),
    ],
    ids=["today", "integer", "yesterday", "example"],
)
def test_an_appended_update_of_the_same_day_follows_an_earlier_call(appended, wins):
    shop = Shop("%Y%m%d")
    shop.update(5, FIRST_US)
    records = shop.catalog.prepare_append(shop.stream, appended, NOW_US)
    shop.catalog.observe_append(shop.stream, records, NOW_US)
    assert shop.is_sold_out() == wins
    assert shop.event_time_us(records) == (LATER_US if wins else shop.event_time_us(appended))
