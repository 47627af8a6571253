"""A job trains on a backfill and then a live stream. Each event counts once, and stale weights are reported as stale."""

from __future__ import annotations

import json
import re
import shutil
import threading
from dataclasses import replace
from typing import TYPE_CHECKING, Any

import numpy as np
import pyarrow as pa
import pyarrow.parquet
import pytest
from typer.testing import CliRunner

import trilith
from tests.conditions import until
from tests.e2e.jobs import job_text, write_job
from tests.e2e.modeling.test_recipe import LOOP
from tests.e2e.processes import ROOT
from tests.e2e.shop import BEFORE, ITEM, USER, records, shop_job
from tests.ingest.log.logs import writer
from trilith.base.clock import SystemClock
from trilith.base.errors import SpecError
from trilith.cli.app import app
from trilith.cluster.fleet.local.run import LocalRun
from trilith.ingest.errors import SourceError
from trilith.ingest.sources.staged import StagedSource
from trilith.ingest.stream.source import Source
from trilith.job import load_job, parse_job
from trilith.job.errors import JobFileError
from trilith.job.opening.runtime import ProcessCounts
from trilith.job.planner import resolve_job_config, resolve_plan
from trilith.model.assembly.event_time import EventTimeSpec
from trilith.ps.stream import (
    current_stream_stage,
    display_name,
    parse_stage_partition,
    stage_partition_name,
)
from trilith.worker.metrics.progress import HistoryProgress

if TYPE_CHECKING:
    from collections.abc import Iterator, Sequence
    from pathlib import Path

    from trilith.ingest.stream.events import EventChunk
    from trilith.ps.stream import Positions, Stage
    from trilith.worker.metrics.progress import RunProgress

STAGES: tuple[Stage, ...] = ("history", "live")
FIRST_S = 1_700_000_000
TIMED = {"column": "ts", "unit": "s"}
PAST = {"format": "jsonl", "path": "past/*.jsonl"}
PRESENT = {"format": "jsonl", "path": "present/*.jsonl"}


def lines(first: int, last: int) -> str:
    """Two records of each of these seconds."""
    return "".join(
        json.dumps({"ts": FIRST_S + n // 2, "user_id": n % 7, "item_id": n % 5, "click": n % 2})
        + "\n"
        for n in range(2 * first, 2 * last)
    )


def write(folder: Path, **changes: Any) -> Path:
    """A job whose history has seconds 0 to 100 in two files, and whose stream has 60 to 150."""
    for name, parts in (("past", [(50, 101), (0, 50)]), ("present", [(60, 150)])):
        (folder / name).mkdir(exist_ok=True)
        for number, (first, last) in enumerate(parts):
            (folder / name / f"{number}.jsonl").write_text(lines(first, last))
    settings = {
        "source": PRESENT,
        "stages": {"history": PAST, "until": second_as_timestamp(80)},
        "event_time": TIMED,
        "label": {"column": "click"},
        "model": {"kind": "counting"},
        "train": {"batch_size": 16},
        "admin": None,
        **changes,
    }
    return write_job(folder, **settings)


def second_as_timestamp(second: int) -> str:
    return f"{np.datetime64(FIRST_S + second, 's')}"


def run_job(job: Path, **options: Any) -> tuple[RunProgress, Positions, list[str]]:
    messages: list[str] = []
    plan = resolve_plan(load_job(job), **options)
    with LocalRun(plan, clock=SystemClock(), serve=False, notify=messages.append) as run:
        progress = run.run(threading.Event())
        [led] = run.coordinator.job.leaders.by_shard().values()
        status = led.instance.port.hello().status
    assert status is not None
    return progress, dict(status.positions), messages


@pytest.mark.system
@pytest.mark.parametrize(
    ("stages", "examples"),
    [
        ({"until": second_as_timestamp(80)}, 300),
        (
            {"until": second_as_timestamp(80), "since": second_as_timestamp(10), "passes": 3},
            3 * 140 + 140,
        ),
        ({}, 300),  # both have second 100: it is learned from the stream
    ],
)
def test_each_event_is_trained_on_from_either_backfill_or_the_live_stream(
    tmp_path: Path, stages: dict[str, Any], examples: int
) -> None:
    job = write(
        tmp_path, stages={"history": PAST, **stages}, train={"workers": 2, "active_workers": "all"}
    )
    progress, positions, messages = run_job(job)
    assert progress.examples == examples
    assert progress.finished
    assert progress.history is None
    assert current_stream_stage(positions) == "live"
    assert "the history is finished; continuing with the live stream" in messages


def write_early_export(folder: Path, **changes: Any) -> Path:
    """A job whose history was exported in the middle of second 100, although `until` is second 130."""
    stages = {"history": PAST, "until": second_as_timestamp(130)}
    job = write(folder, stages=stages, store={"url": "kept"}, **changes)
    export = folder / "past" / "0.jsonl"
    export.write_text("".join(export.read_text().splitlines(keepends=True)[:-1]))
    return job


@pytest.mark.system
def test_live_stream_fills_the_gap_after_an_early_export(tmp_path: Path) -> None:
    job = write_early_export(tmp_path, train={"workers": 2, "active_workers": "all"})
    (tmp_path / "present" / "0.jsonl").write_text("".join(lines(60, 150).splitlines(True)[::2]))
    (tmp_path / "present" / "1.jsonl").write_text("".join(lines(60, 150).splitlines(True)[1::2]))
    validated = CliRunner().invoke(app, ["job", "validate", str(job)]).output
    assert f"history up to {second_as_timestamp(100).replace('T', ' ')}" in validated
    assert "the live stream fills the gap" in validated

    progress, before, messages = run_job(job)
    assert progress.examples == 300
    assert any("the live stream fills the gap" in message for message in messages)

    shutil.rmtree(tmp_path / "past")
    with (tmp_path / "present" / "0.jsonl").open("a") as stream:
        stream.write(lines(150, 160))
    progress, after, _ = run_job(job)
    assert (progress.examples, after.keys()) == (320, before.keys())


@pytest.mark.system
@pytest.mark.parametrize(("stage", "examples"), [("history", 300), ("live", 242)])
def test_store_with_the_configured_boundary_resumes(tmp_path, monkeypatch, stage, examples) -> None:
    """Earlier releases cut both stages at `until`. The gap can be filled until the live stage has begun."""
    job = write(
        tmp_path, stages={"history": PAST, "until": second_as_timestamp(130)}, store={"url": "kept"}
    )
    later = {"present/1.jsonl": lines(140, 150)}
    (tmp_path / "present" / "0.jsonl").write_text(lines(60, 140))
    if stage == "history":
        later |= {"past/0.jsonl": lines(50, 101), "present/0.jsonl": lines(60, 140)}
    for name in later:
        (tmp_path / name).write_text("")
    with monkeypatch.context() as earlier:
        earlier.setattr(StagedSource, "choose_boundary", lambda *_: None)
        assert current_stream_stage(run_job(job)[1]) == stage

    for name, text in later.items():
        (tmp_path / name).write_text(text)
    assert run_job(job)[0].examples == examples


@pytest.mark.system
def test_gap_that_the_live_stream_lacks_too_is_reported_with_its_size(tmp_path: Path) -> None:
    job = write(tmp_path, stages={"history": PAST, "until": second_as_timestamp(130)})
    (tmp_path / "present" / "0.jsonl").write_text(lines(120, 150))
    progress, _, messages = run_job(job)
    assert progress.examples == 2 * (101 + 30)
    assert any("about 40 events in this gap are not trained on" in message for message in messages)


def test_boundaries_follow_the_checkpoint_to_which_a_job_returns(tmp_path: Path) -> None:
    source = resolve_plan(load_job(write_early_export(tmp_path))).source
    source.choose_boundary("history")
    source.choose_boundary("live")
    chosen = source.partitions()
    other = [stage_partition_name(stage, 17, "a") for stage in STAGES]
    assert not source.restore_boundaries([*chosen, *other])
    assert source.restore_boundaries(other)
    assert (source.until_us, source.live_from_us) == (17, 17)


class Watched(Source):
    """A source that notes whether its job looks finished whenever it is asked for its partitions."""

    def __init__(self, source: Source) -> None:
        self._source = source
        self.run: LocalRun | None = None
        self.looked_finished: list[bool] = []

    def partitions(self) -> Sequence[str]:
        if self.run is not None:
            self.looked_finished.append(self.run.coordinator.is_finished)
        return self._source.partitions()

    def read(self, partition: str, begin: int) -> Iterator[EventChunk]:
        return self._source.read(partition, begin)


@pytest.mark.system
def test_end_of_the_backfill_never_looks_like_the_end_of_the_stream(tmp_path: Path) -> None:
    present = resolve_plan(load_job(write(tmp_path, stages=None)))
    past = resolve_plan(load_job(write(tmp_path, stages=None, source=PAST))).source
    event_time, watched = present.examples.event_time, Watched(present.source)
    assert isinstance(event_time, EventTimeSpec)
    staged = StagedSource(past, watched, event_time, until_us=lambda: (FIRST_S + 80) * 1_000_000)
    plan = replace(present, source=staged)
    with LocalRun(plan, clock=SystemClock(), serve=False) as watched.run:
        assert watched.run.run(threading.Event()).examples == 300
    assert watched.looked_finished
    assert not any(watched.looked_finished)


@pytest.mark.system
def test_live_stage_resumes_with_the_stored_cutoff_and_no_backfill_files(
    tmp_path: Path,
) -> None:
    job = write(tmp_path, store={"url": "kept"})
    _, before, _ = run_job(job)
    shutil.rmtree(tmp_path / "past")
    with (tmp_path / "present" / "0.jsonl").open("a") as stream:
        stream.write(lines(70, 75) + lines(150, 160))  # the first are late: history has them
    text = job.read_text().replace(second_as_timestamp(80), second_as_timestamp(70))
    job.write_text(text)
    progress, after, _ = run_job(job)
    assert progress.examples == 320
    assert before.keys() == after.keys()


@pytest.mark.system
def test_rollback_can_return_to_the_backfill_stage(tmp_path: Path) -> None:
    job = write_early_export(tmp_path, source={**PRESENT, "follow": True})
    plan, stop = resolve_plan(load_job(job)), threading.Event()
    with LocalRun(plan, clock=SystemClock(), serve=False) as run:
        run.start_servers()
        first = run.target.create_snapshot("nothing-learned")
        thread = threading.Thread(target=run.run, args=(stop,))
        thread.start()
        members = run.coordinator.job.members

        def has_all() -> bool:
            return sum(state.examples for state in members.states()) == 300

        try:
            assert members.wait_for(has_all, 60)
            run.target.rollback(first.epoch, {}, dry_run=False)
            assert members.wait_for(lambda: not has_all(), 60)
            assert members.wait_for(has_all, 60)
        finally:
            stop.set()
            thread.join(60)


@pytest.mark.system
def test_validate_reports_where_the_backfill_ends(tmp_path: Path) -> None:
    result = CliRunner().invoke(app, ["job", "validate", str(write(tmp_path))])
    assert f"history up to {second_as_timestamp(80)[:10]}" in result.output


@pytest.mark.system
def test_missing_backfill_source_is_reported(tmp_path: Path) -> None:
    job = write(tmp_path)
    shutil.rmtree(tmp_path / "past")
    with pytest.raises(SourceError, match="past"):
        run_job(job)


@pytest.mark.system
def test_adding_a_backfill_stage_to_an_existing_store_is_rejected(tmp_path: Path) -> None:
    job = write(tmp_path, stages=None, store={"url": "kept"})
    run_job(job)
    with pytest.raises(SpecError, match="trained without stages, but the job has them"):
        run_job(write(tmp_path, store={"url": "kept"}))


LOG = {"format": "log", "path": "events"}


@pytest.mark.parametrize(
    ("changes", "reported"),
    [
        ({"event_time": None}, "stages: this needs timestamps"),
        ({"train": {"passes": 2}}, "train.passes: found 2; a live stream has no end"),
        ({"source": {**LOG, "from": "end"}}, "source.from: found end"),
        (
            {"stages": {"history": {**PAST, "follow": True}}},
            "stages.history.follow: the history must be finite",
        ),
        (
            {"stages": {"history": LOG}},
            "stages.until: is missing; the history may grow",
        ),
        (
            {"stages": {"history": LOG, "until": "2026-12-01"}, "source": LOG},
            "stages.history: the history is the stream that source",
        ),
        ({"stages": {"history": PAST, "until": "soon"}}, "stages.until: found soon"),
        (
            {
                "stages": {
                    "history": PAST,
                    "until": second_as_timestamp(0),
                    "since": second_as_timestamp(1),
                }
            },
            "is not before",
        ),
        (
            {
                "stages": {"history": {"format": "csv", "path": "past.csv"}},
                "features": [{"name": "tags", "kind": "multi_valued"}],
            },
            "tags has no separator, and csv files have no lists",
        ),
    ],
)
def test_settings_that_break_exactly_once_training_are_rejected(
    changes: dict[str, Any], reported: str
) -> None:
    settings = {"source": PRESENT, "stages": {"history": PAST}, "event_time": TIMED, **changes}
    with pytest.raises(JobFileError, match=re.escape(reported)):
        resolve_job_config(parse_job(job_text(label={"column": "click"}, **settings)))


@pytest.mark.slow
@pytest.mark.parametrize(
    "keys",
    [
        {"statistics": "auto"},
        {"slates": "off", "features": [USER, ITEM, BEFORE]},
        {"slates": "off", "pairs": "auto"},
    ],
    ids=["default", "sequence", "pairs"],
)
def test_closed_loop_trains_on_a_history_without_request_ids_and_serves(tmp_path, keys) -> None:
    stages = {"history": {"format": "jsonl", "path": "log.jsonl"}, "until": "2024-01-01"}
    settings = {"features": [USER, ITEM], "model": {"kind": "fm"}, "stages": stages}
    job = shop_job(tmp_path, records(300), **LOOP | {"event_time": TIMED} | settings | keys)
    with trilith.Job(job).serve() as loop:
        until(lambda: loop.progress.examples == 300, "the history is trained on")
        response = loop.predict({"user": 1}, [{"item": "i1"}, {"item": "i2"}], timeout_s=60.0)
        loop.feedback(response, "i1")
        until(lambda: loop.progress.examples == 302, "the request is trained on")


def test_cluster_job_requires_an_explicit_backfill_cutoff() -> None:
    text = job_text(
        source=PRESENT, stages={"history": PAST}, event_time=TIMED, label={"column": "click"}
    )
    with pytest.raises(JobFileError, match=r"stages\.until: is missing; the history may grow"):
        resolve_job_config(parse_job(text), spread=ProcessCounts(), store="kept")


def test_partition_names_encode_the_stage_and_the_backfill_cutoff() -> None:
    name = stage_partition_name("history", 17, "days/monday.csv@0123456789ab")
    assert parse_stage_partition(name) == ("history", 17, "days/monday.csv@0123456789ab")
    assert display_name(name) == "history/days/monday.csv"
    assert parse_stage_partition("monday.csv@0123456789ab") is None
    assert current_stream_stage({}) is current_stream_stage({"monday.csv": 4}) is None
    assert current_stream_stage({name: 4}) == "history"
    assert (
        current_stream_stage({name: 4, stage_partition_name("live", 17, "clicks/0"): 0}) == "live"
    )


def test_backfill_progress_is_human_readable() -> None:
    assert (
        str(HistoryProgress(0.634, 200.0)) == "catching up with history: 63 %, live in about 4 min"
    )
    assert str(HistoryProgress(0.0, None)) == "catching up with history: 0 %"
    assert str(HistoryProgress(None, None)) == "catching up with history"


@pytest.mark.system
def test_documented_example_runs(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    page = (ROOT / "docs" / "guides" / "retraining.md").read_text(encoding="utf-8")
    found = re.search(r"```yaml\n(job: clicks-.*?)```", page, re.DOTALL)
    assert found is not None
    (tmp_path / "clicks.yaml").write_text(found[1])
    begin_us = int(np.datetime64("2026-11-30", "us").astype(np.int64))
    at = np.arange(3_000)
    clicks = pa.table(
        {
            "shown_at": begin_us + at * 86_400_000,  # three days
            "user": at % 40,
            "item": at % 17,
            "clicked": (at % 3 == 0).astype(np.int8),
        }
    )
    (tmp_path / "history").mkdir()
    pyarrow.parquet.write_table(clicks.slice(0, 2_200), tmp_path / "history" / "days.parquet")
    with writer(tmp_path / "events" / "clicks") as log:
        for batch in clicks.slice(500).to_batches():
            log.append(batch)
    monkeypatch.chdir(tmp_path)
    commands = re.findall(r"^\$ DAY=(\S+) trilith (.*)$", page, re.MULTILINE)
    assert len(commands) == 2
    for day, command in commands:
        result = CliRunner().invoke(
            app, [*command.split(), "--json", "out.json", "--no-report"], env={"DAY": day}
        )
        assert result.exit_code == 0, result.output
        assert json.loads((tmp_path / "out.json").read_text())["examples"] == 3_000
        assert ("starting from checkpoint" in result.output) == ("--init-from" in command)
