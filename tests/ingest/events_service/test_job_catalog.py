"""Retries of item calls in a job whose event times are coarser than the calls' own times."""

import json
from types import SimpleNamespace

import pytest

from trilith.ingest import events_pb2 as pb
from trilith.ingest.events_service.catalog import JobCatalog
from trilith.job import parse_job
from trilith.job.planner import resolve_job_config
from trilith.ps.withdrawals import Withdrawals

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


class Backend:
    """Stands in for the event log and the coordinator."""

    def __init__(self):
        self.withdrawals = Withdrawals()
        self.producers = set()

    def append(self, _records, producer, _sequence):
        is_new = producer not in self.producers
        self.producers.add(producer)
        return is_new

    def change_withdrawals(self, changes, **_):
        self.withdrawals = self.withdrawals.apply(changes)


@pytest.mark.parametrize("pattern", ["%Y-%m-%d %H:%M:%S.%f", "%Y-%m-%d %H:%M:%S", "%Y-%m-%d"])
def test_a_retry_does_not_undo_a_later_update_with_the_same_event_time(pattern):
    config = resolve_job_config(parse_job(JOB.replace("PATTERN", pattern)), follow=True)
    backend = Backend()
    catalog = JobCatalog(config.examples, config.events.rules, backend)

    def is_withdrawn_after(stock, time_us):
        line = json.dumps({"item": "lamp", "stock": stock}).encode()
        request = pb.UpdateItemsRequest(json_lines=line, event_ts_us=time_us)
        catalog.update(request, SimpleNamespace(stream=lambda _: backend), FIRST_US + 1_000_000)
        return backend.withdrawals.is_withdrawn.tolist()

    assert is_withdrawn_after(0, FIRST_US) == [True]
    assert is_withdrawn_after(5, FIRST_US + 300_000) == [False]
    assert is_withdrawn_after(0, FIRST_US) == [False]
