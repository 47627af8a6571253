"""trilith join: the join section of a job, and the command over streams of the embedded log."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

import pytest
from typer.testing import CliRunner

from tests.cluster.jobs import job_text, write_job
from tests.worker.joiner.reference import Action, Impression, examples_in, expected, records
from trilith.cluster.cli.app import app
from trilith.cluster.errors import JobFileError
from trilith.cluster.job import load_job, parse_job, resolve
from trilith.cluster.job.open_join import open_join
from trilith.cluster.job.open_source import NoSource
from trilith.ps.clock import SystemClock
from trilith.worker.errors import JoinSpecError, JoinStoreError
from trilith.worker.log.retention import committed_offsets
from trilith.worker.log.streams import LogStreams
from trilith.worker.sources.log_source import LogSource

if TYPE_CHECKING:
    from pathlib import Path

S = 1_000_000
SHOWN = [Impression(f"r{i // 4}", i % 4, i * S) for i in range(100)]
ACTED = [Action(one.request_id, one.item, one.event_ts_us + S, "click") for one in SHOWN[::3]]
JOIN: dict[str, Any] = {"labels": {"click": {"window": "10s"}}}


def write_streams(folder: Path) -> None:
    with LogStreams(folder, SystemClock()) as streams:
        for name, each in (("impressions", SHOWN), ("actions", ACTED)):
            batch = records(each)
            assert batch is not None
            streams.stream(name).append(batch)


def joined(folder: Path, stream: str) -> list[Any]:
    source = LogSource(folder / stream, follow=False)
    return [chunk.columns for part in source.partitions() for chunk in source.read(part, 0)]


@pytest.mark.system
@pytest.mark.parametrize("parts", [1, 3])
def test_the_command_joins_streams_of_the_log(tmp_path: Path, parts: int) -> None:
    write_streams(tmp_path / "events")
    job = write_job(tmp_path, join=JOIN)
    for part in range(1, parts + 1):
        for _ in range(2):  # the second time there is nothing left to do
            result = CliRunner().invoke(
                app, ["join", str(job), "--to-end", "--part", f"{part}/{parts}"]
            )
            assert result.exit_code == 0, result.output
    with open_join(load_job(job), 0, parts) as plan:
        spec, consumer = plan.spec, plan.consumer
    # Retention may delete what was joined.
    assert committed_offsets(tmp_path / "events" / "actions")[consumer] == len(ACTED)
    assert examples_in(spec, joined(tmp_path / "events", "examples")) == expected(
        spec, SHOWN, ACTED
    )
    with (
        pytest.raises(JoinStoreError, match="another number of parts"),
        open_join(load_job(job), 0, 2),
    ):
        pass


def test_a_part_that_does_not_exist_is_refused(tmp_path: Path) -> None:
    job = write_job(tmp_path, join=JOIN)
    for part in ("0/2", "3/2", "2", "a/b"):
        result = CliRunner().invoke(app, ["join", str(job), "--part", part])
        assert result.exit_code == 2
    with pytest.raises(JoinSpecError, match="count from 1"), open_join(load_job(job), 2, 2):
        pass


@pytest.mark.system
def test_a_job_that_joins_nothing_says_what_is_missing(tmp_path: Path) -> None:
    result = CliRunner().invoke(app, ["join", str(write_job(tmp_path))])
    assert result.exit_code == 2
    assert "join: is missing" in result.output


@pytest.mark.parametrize(
    ("section", "message"),
    [
        ({"labels": {}}, "labels"),
        ({**JOIN, "actions": "examples"}, "share a stream"),
        ({**JOIN, "policy": "drop"}, "needs a first window"),
        ({**JOIN, "first_window": "1s"}, "has no first window"),
        ({"labels": {"click": {"window": 0}}}, "give it some time"),
        ({**JOIN, "impressions": "../elsewhere"}, "impressions"),
    ],
)
def test_what_cannot_work_is_refused_at_its_key(section: dict[str, Any], message: str) -> None:
    with pytest.raises(JobFileError, match=message) as caught:
        resolve(parse_job(job_text(join=section)), source=NoSource())
    assert caught.value.problems[0].key.startswith("join")
