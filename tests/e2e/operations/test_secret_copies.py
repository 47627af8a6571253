"""A job's secrets reach no report and no other store, and other accounts cannot read its users' data."""

from __future__ import annotations

import json
import os
import stat
from pathlib import Path

import pytest
from typer.testing import CliRunner

import trilith
from trilith.base.redaction import strip_credentials
from trilith.cli.app import app
from trilith.ingest.events_service.client import EventsClient
from trilith.ingest.events_service.server import EventsServer
from trilith.job import parse_job
from trilith.job.errors import JobFileError
from trilith.job.opening.followed_model import challenger_source
from trilith.job.planner import resolve_job_config
from trilith.job.schema.document import parse_document, render_document
from trilith.ps.store.records.serving_record import ModelSource

SECRET = "hunter2hunter2"  # noqa: S105
MODEL = {
    "label": {"column": "click"},
    "event_time": {"column": "time", "unit": "s"},
    "features": [{"name": "author", "kind": "categorical"}],
    "model": {"kind": "logistic"},
}
LOG = {"format": "jsonl", "path": "log.jsonl"}
KAFKA = {
    "format": "kafka",
    "servers": "127.0.0.1:1",
    "topic": "clicks",
    "payload": "avro",
    "sasl": {"username": SECRET, "password": "${PASSWORD}"},
    "settings": {"ssl.key.pem": SECRET},
    "registry": {"url": "https://registry.example", "token": SECRET},
}
WITH_SECRETS = [
    {"guard": {"webhook": f"https://chat.example/{SECRET}"}},
    {"guard": {"webhook": "https://chat.example/${PASSWORD}"}},
    {"source": KAFKA},
    {"source": {"format": "parquet", "path": "shop.clicks", "catalog": {"uri": SECRET}}},
    {"source": LOG | {"path": "https://files.example/log.jsonl?sig=${PASSWORD}"}},
    {"source": LOG | {"path": "https://files.example/${PASSWORD}/log.jsonl"}},
    {"source": KAFKA | {"registry": {"url": "https://registry.example/${PASSWORD}"}}},
    {"tracing": {"endpoint": "https://${PASSWORD}.traces.example"}},
    {"store": {"url": "https://${PASSWORD}@files.example/store"}},
    {"stages": {"history": LOG | {"path": f"sftp://anna:{SECRET}@files.example/log.jsonl"}}},
    {"store": {"url": f"sftp://anna:{SECRET}@files.example/store"}},
    {"init_from": {"store": f"sftp://anna:{SECRET}@files.example/store"}},
    {"base": {"job": "base.yaml", "store": f"sftp://anna:{SECRET}@files.example/store"}},
]


def job_text(name, **keys):
    return json.dumps({"job": name, "source": LOG, **MODEL, "store": {"url": name}, **keys})


def write_log():
    rows = [{"time": 1_700_000_000 + n, "author": n % 7, "click": n % 2} for n in range(300)]
    Path("log.jsonl").write_text("".join(json.dumps(row) + "\n" for row in rows) + "{torn\n")


@pytest.mark.parametrize("keys", WITH_SECRETS, ids=lambda keys: next(iter(keys)))
def test_challengers_copy_is_a_valid_job_without_secrets(keys):
    job = parse_job(job_text("challenger", **keys), environment={"PASSWORD": SECRET})
    source = challenger_source(job, f"sftp://anna:{SECRET}@files.example/other")
    assert SECRET not in source.text
    assert source.store == "sftp://files.example/other"
    assert parse_job(source.text, environment={}).settings.features == job.settings.features


@pytest.mark.parametrize(
    "keys",
    [
        {"guard": f"https://chat.example/{SECRET}"},
        {"guard": {"webhook": [f"https://chat.example/{SECRET}"]}},
        {"source": KAFKA | {"sasl": f"anna:{SECRET}"}},
    ],
)
def test_misplaced_secret_is_not_repeated_in_the_error(keys):
    with pytest.raises(JobFileError) as rejected:
        parse_job(job_text("shop", **keys))
    assert SECRET not in str(rejected.value)


def test_rendered_document_has_the_same_keys_in_any_environment():
    keys = {"${A}": ["${A}", "1e3", "null", "é\n😀", 1e-7, 3, True, None, {}], "1": {"a": []}}
    assert parse_document(render_document(keys), "job", Path(), {"A": "b"}).root == keys


@pytest.mark.parametrize(
    "url", ["abfs://container@account/model", "s3://bucket/a:b@c", "s3://b/part-?.csv", "a:b@c"]
)
def test_url_without_credentials_is_not_stripped(url):
    assert strip_credentials(url) == url


@pytest.mark.system
def test_challenger_with_a_variable_is_served_and_its_webhook_is_copied_nowhere(
    tmp_path, monkeypatch
):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("NAME", "challenger")
    write_log()
    guard = {"webhook": f"https://chat.example/{SECRET}"}
    Path("challenger.yaml").write_text(job_text("${NAME}", guard=guard))
    Path("live.yaml").write_text(job_text("live", serve={"listen": "127.0.0.1:0"}))

    trained = CliRunner().invoke(app, ["train", "challenger.yaml", "--report", "report.html"])
    assert trained.exit_code == 0, trained.output
    with trilith.Job("live.yaml").serve() as loop:
        loop.wait_for(examples=300)
        added = CliRunner().invoke(app, ["models", "add", "challenger.yaml", "-t", "live"])
        assert added.exit_code == 0, added.output

    files = (file for file in Path().rglob("*") if file.is_file())
    assert [file.name for file in files if SECRET.encode() in file.read_bytes()] == [
        "challenger.yaml"
    ]

    # An earlier release has stored a whole file, with tokens that the current rules reject.
    text = job_text("challenger", events={}, serve={"tokens": [{"file": "shop.token"}]})
    host = resolve_job_config(parse_job(job_text("live")))
    assert host.follow_model(ModelSource("challenger", text, added=1)).name == "challenger"


@pytest.mark.system
def test_other_accounts_cannot_read_stores_event_logs_or_quarantine_files(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    write_log()
    Path("store").mkdir()
    Path("job.yaml").write_text(job_text("store", train={"quarantine": "invalid.txt"}))
    umask = os.umask(0)
    try:
        trilith.Job("job.yaml").train()
        with EventsServer(Path("events")) as server, EventsClient(server.address) as client:
            client.append("clicks", {"user": "gus"})
    finally:
        os.umask(umask)

    segments = list(Path("events").rglob("*.log"))
    assert segments
    for path in (*Path("store").rglob("*"), Path("events/clicks"), *segments, Path("invalid.txt")):
        assert path.stat().st_mode & stat.S_IRWXO == 0, path
