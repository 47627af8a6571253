"""The records of a stream are read again wherever they are: in Kafka, or behind an events service."""

import json

import pyarrow as pa
import pytest

import trilith
from tests.ingest.kafka.broker import produce
from tests.ingest.kafka.mock_cluster import mock_cluster
from tests.ingest.log.logs import writer
from tests.job.changes.test_reread import TIMED, check_both_edits, converting, timed
from tests.job.changes.versions import LOG
from trilith import IncompatibleModelError
from trilith.base.clock import SystemClock
from trilith.cluster.coordinator.checkpointing.recovery import check_plan
from trilith.job import load_job
from trilith.job.opening.events import create_events_server, resolve_events_section
from trilith.job.planner import resolve_plan
from trilith.ps.store.resume import ResumeSpec

pytestmark = pytest.mark.system

RECORDS = timed(LOG[:3_000])
STORE = {"url": "../store"}


def json_messages():
    return [json.dumps(record).encode() for record in RECORDS.to_pylist()]


def arrow_messages():
    messages = []
    for rows in RECORDS.to_batches(max_chunksize=50):
        out = pa.BufferOutputStream()
        with pa.ipc.new_stream(out, rows.schema) as stream:
            stream.write_batch(rows)
        messages.append(out.getvalue().to_pybytes())
    return messages


@pytest.mark.slow
@pytest.mark.parametrize(
    ("payload", "make_messages"), [("json", json_messages), ("arrow", arrow_messages)]
)
def test_the_records_of_a_followed_topic_are_found_despite_retention(
    tmp_path, payload, make_messages
) -> None:
    with mock_cluster() as cluster:
        source = {"format": "kafka", "servers": cluster.servers, "topic": "t", "payload": payload}

        def write(name, expression, follow=True):
            keys = {"source": source | {"follow": follow}, "store": STORE, **TIMED}
            return converting(expression, **keys).write(tmp_path / name)

        messages = make_messages()
        cluster.make_topic("t", 2)
        for partition in range(2):
            produce(cluster.servers, "t", messages[partition::2], partition)
        trilith.Job(write("trained", "price", follow=False)).train()

        for partition in range(2):
            cluster.delete_before("t", partition, len(messages) // 4)
        check_both_edits(write)


def test_the_records_of_an_events_service_with_a_token_are_found(tmp_path, monkeypatch) -> None:
    monkeypatch.setenv("EVENTS_TOKEN", "a-secret-of-some-length")
    monkeypatch.setenv("STREAMS", str(tmp_path / "streams"))
    keys = {
        "source": {"format": "log", "path": "${STREAMS}/clicks"},
        "events": {
            "path": "${STREAMS}",
            "listen": "127.0.0.1:0",
            "tokens": [{"env": "EVENTS_TOKEN"}],
        },
        "store": STORE,
        **TIMED,
    }

    def write(name, expression):
        return converting(expression, **keys).write(tmp_path / name)

    with writer(tmp_path / "streams/clicks") as log:
        log.append(RECORDS.to_batches()[0])
    trilith.Job(write("trained", "price")).train()
    check_both_edits(write)

    # A cluster's coordinator may be on a machine that does not have the streams.
    job = load_job(write("remote", "-price"))
    server = create_events_server(resolve_events_section(job), SystemClock())
    with server:
        monkeypatch.setenv("STREAMS", str(tmp_path / "absent"))
        plan = resolve_plan(load_job(job.document.file), events_at=server.address)
        with pytest.raises(IncompatibleModelError, match="raises the log loss of click"):
            check_plan(plan, ResumeSpec())
