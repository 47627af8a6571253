"""An input file is deleted while the shards are at different offsets in it."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

import pytest

from tests.e2e.jobs import write_job
from tests.e2e.plans import Job, plan_of
from tests.job.passes import iter_passes
from trilith.cluster.coordinator.stream_state import misaligned_in_checkpoint
from trilith.ingest.errors import SourceError
from trilith.job import load_job
from trilith.job.planner import resolve_plan
from trilith.ps.block.block import Cursor
from trilith.ps.store.description import describe_model
from trilith.ps.store.manifest import Manifest, ShardChain
from trilith.worker.stream.reader import LOST, StreamRequest

if TYPE_CHECKING:
    from pathlib import Path

    from trilith.job.plan import Plan
    from trilith.ps.stream import Positions
    from trilith.worker.stream.micro_batch import MicroBatch


@pytest.fixture
def logs(tmp_path: Path) -> Path:
    folder = tmp_path / "logs"
    folder.mkdir()
    for day in (1, 2):
        lines = [f"{day * 86_400 + i},u{i},{i % 2}\n" for i in range(50)]
        (folder / f"{day}.csv").write_text("ts,user,click\n" + "".join(lines))
    return folder


def plan_for(logs: Path) -> Plan:
    settings: dict[str, Any] = {
        "source": {"format": "csv", "path": str(logs)},
        "event_time": {"column": "ts", "unit": "s"},
        "label": {"column": "click"},
        "features": [{"name": "user", "kind": "categorical"}],
    }
    return resolve_plan(load_job(write_job(logs.parent, **settings)))


def checkpoint(*positions: Positions) -> Manifest:
    """One whose shards have learned so far."""
    at = Cursor(7, 1)
    chains = tuple(ShardChain(i, at, (), offsets) for i, offsets in enumerate(positions))
    return Manifest(
        at,
        "m",
        describe_model(plan_of(Job()).shards),
        chains,
        positions[0],
        event_ts_us=0,
        created_us=0,
    )


def test_checkpoint_identifies_partitions_with_uneven_shard_offsets() -> None:
    even = {"a": 5, "b": 7}
    assert misaligned_in_checkpoint(checkpoint(even, even)) == frozenset()
    assert misaligned_in_checkpoint(checkpoint({**even, "c#1": 2}, {**even, "b": 6})) == {"b", "c"}


def test_deleted_file_records_missing_from_a_shard_are_counted_as_lost(logs: Path) -> None:
    first, second = plan_for(logs).source.partitions()
    (logs / "1.csv").unlink()
    states = [{first: 30, second: 10}, {first: 12, second: 10}]
    [(_, stream)] = iter_passes(plan_for(logs), StreamRequest([first, second], states))
    found: list[MicroBatch] = []
    with pytest.raises(SourceError, match=r"1\.csv at record \d+: the file is gone"):
        found.extend(stream)
    lost = [record.offset for batch in found for record in batch.rejected if record.reason == LOST]
    assert lost == list(range(12, 30))
    assert sum(len(batch.places) for batch in found) == 40
