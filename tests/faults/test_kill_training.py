"""Kill the training process with -9 at random instants: nothing is lost, nothing counted twice."""

from __future__ import annotations

import json
import os
from typing import TYPE_CHECKING

import numpy as np
import pytest

from tests.faults.jobs import COUNTING, ITEM_SLOT, USER_SLOT, write_job, write_stream
from tests.faults.killing import train_and_kill, train_uninterrupted
from tests.faults.trainee import equal_counts
from tests.more import extra_cases
from tests.seeds import seed_of
from tests.worker.replay import Example, Replay
from trilith.job import load_job
from trilith.job.planner import resolve_plan

if TYPE_CHECKING:
    from collections.abc import Callable
    from pathlib import Path

pytestmark = pytest.mark.system

ALL = "TRILITH_FAULTS" in os.environ
RUNS = range(3 if ALL else 1)
KILLS = 20 if ALL else 5
RECORDS = 24_000 if ALL else 3_000
RECOMMENDER_RECORDS = 8_000 if ALL else 1_200
LONGEST_LIFE_S = 1.0 if ALL else 0.4


@pytest.mark.timeout(900)
@pytest.mark.parametrize("run", RUNS)
@pytest.mark.parametrize(
    ("model", "shards"),
    [
        ("counting", 1),
        ("fm", 4),
        ("recommender", 2),
        *extra_cases([("counting", 4), ("fm", 1), ("torch", 2)]),
    ],
)
def test_killed_run_matches_an_uninterrupted_run(
    tmp_path: Path,
    model: str,
    shards: int,
    run: int,
    record_property: Callable[[str, object], None],
) -> None:
    seed = int.from_bytes(os.urandom(4)) if ALL else run + 1
    print(f"seed {seed}")
    rng = np.random.default_rng(seed)
    records = RECOMMENDER_RECORDS if model == "recommender" else RECORDS
    stream = write_stream(tmp_path, seed, records, partitions=2)
    whole = train_uninterrupted(write_job(tmp_path, stream, model=model, shards=shards, store=None))
    job = write_job(tmp_path, stream, model=model, shards=shards, store=tmp_path / "store")
    ended = train_and_kill(job, rng, longest_life_s=LONGEST_LIFE_S, most_kills=KILLS)
    print(f"{model}, {shards} shard(s): {ended.kills} kills")
    record_property("kills", ended.kills)
    if model in COUNTING:
        assert equal_counts(ended.outcome["counts"], stream.counts())
    if model == "recommender":
        items = {fid: count for fid, count in stream.counts().items() if fid >> 48 == ITEM_SLOT}
        assert equal_counts(ended.outcome["events"], items)
    assert ended.outcome == whole


@pytest.mark.more
@pytest.mark.timeout(900)
def test_each_example_is_applied_once_after_kills_at_the_memory_limit(tmp_path: Path) -> None:
    stream = write_stream(tmp_path, 5, RECORDS, partitions=2)
    expected = stream.counts()
    keys = {
        "model": "counting",
        "shards": 2,
        "memory": len(expected) * 32 // 6,
        "on_full": "refuse",
    }
    whole = train_uninterrupted(write_job(tmp_path, stream, store=None, **keys))
    job = write_job(tmp_path, stream, store=tmp_path / "store", **keys)
    rng = np.random.default_rng(5)
    ended = train_and_kill(job, rng, longest_life_s=LONGEST_LIFE_S, most_kills=KILLS)
    print(f"{ended.kills} kills")
    found = ended.outcome["counts"]
    assert 0 <= len(found) - len(expected) // 3 <= 64
    assert equal_counts(found, {int(fid): expected[int(fid)] for fid in dict(found)})
    assert ended.outcome == whole


@pytest.mark.slow
@pytest.mark.timeout(900)
def test_deduplication_state_survives_every_kill(tmp_path: Path) -> None:
    """Of a stream that delivers a third of its events again, with a window that moves along."""
    stream = write_stream(tmp_path, 3, RECORDS, partitions=2)
    delivered = 0
    for file in stream.folder.glob("part-*.jsonl"):
        lines = [
            (float(n), f'{{"event": "{file.stem}:{n}", {line[1:]}')
            for n, line in enumerate(file.read_text().splitlines())
        ]
        lines += [(at + 50.5, line) for at, line in lines[::3]]
        delivered += len(lines)
        file.write_text("\n".join(line for _, line in sorted(lines)))
    files = []
    for store in (None, tmp_path / "store"):
        files.append(write_job(tmp_path, stream, model="fm", shards=2, store=store))
        job = json.loads(files[-1].read_text())
        job["source"]["unique"] = {"column": "event", "within": "100s"}
        files[-1].write_text(json.dumps(job))
    whole = train_uninterrupted(files[0])
    assert whole["examples"] == RECORDS < delivered
    ended = train_and_kill(
        files[1], np.random.default_rng(3), longest_life_s=LONGEST_LIFE_S, most_kills=KILLS
    )
    assert ended.outcome == whole


@pytest.mark.timeout(900)
@pytest.mark.parametrize("run", RUNS)
@pytest.mark.parametrize("shards", [1, 4] if ALL else [2])
def test_every_event_is_counted_once_whichever_process_is_killed(
    tmp_path: Path, shards: int, run: int, record_property: Callable[[str, object], None]
) -> None:
    """Of ids, of pairs, and of what is shown after what: as a plain list of the stream's events has them."""
    seed = seed_of(run + 1)
    print(f"seed {seed}")
    stream = write_stream(tmp_path, seed, RECORDS, partitions=2)
    job = write_job(tmp_path, stream, model="fm", shards=shards, store=tmp_path / "store")
    text = json.loads(job.read_text())
    text["statistics"] = {"windows": ["60s", "500s"]}
    # Statistics follow the filter and the TTL of their IDs, whereas the reference counts every event.
    for feature in text["features"]:
        feature.pop("admission", None)
        feature.pop("ttl", None)
    text["explode"] = {"columns": {"item": "item", "click": "click"}}
    job.write_text(json.dumps(text))
    ended = train_and_kill(
        job, np.random.default_rng(seed), longest_life_s=LONGEST_LIFE_S, most_kills=KILLS
    )
    record_property("kills_while_counting", ended.kills)
    statistics = resolve_plan(load_job(job)).examples.features.statistics
    assert statistics is not None
    replay = Replay(statistics, {"user": USER_SLOT, "item": ITEM_SLOT})
    records = [
        json.loads(line)
        for lines in zip(
            *(file.read_text().splitlines() for file in sorted(stream.folder.glob("part-*"))),
            strict=True,
        )
        for line in lines
    ]
    for place, record in enumerate(records):
        ids = {"user": record["user"], "item": record["item"]}
        replay.count([Example(record["ts"], place, ids, (record["click"],))])
    expected = replay.rows(records[-1]["ts"])
    found = ended.outcome["statistics"]
    assert {str(fid): found.get(str(fid)) for fid in expected} == {
        str(fid): row.tolist() for fid, row in expected.items()
    }
