"""After bad data enters the stream, an operator rolls the model back and skips that data."""

from __future__ import annotations

import json
import threading
from dataclasses import dataclass, field, replace
from typing import TYPE_CHECKING, Any

import numpy as np
import pyarrow as pa
import pytest

from tests.cli.admin.commands import run as admin
from tests.cluster.fleet.local.operated import bases_read, result, rows_of, wait_for_replicas
from tests.conditions import until
from tests.e2e.plans import FEATURES, TABLE, Job, plan_of
from trilith.base.clock import SystemClock
from trilith.cluster.fleet.local.run import LocalRun
from trilith.ingest.sources.datasets.synthetic import ClickStreamSpec, SyntheticClicks
from trilith.ingest.stream.source import Source
from trilith.serving.client import PredictClient

if TYPE_CHECKING:
    from collections.abc import Iterator, Sequence
    from pathlib import Path

    from trilith.base.arrays import F32
    from trilith.ingest.stream.events import EventChunk
    from trilith.ps.block.block import TableDelta

POISONED = (12_000, 20_000)
END = 32_000
_DEADLINE_S = 120.0


@dataclass
class Poisoned(Source):
    """A stream whose labels are turned round for a while, as if a logger had a sign wrong.

    It ends at `end`, which may be moved: the stream goes on.
    """

    end: int
    poisoned: tuple[int, int] = POISONED
    inner: SyntheticClicks = field(
        default_factory=lambda: SyntheticClicks(
            ClickStreamSpec(records=END, records_per_s=100.0, users=400, items=200), chunk_rows=500
        )
    )

    def partitions(self) -> Sequence[str]:
        return self.inner.partitions()

    def read(self, partition: str, begin: int) -> Iterator[EventChunk]:
        for chunk in self.inner.read(partition, begin):
            if chunk.span.begin >= self.end:
                return
            yield self._poison_chunk(chunk)

    def _poison_chunk(self, chunk: EventChunk) -> EventChunk:
        begin, end = self.poisoned
        here = (chunk.offsets >= begin) & (chunk.offsets < end)
        at = chunk.columns.schema.get_field_index("click")
        clicks = chunk.columns.column(at).to_numpy(zero_copy_only=False).astype(np.int64)
        turned = pa.array(np.where(here, 1 - clicks, clicks)).cast(chunk.columns.schema.types[at])
        return replace(chunk, columns=chunk.columns.set_column(at, "click", turned))


def ps_admin(target: str, *arguments: str) -> Any:
    """What the command prints with --json."""
    done = admin(*arguments, "--target", target, "--json")
    assert done.exit_code == 0, done.output
    return json.loads(done.stdout)


def window_auc(run: LocalRun, begin: int, end: int) -> float:
    """The mean AUC of the windows of a range of the stream: a hundred records are a second."""
    windows = run.metrics.windows()
    first_us = windows[0].begin_us
    chosen = [
        window.metrics.auc
        for window in windows
        if begin * 10_000 <= window.begin_us - first_us < end * 10_000
        and window.metrics.examples > 300
    ]
    return float(np.mean([auc for auc in chosen if auc is not None]))


@pytest.mark.system
def test_poisoned_data_is_rolled_back_and_the_metric_recovers(tmp_path: Path) -> None:
    source = Poisoned(end=POISONED[1])
    job = Job(
        "fm", shards=2, replicas=2, source=source, store=tmp_path / "store", admin=True,
        commit_every_s=0.05,
    )  # fmt: skip
    stop = threading.Event()
    with LocalRun(plan_of(job), clock=SystemClock(), serve=True) as run:
        run.start_servers()
        assert run.admin_address is not None
        thread = threading.Thread(target=run.run, args=(stop,), kwargs={"hold": True})
        thread.start()
        try:
            until(lambda: run.target.status().state == "finished", "the end of the stream")
            good = window_auc(run, 4_000, POISONED[0])
            bad = window_auc(run, *POISONED)
            assert good > 0.6
            assert bad < good - 0.1
            requested = [run.addresses, run.admin_address]
            before = served_probabilities(run.addresses)

            source.end = END  # the stream has gone on meanwhile, in order again
            report = roll_back(run.admin_address)
            assert report["to_epoch"] < report["from_epoch"] < report["epoch"]
            until(
                lambda: run.progress().event_ts_us >= last_event_ts_us(source),
                "it is learned from again",
            )
            until(lambda: run.target.status().state == "finished", "the end of the stream")
            recovered = window_auc(run, POISONED[1] + 2_000, END)
            assert recovered > good - 0.03
            assert requested == [run.addresses, run.admin_address]

            clean, tables = clean_run(job)
            assert run.digest() == clean["digest"]
            assert run.metrics.to_dict() == clean["metrics"]
            wait_for_replicas(run)
            for process in run.fleet.replica_processes:
                for rows in tables:
                    found = process.replica.read({TABLE: rows.fids.copy()})
                    assert found.rows[TABLE].tobytes() == rows.weights.tobytes()
                    assert found.unknown == {TABLE: 0}
                assert bases_read(process) == job.shards
            after = served_probabilities(run.addresses)
            assert not np.allclose(before, after, atol=1e-3)
        finally:
            stop.set()
            thread.join(_DEADLINE_S)
        assert not thread.is_alive()


def roll_back(target: str) -> Any:
    """Look for the newest checkpoint before the poison, and go back to it, as an operator would."""
    listed = ps_admin(target, "list")
    epoch = max(
        point["epoch"]
        for point in listed["checkpoints"]
        if point["positions"].get("synthetic-0", 0) <= POISONED[0]
    )
    skip = f"synthetic-0:{POISONED[0]}-{POISONED[1]}"
    dry = ps_admin(target, "rollback", str(epoch), "--skip", skip, "--dry-run")
    assert dry["dry_run"]
    return ps_admin(target, "rollback", str(epoch), "--skip", skip, "--yes")


def clean_run(job: Job) -> tuple[dict[str, Any], list[TableDelta]]:
    """What a run over the same stream comes to that never saw the poison, and its rows."""
    plan = plan_of(replace(job, source=Poisoned(end=END), store=None, admin=False))
    with LocalRun(plan, clock=SystemClock(), serve=False) as run:
        run.coordinator.job.ownership.skips = {"synthetic-0": (POISONED,)}
        progress = run.run()
        return result(run, progress), rows_of(run, TABLE)


def last_event_ts_us(source: Poisoned) -> int:
    """The event time of the last record."""
    [last] = list(source.inner.read("synthetic-0", END - 500))
    return int(np.asarray(last.columns.column("event_ts_us").to_numpy()).max())


def served_probabilities(addresses: Sequence[str]) -> F32:
    """What the replicas say of a user and some items."""
    user = {"user_id": 3, "user_segment": 1, "user_age": 31.0, "user_interests": [4, 5]}
    items = [{"item_id": item, "item_price": 2.5} for item in range(20)]
    assert set(user) < set(FEATURES.columns)
    scores = []
    for address in addresses:
        with PredictClient(address, timeout_s=60.0) as client:
            scores.append(client.predict(user, items).probabilities)  # type: ignore[arg-type]
    return np.array(scores)
