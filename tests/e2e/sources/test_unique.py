"""With `source.unique`, a stream with duplicate events trains the same model as one without them."""

from __future__ import annotations

import json
import threading
from typing import TYPE_CHECKING, Any

import pytest

from tests.cluster.fleet.local.operated import rows_of
from tests.cluster.recipes import run
from tests.e2e.jobs import job_text
from tests.e2e.twice import FIRST_S, job, write_log
from trilith.base.clock import SystemClock
from trilith.cluster.fleet.local.run import LocalRun
from trilith.job import load_job, parse_job
from trilith.job.data_notes import repeats
from trilith.job.data_notes.preview import DataPreview
from trilith.job.errors import JobFileError
from trilith.job.plan import with_cli_overrides
from trilith.job.planner import resolve_job_config, resolve_plan

if TYPE_CHECKING:
    from pathlib import Path

    from trilith.worker.metrics.progress import RunProgress


def run_job(file: Path, most: int | None = None) -> tuple[RunProgress, dict[int, bytes], str]:
    """How it went, the weights by fid, and the digest."""
    plan = with_cli_overrides(resolve_plan(load_job(file)), max_examples=most, keep_going=False)
    with LocalRun(plan, clock=SystemClock(), serve=False) as run:
        progress = run.run(threading.Event())
        rows = rows_of(run, "default")
        weights = {
            fid: delta.weights[at].tobytes()
            for delta in rows
            for at, fid in enumerate(delta.fids.tolist())
        }
        return progress, weights, run.digest()


EXPLODED = {
    "explode": {"columns": {"items": "items"}},
    "features": [{"name": "items", "kind": "categorical"}],
}


@pytest.mark.slow
@pytest.mark.parametrize(
    "changes",
    [{}, {"model": {"kind": "counting"}, "train": {"passes": 2, "shards": 2}}, EXPLODED],
    ids=["by example", "in two passes", "several examples of a record"],
)
def test_duplicate_events_are_not_trained_on(tmp_path: Path, changes: dict[str, Any]) -> None:
    found = []
    for again in (False, True):
        folder = tmp_path / str(again)
        folder.mkdir()
        write_log(folder, again=again)
        progress, weights, _ = run_job(job(folder, **changes))
        assert progress.repeated == (300 if again else 0)
        assert not progress.quarantined
        found.append((progress.examples, weights))
    assert found[0] == found[1]


@pytest.mark.system
def test_resumed_run_still_detects_duplicates(tmp_path: Path) -> None:
    """With a window that ends within the log, so that what is forgotten when is part of it."""
    write_log(tmp_path, again=True)
    source = {"format": "jsonl", "path": "log", "unique": {"column": "messageId", "within": "30m"}}
    whole = run_job(job(tmp_path, source=source))
    file = job(tmp_path, source=source, store={"url": "store"})
    for most in (320, 640, None):
        parts = run_job(file, most)
    assert parts[0].examples == whole[0].examples
    assert parts[0].repeated == whole[0].repeated > 100
    assert parts[1:] == whole[1:]


@pytest.mark.system
def test_store_resumes_with_deduplication_on_or_off(tmp_path: Path) -> None:
    write_log(tmp_path, again=True)
    plain = {"format": "jsonl", "path": "log"}
    counts = []
    for source, most in ((plain, 320), ({**plain, "unique": "messageId"}, 640), (plain, None)):
        progress, _, _ = run_job(job(tmp_path, source=source, store={"url": "store"}), most)
        counts.append(progress.repeated)
    assert counts[0] == 0 < counts[1] == counts[2]


@pytest.mark.system
def test_duplicate_count_is_reported(tmp_path: Path) -> None:
    write_log(tmp_path, again=True)
    result = run("train", job(tmp_path), "--json", tmp_path / "found.json")
    assert result.exit_code == 0, result.output
    assert json.loads((tmp_path / "found.json").read_text())["repeated"] == 300
    assert "duplicate records skipped" in result.stdout
    assert "repeated 300" in result.stderr


@pytest.mark.parametrize(
    ("changes", "said"),
    [
        (
            {
                "source": {
                    "format": "jsonl",
                    "path": "x",
                    "unique": {"column": "id", "within": "1h"},
                }
            },
            "this needs event time, but events have no time",
        ),
        (
            {
                "source": {"format": "jsonl", "path": "x", "unique": {"column": "id", "within": 0}},
                "event_time": {"column": "at"},
            },
            "source.unique.within: the window is below a second",
        ),
        (
            {"source": {"format": "jsonl", "path": "x", "unique": {"colum": "id"}}},
            "source.unique",
        ),
        (
            {
                "source": {"format": "log", "path": "x"},
                "stages": {
                    "history": {"format": "jsonl", "path": "y", "unique": "id"},
                    "until": "2026-01-01",
                },
                "event_time": {"column": "at"},
            },
            "deduplication applies to the whole stream; set it in source",
        ),
    ],
)
def test_invalid_deduplication_settings_are_rejected(changes: dict[str, Any], said: str) -> None:
    text = job_text(label={"column": "y"}, **changes)
    with pytest.raises(JobFileError) as caught:
        resolve_job_config(parse_job(text, file="bad.yaml"))
    assert said in str(caught.value)


@pytest.mark.parametrize(
    ("ids", "changes", "repeated"),
    [
        ([0, 1, 1, 2, 3, 2], {}, 2),
        ([0, 1, 2, 3, 4, 5], {}, 0),
        ([0, 0, 0, 0, 0, 0], {}, 0),  # what it names has many events
        ([0, 1, 1, 2, 3, 2], {"source": {"format": "jsonl", "path": "log", "unique": "at"}}, 0),
    ],
)
def test_duplicates_in_the_first_records_suggest_enabling_deduplication(
    tmp_path: Path, ids: list[int], changes: dict[str, Any], repeated: int
) -> None:
    (tmp_path / "log").mkdir()
    events = [
        {"messageId": n, "at": FIRST_S + n, "user": n, "items": [], "clicked": 0} for n in ids
    ]
    text = "".join(json.dumps(event) + "\n" for event in events)
    (tmp_path / "log" / "0.jsonl").write_text(text)
    source = {"format": "jsonl", "path": "log"}
    loaded = load_job(job(tmp_path, **{"source": source, **changes}))
    plan = resolve_plan(loaded)
    notes = list(
        repeats.check_duplicate_events(DataPreview(loaded, plan.examples, (), plan.source))
    )
    assert len(notes) == bool(repeated)
    if repeated:
        assert notes[0].text.startswith(
            "2 of the first 6 records have the messageId of an earlier record"
        )
        assert notes[0].text.endswith("set source.unique: messageId")


def test_impressions_that_share_an_id_are_not_deduplicated(tmp_path: Path) -> None:
    (tmp_path / "log").mkdir()
    rows = [
        {"event_id": n // 2, "at": FIRST_S, "user": n, "items": [], "clicked": 0} for n in range(8)
    ]
    text = "".join(json.dumps(row) + "\n" for row in rows)
    (tmp_path / "log" / "0.jsonl").write_text(text)
    loaded = load_job(job(tmp_path, source={"format": "jsonl", "path": "log"}))
    assert not list(
        repeats.check_duplicate_events(DataPreview(loaded, resolve_plan(loaded).examples, ()))
    )
