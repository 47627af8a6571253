"""trilith join: the join section of a job, and the command over streams of the embedded log."""

from __future__ import annotations

import json
from typing import TYPE_CHECKING, Any

import pytest
from typer.testing import CliRunner

from tests.conditions import until
from tests.e2e.jobs import job_text, write_job
from tests.ingest.joiner.reference import Action, Impression, examples_in, expected, records
from trilith.base.clock import SystemClock
from trilith.cli.app import app
from trilith.ingest.errors import JoinSpecError, JoinStoreError
from trilith.ingest.joiner.process import JoinerProcess
from trilith.ingest.log.retention import committed_offsets
from trilith.ingest.log.streams import LogStreams
from trilith.ingest.sources.log_source import LogSource
from trilith.job import load_job, parse_job
from trilith.job.errors import JobFileError
from trilith.job.opening.join import open_join
from trilith.job.planner import resolve_job_config

if TYPE_CHECKING:
    from pathlib import Path

S = 1_000_000
SHOWN = [Impression(f"r{i // 4}", i % 4, i * S) for i in range(100)]
ACTED = [
    Action(impression.request_id, impression.item, impression.event_ts_us + S, "click")
    for impression in SHOWN[::3]
]
JOIN: dict[str, Any] = {"labels": {"click": {"window": "10s"}}}


def write_streams(folder: Path, shown: Any = SHOWN, acted: Any = ACTED) -> None:
    with LogStreams(folder, SystemClock()) as streams:
        for name, events in (("impressions", shown), ("actions", acted)):
            log, batch = streams.stream(name), records(events)
            if batch is not None:
                log.append(batch)


def advance_joiner(joiner: JoinerProcess) -> None:
    before = joiner.counts.impressions
    until(
        lambda: joiner.process_next_chunk() and joiner.counts.impressions > before,
        "it has read more",
    )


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
        spec, consumer = plan.spec, plan.consumer_name
    # Retention may delete what was joined.
    assert committed_offsets(tmp_path / "events" / "actions")[consumer] == len(ACTED)
    assert examples_in(spec, joined(tmp_path / "events", "examples")) == expected(
        spec, SHOWN, ACTED
    )
    with (
        pytest.raises(JoinStoreError, match="a different number of parts"),
        open_join(load_job(job), 0, 2),
    ):
        pass


@pytest.mark.system
@pytest.mark.parametrize(
    ("parts", "logs"), [(1, ["", "/1", "/2", "/3"]), (2, ["/0", "/1", "/2", "/3"])]
)
def test_partition_count_follows_the_workers_and_never_shrinks(
    tmp_path: Path, parts: int, logs: list[str]
) -> None:
    shown = [Impression(f"r{i // 2}", i % 2, i // 2 * S) for i in range(300)]
    events = tmp_path / "events"
    sizes = []
    for begin, workers in ((0, 1), (100, 4), (200, 2)):
        write_streams(events, shown[begin : begin + 100], [])
        job = load_job(write_job(tmp_path, join={**JOIN, "policy": "fake_negatives"}))
        for part in range(parts):
            with (
                open_join(job, part, parts, workers=workers) as plan,
                JoinerProcess(plan) as joiner,
            ):
                advance_joiner(joiner)
                joiner.commit()
        status = json.loads(
            CliRunner().invoke(app, ["events", "status", str(events), "--json"]).output
        )
        sizes.append({name: stream["end"] for name, stream in status.items() if "examples" in name})
    assert len(sizes[0]) == parts
    assert list(sizes[1]) == list(sizes[2]) == [f"examples{log}" for log in logs]
    assert all(sizes[2][name] > sizes[1][name] > 0 for name in sizes[1])
    assert examples_in(plan.spec, joined(events, "examples")) == expected(plan.spec, shown, [])
    tail = CliRunner().invoke(app, ["events", "tail", str(events / "examples"), "-n", "2"])
    assert len(tail.output.splitlines()) == 2 * len(logs)


def test_invalid_part_option_is_rejected(tmp_path: Path) -> None:
    job = write_job(tmp_path, join=JOIN)
    for part in ("0/2", "3/2", "2", "a/b"):
        result = CliRunner().invoke(app, ["join", str(job), "--part", part])
        assert result.exit_code == 2
    with pytest.raises(JoinSpecError, match="count from 1"), open_join(load_job(job), 2, 2):
        pass


@pytest.mark.system
def test_job_without_a_join_reports_the_missing_settings(tmp_path: Path) -> None:
    result = CliRunner().invoke(app, ["join", str(write_job(tmp_path))])
    assert result.exit_code == 2
    assert "join: the job file has no join section" in result.output


@pytest.mark.parametrize(
    ("section", "message"),
    [
        ({"labels": {}}, "labels"),
        ({**JOIN, "actions": "examples"}, "share a stream"),
        ({**JOIN, "policy": "drop"}, "needs a first window"),
        ({**JOIN, "first_window": "1s"}, "has no first window"),
        ({"labels": {"click": {"window": 0}}}, "must be positive"),
        ({**JOIN, "impressions": "../elsewhere"}, "impressions"),
    ],
)
def test_invalid_setting_is_rejected_with_its_key(section: dict[str, Any], message: str) -> None:
    with pytest.raises(JobFileError, match=message) as caught:
        resolve_job_config(parse_job(job_text(join=section)))
    assert caught.value.problems[0].key.startswith("join")
