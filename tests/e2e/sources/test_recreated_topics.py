"""A job or a joiner that was stopped while its topic was recreated does not resume at its old offsets."""

import json

import pytest
from typer.testing import CliRunner

import trilith
from tests.e2e.jobs import write_job
from tests.ingest.kafka.broker import produce
from tests.ingest.kafka.mock_cluster import mock_cluster
from trilith.cli.app import app
from trilith.ingest.errors import OffsetsReusedError
from trilith.ingest.kafka.identity import TopicIdentity
from trilith.ps.store.formats.envelope import FileKind, encode_record
from trilith.ps.store.names import PARTITIONS

pytestmark = pytest.mark.system


def messages(count):
    records = (
        {
            "user_id": n % 7,
            "item_id": n % 5,
            "click": n % 2,
            "request_id": f"r{n}",
            "event_ts_us": 17 * 10**14 + n,
        }
        for n in range(count)
    )
    return [json.dumps(record).encode() for record in records]


def recreate(cluster, topic, count):
    cluster.delete_topic(topic)
    cluster.make_topic(topic)
    produce(cluster.servers, topic, messages(count))


@pytest.fixture
def cluster():
    with mock_cluster() as made:
        for topic in ("impressions", "actions", "examples"):
            made.make_topic(topic)
        yield made


def make_job(folder, cluster, topic="examples", **settings):
    source = {"format": "kafka", "servers": cluster.servers, "topic": topic}
    keys = {"label": {"column": "click"}, "model": {"kind": "counting"}, "admin": None}
    return write_job(folder, source=source, store={"url": "store"}, **keys, **settings)


@pytest.mark.slow
@pytest.mark.parametrize("is_from_earlier_release", [False, True])
def test_job_stops_at_a_longer_topic_of_the_same_name(tmp_path, cluster, is_from_earlier_release):
    job = make_job(tmp_path, cluster)
    produce(cluster.servers, "examples", messages(20))
    assert trilith.Job(job).train().examples == 20
    if is_from_earlier_release:
        names = encode_record(FileKind.PARTITIONS, [[["examples/0"]]])
        (tmp_path / "store" / PARTITIONS).write_bytes(names)
    produce(cluster.servers, "examples", messages(10))
    assert trilith.Job(job).train().examples == 30

    recreate(cluster, "examples", 50)
    with pytest.raises(OffsetsReusedError, match=r"recreated .* Give the new topic another name"):
        trilith.Job(job).train()
    assert "recreated" in CliRunner().invoke(app, ["job", "validate", str(job)]).output

    produce(cluster.servers, "impressions", messages(50))
    assert trilith.Job(make_job(tmp_path, cluster, "impressions")).train().examples == 80


def test_job_stops_at_a_longer_topic_on_a_broker_without_topic_ids(tmp_path, cluster, monkeypatch):
    record = TopicIdentity._record_topic_id
    monkeypatch.setattr(TopicIdentity, "_record_topic_id", lambda self, _: record(self, None))
    job = make_job(tmp_path, cluster)
    for examples in 20, 40:
        produce(cluster.servers, "examples", messages(20))
        assert trilith.Job(job).train().examples == examples

    recreate(cluster, "examples", 50)
    with pytest.raises(OffsetsReusedError, match="deleted and recreated"):
        trilith.Job(job).train()


def test_joiner_stops_only_if_it_has_read_from_the_old_topic(tmp_path, cluster):
    join = {"kafka": {"servers": cluster.servers}, "labels": {"click": {"window": "2s"}}}
    command = ["join", str(make_job(tmp_path, cluster, join=join)), "--to-end"]
    produce(cluster.servers, "impressions", messages(20))
    assert CliRunner().invoke(app, command).exit_code == 0

    recreate(cluster, "actions", 0)
    assert CliRunner().invoke(app, command).exit_code == 0

    recreate(cluster, "impressions", 50)
    result = CliRunner().invoke(app, command)
    assert result.exit_code
    assert "recreated with the same name" in " ".join(result.output.split())
