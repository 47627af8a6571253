"""A job with any token protects all its routes, and its admin service needs a secret from its store."""

from __future__ import annotations

import urllib.error
import urllib.request

import pytest
from typer.testing import CliRunner

from tests.e2e.jobs import job_text, write_job
from tests.e2e.processes import start  # noqa: F401  # a fixture
from tests.ports import free_port
from trilith.base.clock import SystemClock
from trilith.cli.admin.app import app as ps_admin
from trilith.cli.admin.exit_codes import AdminExit
from trilith.cluster.admin.offline import OfflineStore
from trilith.job import parse_job
from trilith.job.errors import JobFileError
from trilith.job.planner import resolve_job_config
from trilith.ps.store.records.lease_record import active_lease

TOKEN = "the-only-token"  # noqa: S105
TOKENS = [{"env": "TOKEN"}]


def resolve(**keys):
    environment = {"TOKEN": TOKEN, "PAGE": "the-public-token"}
    return resolve_job_config(parse_job(job_text(**keys), environment=environment))


def texts(service):
    return [token.text for token in service.tokens]


@pytest.mark.parametrize("service", ["serve", "events", "admin", "status_page"])
def test_any_token_protects_predictions_and_the_status_page(service):
    job = resolve(**{service: {"tokens": TOKENS}})
    assert texts(job.serve) == texts(job.status_page) == [TOKEN]


def test_public_token_and_explicit_choices_are_not_shared():
    keys = {
        "source": {"format": "log", "path": "events/examples"},
        "join": {"labels": {"click": {"window": "1s"}}},
        "label": {"column": "click"},
        "events": {"tokens": [*TOKENS, {"env": "PAGE", "feedback_only": True}]},
    }
    serve = {"impressions": {"item": "item_id"}}
    assert texts(resolve(**keys, serve=serve).serve) == [TOKEN]
    assert texts(resolve(**keys, serve=serve | {"anonymous": True}).serve) == []


def test_metrics_are_not_open_to_other_machines():
    with pytest.raises(JobFileError, match="without authentication"):
        resolve(serve={"metrics": "0.0.0.0:9100"})


def status_of(url, token=None):
    headers = {} if token is None else {"Authorization": f"Bearer {token}"}
    try:
        with urllib.request.urlopen(urllib.request.Request(url, headers=headers), timeout=60):
            return 200
    except urllib.error.HTTPError as error:
        with error:
            return error.code


@pytest.mark.system
@pytest.mark.parametrize("processes", [None, 1])
def test_running_job_rejects_callers_without_a_token_or_the_store(
    tmp_path,
    monkeypatch,
    start,  # noqa: F811
    processes,
):
    monkeypatch.setenv("TOKEN", TOKEN)
    metrics = f"127.0.0.1:{free_port()}"
    serve = {"listen": "127.0.0.1:0", "metrics": metrics, "tokens": TOKENS, "processes": processes}
    job = start("serve", write_job(tmp_path, serve=serve, store={"url": "store"}), "--plain")
    admin = job.wait_for(r"ps-admin reaches this job at (\S+)")[1]
    page = job.wait_for(r"status page: (\S+)")[1]
    job.wait_for(r"serving .* on ")

    for url in (f"http://{metrics}/metrics", f"{page}/metrics", f"{page}/status.json"):
        assert (status_of(url), status_of(url, TOKEN)) == (401, 200), url

    def run_as_other_account(*arguments):
        return CliRunner(env={"HOME": str(tmp_path / "other")}).invoke(ps_admin, arguments)

    store = str(tmp_path / "store")
    assert run_as_other_account("pause", "training", "-t", admin).exit_code == AdminExit.REJECTED
    status = run_as_other_account("status", "--json", "-t", store)
    assert status.exit_code == 0, status.output
    assert run_as_other_account("snapshot", "create", "now", "-t", store).exit_code == 0
    exported = run_as_other_account("export", "now", str(tmp_path / "copy"), "-t", store)
    assert exported.exit_code == 0, exported.output

    secret = active_lease(OfflineStore.open(store).location, SystemClock().now_us()).holder.nonce
    copied = [file.read_bytes() for file in (tmp_path / "copy").rglob("*") if file.is_file()]
    assert copied
    assert not any(secret.encode() in content for content in copied)
    assert (
        secret not in status.output + run_as_other_account("verify", "--json", "-t", store).output
    )
