"""A job with tokens and TLS accepts only authorized clients on each service, and leaks no secret."""

from __future__ import annotations

import re
import urllib.request
from typing import TYPE_CHECKING, Any

import psutil
import pytest
from typer.testing import CliRunner

from tests.conditions import until
from tests.e2e.guarded import SERVICES, GuardedJob
from tests.e2e.jobs import write_job
from tests.e2e.processes import start_with_descriptors
from tests.faults.closed_loop import wait_ready
from tests.ports import free_port
from trilith.api.saved_job import read_service_sections
from trilith.cli.app import app
from trilith.cluster.admin.client import AdminClient
from trilith.cluster.admin.errors import AdminError
from trilith.ingest.errors import AppendError
from trilith.ingest.events_service.client import EventsClient
from trilith.serving.client import PredictClient
from trilith.serving.errors import RequestRefusedError

if TYPE_CHECKING:
    from collections.abc import Callable
    from pathlib import Path

DEADLINE_S = 60.0


def predict(address: str, **access: Any) -> object:
    with PredictClient(address, timeout_s=DEADLINE_S, **access) as client:
        return client.predict({"user_id": 1}, [{"item_id": 1}])


def append(address: str, **access: Any) -> object:
    with EventsClient(address, **access) as client:
        client.append("actions", {"n": 1})
        return client


def get_status(address: str, **access: Any) -> object:
    with AdminClient(address, timeout_s=DEADLINE_S, **access) as client:
        return client.status()


CALLS: dict[str, Callable[..., object]] = {"serve": predict, "events": append, "admin": get_status}


@pytest.mark.system
def test_token_grants_access_to_one_service_and_no_secret_leaks(tmp_path: Path) -> None:
    job = GuardedJob(tmp_path)
    at = {service: f"127.0.0.1:{free_port()}" for service in SERVICES}
    sections = {service: job.section(service, at[service]) for service in SERVICES}
    sections["serve"] |= {"sync_interval": "100ms", "impressions": {"item": "item_id"}}
    sections["events"]["other_streams"] = ["impressions"]
    file = write_job(tmp_path, **sections, store={"url": "kept"})
    with (tmp_path / "said.txt").open("wb") as log:
        output = log.fileno()
        process = start_with_descriptors(
            (0, output, output), "trilith.cli", "serve", file, "--plain", **job.environment
        )

    def find_page() -> re.Match[str] | None:
        return re.search(r"status page: (\S+)", (tmp_path / "said.txt").read_text())

    outputs: list[str] = []
    try:
        wait_ready(at["serve"], **job.access("serve"))
        for service, call in CALLS.items():
            for owner, token in [*job.tokens.items(), ("nobody", None)]:
                try:
                    outputs.append(repr(call(at[service], token=token, tls=job.tls)))
                except (RequestRefusedError, AppendError, AdminError) as rejection:
                    assert owner != service
                    outputs.append(f"{rejection!r} {rejection}")
                else:
                    assert owner == service
        outputs += [
            " ".join(process.info["cmdline"] or ()) for process in psutil.process_iter(["cmdline"])
        ]
        shown = CliRunner(env=job.environment).invoke(app, ["job", "validate", str(file), "--json"])
        assert shown.exit_code == 0, shown.output
        outputs.append(shown.output)
        # The command prints its addresses only after the servers have started.
        until(find_page, "the status page's address is printed")
        page = find_page()
        assert page is not None
        for path in ("status.json", "metrics"):
            headers = {"Authorization": f"Bearer {job.tokens['admin']}"}
            request = urllib.request.Request(f"{page[1]}/{path}", headers=headers)
            with urllib.request.urlopen(request, timeout=DEADLINE_S) as response:
                outputs.append(response.read().decode())
        process.terminate()
        process.join(DEADLINE_S)
        assert process.exitcode == 0
    finally:
        process.kill()
        print((tmp_path / "said.txt").read_text()[-3_000:])
    assert len(list((tmp_path / "kept").rglob("*"))) > 1
    assert job.find_leaked_secrets(*job.hidden) == job.hidden
    assert job.find_leaked_secrets(tmp_path, *outputs) == []


@pytest.mark.parametrize(
    ("url", "is_kept"), [("https://hooks.example/T0KEN", False), ("${HOOK}", True)]
)
def test_a_webhook_follows_a_loaded_model_only_as_a_variable(tmp_path, url, is_kept):
    file = tmp_path / "job.yaml"
    file.write_text(f"guard:\n  window: 1m\n  webhook: {url}\n")
    sections = read_service_sections(file)
    assert ("window" in sections, url in sections) == (True, is_kept)
