"""Store tasks: they can run elsewhere, in any order, twice, or too late."""

from __future__ import annotations

import pickle
from dataclasses import replace
from typing import TYPE_CHECKING, Any

import pytest

from tests.ps.store.models import Job, rows_of, specs
from trilith.base.errors import CorruptFileError
from trilith.ps.block.block import Cursor
from trilith.ps.store.catalog import CheckpointCatalog
from trilith.ps.store.changes.reset_filter import build_reset_filter
from trilith.ps.store.description import describe_model
from trilith.ps.store.formats.block_file import read_block, write_block
from trilith.ps.store.manifest import encode_manifest
from trilith.ps.store.merging.reshard import reshard_bases
from trilith.ps.store.merging.tasks import run_tasks_serially
from trilith.ps.store.names import BASES, block_name, manifest_name
from trilith.ps.store.opening import open_location
from trilith.ps.store.resume import Restorer, ResumeSpec

if TYPE_CHECKING:
    from collections.abc import Sequence
    from pathlib import Path

    from trilith.ps.store.location import Location
    from trilith.ps.store.manifest import Manifest
    from trilith.ps.store.merging.tasks import StoreTask

PLENTY = 1 << 30


def checkpoint(job: Job) -> Manifest:
    """Train, and commit a checkpoint."""
    job.learn(4)
    job.seal()
    manifest = replace(job.commit(), description=describe_model(specs(len(job.shards))))
    job.location.write(manifest_name(manifest.at), [encode_manifest(manifest)])
    return manifest


def bases(location: Location) -> dict[str, bytes]:
    return {info.name: location.read(info.name) for info in location.list(BASES)}


def run_copies(location: Location, tasks: Sequence[StoreTask[Any]], _: object = None) -> list[Any]:
    """Run two pickled copies of each task, the last task first."""
    copies = [pickle.loads(pickle.dumps(task)) for task in [*tasks, *tasks]]  # noqa: S301
    results = run_tasks_serially(location, copies[::-1])[::-1]
    return pickle.loads(pickle.dumps(results[: len(tasks)]))  # noqa: S301


@pytest.mark.parametrize(("before", "after"), [(2, 3), (3, 1), (2, 2)])
def test_resharding_writes_the_same_bytes_however_its_tasks_run(
    tmp_path: Path, before: int, after: int
) -> None:
    found = []
    for run in (run_tasks_serially, run_copies):
        location = open_location(str(tmp_path / run.__name__))
        manifest = checkpoint(Job(location, before))
        made = reshard_bases(
            location,
            manifest,
            after,
            Cursor(9, 9),
            memory_bytes=PLENTY,
            reset_filter=build_reset_filter(manifest, specs(after), ["factors.1"]),
            run_tasks=run,
        )
        found.append((made, bases(location)))
    assert found[0] == found[1]
    assert len(found[0][1]) == after


def test_shard_of_another_model_is_detected_across_per_shard_tasks(tmp_path: Path) -> None:
    location = open_location(str(tmp_path))
    manifest = replace(checkpoint(Job(location, 2)), at=Cursor(1, 2))
    write_block(location, replace(read_block(location, 1, Cursor(1, 1)), model="other"))
    with pytest.raises(CorruptFileError) as caught:
        reshard_bases(
            location, manifest, 4, Cursor(9, 9), memory_bytes=PLENTY, run_tasks=run_copies
        )
    assert caught.value.name == block_name(1, Cursor(1, 1))


def test_late_tasks_of_a_corrupt_checkpoint_do_not_overwrite_fallback_bases(
    tmp_path: Path,
) -> None:
    location = open_location(str(tmp_path))
    job = Job(location, 2)
    checkpoint(job)
    older = rows_of(job.shards)
    newest = checkpoint(job)
    late: list[StoreTask[Any]] = []

    def run(location: Location, tasks: Sequence[StoreTask[Any]], _: object = None) -> list[Any]:
        if tasks[0].action == "writing" and not late:
            late.extend(tasks[1:])
            raise CorruptFileError(block_name(0, newest.at), "is damaged")
        return run_tasks_serially(location, tasks)

    restorer = Restorer(location, CheckpointCatalog(location), lambda _: None, PLENTY, run)
    chosen = restorer.choose_checkpoint(specs(3), ResumeSpec(), set(), generation=2)
    assert run_tasks_serially(location, late)
    assert chosen.manifest is not None
    assert rows_of(restorer.restore(chosen.manifest, specs(3))) == older
