"""Retiring the offsets of deleted files does not change the model, even if the files come back."""

import json

import pytest

import trilith
from trilith.cluster.admin.offline.changes import export
from trilith.cluster.coordinator.operations import retirement
from trilith.ps.store.catalog import CheckpointCatalog
from trilith.ps.store.opening import open_location

pytestmark = pytest.mark.system

JOB = {
    "job": "files",
    "source": {"format": "csv", "path": "*.csv"},
    "label": {"column": "click"},
    "features": [{"name": "item", "kind": "categorical"}],
    "model": {"kind": "fm"},
    "train": {"shards": 2, "passes": 2},
}


def train(folder, store, numbers, name="day", records=2):
    """Train on these files alone. Return some predictions and the last checkpoint."""
    folder.mkdir(exist_ok=True)
    for file in folder.glob("*.csv"):
        file.unlink()
    for number in numbers:
        lines = "".join(f"{number}-{row},{row % 2}\n" for row in range(records))
        (folder / f"{name}-{number}.csv").write_text("item,click\n" + lines)
    (folder / "job.yaml").write_text(json.dumps(JOB | {"store": {"url": store}}))
    job = trilith.Job(folder / "job.yaml")
    job.train()
    return job.model.predict({"item": ["0-0", "1-1", "2-2", "6-1"]}), CheckpointCatalog(
        open_location(str(folder / store))
    ).newest_intact()


def test_a_renamed_and_longer_file_resumes_in_an_exported_store(tmp_path, monkeypatch):
    predictions = set()
    for fewest, offsets in ((1_000, 14), (3, 5)):
        monkeypatch.setattr(retirement, "_FEWEST", fewest)
        folder = tmp_path / str(fewest)
        train(folder, "store", range(6))
        _, newest = train(folder, "store", [6])
        assert len(newest.positions) == offsets
        store, copy, saved = (
            open_location(str(folder / name)) for name in ("store", "copy", "saved/store")
        )
        trilith.load(store.url).save(folder / "saved")
        assert len(CheckpointCatalog(saved).newest_intact().positions) == 14
        export(store, newest, copy, on_progress=lambda *_: None)
        result, newest = train(folder, "copy", [1, 2], "back", records=3)
        assert sum(newest.positions.values()) == 2 * (14 + 2)
        predictions.add(tuple(result))
    assert len(predictions) == 1


def test_a_job_that_has_read_temporary_files_resumes_without_them(tmp_path, monkeypatch):
    with monkeypatch.context() as patch:
        patch.setattr("trilith.ingest.sources.file_access.files._is_finished", lambda *_: True)
        train(tmp_path, "store", [0, 1], "_attempt")
    (tmp_path / "_attempt-0.csv").rename(tmp_path / "day-0.csv")
    for name in ("day-0.csv", "_attempt-1.csv"):
        with (tmp_path / name).open("a") as file:
            file.write("new,1\n")
    trilith.Job(tmp_path / "job.yaml").train()
    newest = CheckpointCatalog(open_location(str(tmp_path / "store"))).newest_intact()
    assert sum(newest.positions.values()) == 2 * (4 + 1)
