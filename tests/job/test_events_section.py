"""The events section of a job file, and the service it opens."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

import pytest

from tests.e2e.jobs import job_text
from tests.ingest.log.logs import read
from trilith.base.clock import SystemClock
from trilith.ingest.errors import EventsStartError
from trilith.ingest.events_service.client import EventsClient
from trilith.job import parse_job
from trilith.job.errors import JobFileError
from trilith.job.opening.events import create_events_server
from trilith.job.planner import resolve_plan

if TYPE_CHECKING:
    from pathlib import Path

    from trilith.ingest.events_service.settings import EventsServiceSection

TOKEN = "a-token-of-the-test"  # noqa: S105


def resolve_events_section(folder: Path, section: Any) -> EventsServiceSection | None:
    return resolve_plan(parse_job(job_text(events=section), file="job.yaml", folder=folder)).events


@pytest.mark.system
def test_job_starts_the_configured_events_service(tmp_path: Path) -> None:
    assert resolve_events_section(tmp_path, None) is None
    (tmp_path / "token").write_text(TOKEN, encoding="utf-8")
    section = {"listen": "127.0.0.1:0", "tokens": [{"file": "token"}], "keep": {"age": "1h"}}
    plan = resolve_events_section(tmp_path, section)
    assert plan is not None
    assert (plan.folder, plan.keep.age_s) == (tmp_path / "events", 3_600)
    with (
        create_events_server(plan, SystemClock()) as server,
        EventsClient(server.address, token=TOKEN) as client,
    ):
        client.append("clicks", {"n": 1})
    assert read(tmp_path / "events" / "clicks") == [1]


@pytest.mark.parametrize(
    ("section", "message"),
    [
        ({"listen": "0.0.0.0:8600"}, r"events\.listen: .*add events\.tokens"),
        ({"listen": "127.0.0.1:86000"}, r"events\.listen: invalid port .*use 0 to 65535"),
        ({"sync_every": 0}, r"events\.sync_every: the interval must be above 0"),
    ],
)
def test_invalid_setting_is_rejected_with_its_key(
    tmp_path: Path, section: dict[str, object], message: str
) -> None:
    with pytest.raises(JobFileError, match=message):
        resolve_events_section(tmp_path, section)


@pytest.mark.system
def test_a_missing_certificate_or_token_file_is_reported(tmp_path: Path) -> None:
    plan = resolve_events_section(tmp_path, {"tls": {"cert": "a.crt", "key": "a.key"}})
    assert plan is not None
    with pytest.raises(EventsStartError, match=r"cannot read \S*a\.crt"):
        create_events_server(plan, SystemClock()).start()
    plan = resolve_events_section(tmp_path, {"tokens": [{"file": "shop.token"}]})
    assert plan is not None
    with pytest.raises(
        EventsStartError,
        match=r"cannot read the token file \S*shop\.token .*the job's events section",
    ):
        create_events_server(plan, SystemClock())
