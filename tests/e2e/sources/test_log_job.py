"""Jobs train on the embedded event log."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any
from unittest.mock import MagicMock

import pyarrow as pa
import pyarrow.ipc
import pytest
from typer.testing import CliRunner

from tests.cluster.fleet.local.operated import result
from tests.e2e.jobs import job_text, write_job
from tests.ingest.log.logs import writer
from trilith.base.clock import ManualClock, SystemClock
from trilith.cli.app import app
from trilith.cluster.fleet.local.run import LocalRun
from trilith.ingest.errors import SourceError
from trilith.ingest.events_service.served_log import ServedLogSource
from trilith.ingest.events_service.server import EventsServer
from trilith.ingest.log.retention import committed_offsets
from trilith.ingest.log.writer import LogSettings
from trilith.ingest.sources.datasets.synthetic import ClickStreamSpec, SyntheticClicks
from trilith.job import load_job, parse_job
from trilith.job.errors import JobFileError
from trilith.job.planner import resolve_plan

if TYPE_CHECKING:
    from pathlib import Path

    from trilith.job.plan import Plan

TIMED = {"column": "event_ts_us", "unit": "us"}
LABEL = {"column": "click"}


def run_job(job: Path) -> dict[str, Any]:
    with LocalRun(resolve_plan(load_job(job)), clock=ManualClock(), serve=False) as run:
        return result(run, run.run())


@pytest.mark.system
@pytest.mark.parametrize("model", ["logistic", "fm"])
def test_a_model_learns_the_same_from_a_file_and_from_a_log(tmp_path: Path, model: str) -> None:
    source = SyntheticClicks(ClickStreamSpec(5_000, seed=3))
    chunks = [chunk.columns for chunk in source.read(source.partitions()[0], 0)]
    table = pa.Table.from_batches(chunks)
    with pyarrow.ipc.new_file(str(tmp_path / "clicks.arrow"), table.schema) as arrow:
        arrow.write_table(table)
    with writer(tmp_path / "clicks", LogSettings(segment_bytes=100_000)) as log:
        at = 0
        for size in (1, 1, 7, 300, 4_000, 691):
            for batch in table.slice(at, size).to_batches():
                log.append(batch)
            at += size
    found = [
        run_job(
            write_job(
                tmp_path,
                source={"format": kind, "path": path},
                event_time=TIMED,
                label=LABEL,
                model={"kind": model},
            )
        )
        for kind, path in (("arrow", "clicks.arrow"), ("log", "clicks"))
    ]
    assert found[0]["examples"] == 5_000
    assert found[0] == found[1]


@pytest.mark.system
def test_a_model_learns_the_same_through_the_events_service(tmp_path: Path) -> None:
    source = SyntheticClicks(ClickStreamSpec(3_000, seed=3))
    file = write_job(
        tmp_path,
        source={"format": "log", "path": "events/clicks"},
        events={"path": "events"},
        label=LABEL,
    )
    # Only the service of a job, which has a catalog, exchanges removals.
    with EventsServer(tmp_path / "events", catalog=MagicMock()) as server:
        for chunk in source.read(source.partitions()[0], 0):
            server.streams.stream("clicks").append(chunk.columns)
        remote = resolve_plan(load_job(file), events_at=server.address)
        assert isinstance(remote.source, ServedLogSource)
        with LocalRun(remote, clock=ManualClock(), serve=False) as run:
            found = result(run, run.run())
    assert found["examples"] == 3_000
    assert found == run_job(file)


def test_column_missing_from_all_records_is_rejected_with_its_key(tmp_path: Path) -> None:
    with writer(tmp_path / "clicks") as log:
        log.append(
            pa.record_batch({"user_id": ["a"], "item": ["b"], "event_ts_us": [1], "click": [1]})
        )
    text = job_text(source={"format": "log", "path": "clicks"}, label=LABEL)
    with pytest.raises(JobFileError, match=r"no record has a column item_id, did you mean item\?"):
        resolve_plan(parse_job(text, file="job.yaml", folder=tmp_path))


def test_closed_loop_restarts_even_if_a_feature_was_never_sent(tmp_path: Path) -> None:
    loop = {
        "source": {"format": "log", "path": "events/examples"},
        "events": {"path": "events"},
        "serve": {"impressions": {"item": "item_id"}},
        "join": {"labels": {"click": {"window": "1s"}}},
    }
    with writer(tmp_path / "events" / "examples") as log:
        log.append(pa.record_batch({"item_id": ["b"], "event_ts_us": [1], "click": [1]}))

    def opened(label: str) -> Plan:
        text = job_text(**loop, label={"column": label})
        return resolve_plan(parse_job(text, file="job.yaml", folder=tmp_path))

    assert opened("click").examples.features.columns == ("user_id", "item_id")
    with pytest.raises(JobFileError, match="no record has a column clack, did you mean click"):
        opened("clack")


def test_missing_log_is_an_error_unless_it_is_followed(tmp_path: Path) -> None:
    text = job_text(source={"format": "log", "path": "clicks"}, label=LABEL)
    job = parse_job(text, file="job.yaml", folder=tmp_path)
    with pytest.raises(SourceError, match="holds no log"):
        resolve_plan(job)
    assert getattr(resolve_plan(job, follow=True).source, "is_live", False)


def test_followed_log_rejects_multiple_passes(tmp_path: Path) -> None:
    text = job_text(source={"format": "log", "path": "clicks"}, label=LABEL, train={"passes": 2})
    job = parse_job(text, file="job.yaml", folder=tmp_path)
    with pytest.raises(JobFileError, match=r"train\.passes: .*source\.follow: false"):
        resolve_plan(job, follow=True)


@pytest.mark.system
def test_training_on_a_log_suggests_the_follow_setting(tmp_path: Path) -> None:
    with writer(tmp_path / "clicks") as log:
        log.append(pa.RecordBatch.from_pydict({"user_id": [1, 2], "click": [1, 0]}))
    user = [{"name": "user", "kind": "categorical", "column": "user_id"}]
    for arguments, reported in (([], True), (["--max-examples", "1"], False)):
        log_source = {"format": "log", "path": "clicks"}
        job = write_job(
            tmp_path,
            source=log_source,
            label=LABEL,
            features=user,
            event_time={"column": "user_id"},
        )
        found = CliRunner().invoke(app, ["train", str(job), "--no-report", *arguments])
        assert found.exit_code == 0, found.output
        assert ("source.follow: true" in found.output) == reported


def test_log_source_rejects_a_remote_url(tmp_path: Path) -> None:
    text = job_text(source={"format": "log", "path": "s3://bucket/clicks"}, label=LABEL)
    with pytest.raises(JobFileError, match=r"source\.path: .*a local folder"):
        resolve_plan(parse_job(text, file="job.yaml", folder=tmp_path))


@pytest.mark.system
def test_log_retains_the_records_needed_by_the_oldest_checkpoint(tmp_path: Path) -> None:
    source = SyntheticClicks(ClickStreamSpec(4_000, seed=3))
    with writer(tmp_path / "clicks") as log:
        for chunk in source.read(source.partitions()[0], 0):
            for at in range(0, chunk.columns.num_rows, 100):
                log.append(chunk.columns.slice(at, 100))
    job = write_job(
        tmp_path,
        source={"format": "log", "path": "clicks"},
        label=LABEL,
        store={"url": "store", "keep": {"checkpoints": 1, "history": None}},
    )
    plan = resolve_plan(load_job(job))
    with LocalRun(plan, clock=SystemClock(), serve=False) as run:
        run.run()
        store = run.coordinator.job.store.require_store("a test")
        store.prune(dry_run=False)
        with store.open_catalog() as catalog:
            [oldest, *_] = catalog.checkpoints()
    [needed] = oldest.positions.values()
    assert committed_offsets(tmp_path / "clicks") == {"small": needed}
    assert needed > 0
