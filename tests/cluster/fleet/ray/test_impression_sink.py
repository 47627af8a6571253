"""A replica on Ray stores the same impressions as a local one, even those that a client may not send."""

import pyarrow as pa
import pytest

import trilith
from tests.faults.closed_loop import records
from tests.ports import free_port
from trilith.cluster.fleet.ray.actor_factory import _make_impression_sink
from trilith.job import load_job
from trilith.job.planner import resolve_plan

pytestmark = pytest.mark.system

JOB = """
job: shop
source: {format: log, path: events/examples}
label: {column: click}
features: [{name: item, kind: categorical}]
model: {kind: logistic}
serve: {listen: "127.0.0.1:0", impressions: {item: item}}
events: {path: events, listen: "%s"}
join: {labels: {click: {window: 10m}}}
"""


def test_the_events_service_does_not_screen_the_impressions_of_a_replica(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    address = f"127.0.0.1:{free_port()}"
    job = tmp_path / "job.yaml"
    job.write_text(JOB % address)
    # From a client, the service would reject the last field as a misspelling of event_ts_us.
    impression = {"request_id": "r", "item": "lamp", "eventTsUs": 1}

    with trilith.Job(job).serve():
        append = _make_impression_sink(resolve_plan(load_job(job), follow=True), address)
        append(pa.RecordBatch.from_pylist([impression]))

    assert [record["item"] for record in records(job, "impressions")] == ["lamp"]
