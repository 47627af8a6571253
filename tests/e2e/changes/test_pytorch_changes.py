"""A stored PyTorch model is loaded, resumed, resharded and rolled back with other features and layers."""

from __future__ import annotations

import numpy as np
import pytest

import trilith
from tests.e2e.serving import serving
from tests.e2e.shop import (
    BEFORE,
    BRAND,
    ITEM,
    LOOK,
    PRICE,
    USER,
    open_job_store,
    records,
    shop_job,
    train,
)
from trilith.base.errors import IncompatibleModelError
from trilith.cluster.coordinator.checkpointing.recovery import check_plan
from trilith.job import load_job
from trilith.job.planner import resolve_plan
from trilith.ps.dense import slices
from trilith.ps.store.names import RECENT_EXAMPLES
from trilith.ps.store.reading.checkpoint_reader import CheckpointReader
from trilith.ps.store.resume import ResumeSpec

pytest.importorskip("torch")
pytestmark = pytest.mark.system

OLD, NEW = [USER, ITEM, PRICE], [BRAND, USER, BEFORE, ITEM, PRICE]


def write(folder, features, module="Mlp", *, count=400, shards=1, keys=None, **arguments):
    path = f"tests.model.changing_modules:{module}"
    model = {"kind": "torch", "module": path, "dim": 4, "arguments": arguments}
    model |= {"raw_logits": True, "served_by": "torch"}
    settings = {"batch_size": 50, "shards": shards}
    return shop_job(
        folder,
        records(count),
        features=features,
        model=model,
        train=settings,
        serve={"listen": "127.0.0.1:0"},
        **keys or {},
    )


def first_layer(job):
    stored = open_job_store(job)
    return CheckpointReader(stored.location, stored.manifest).dense()["module.mlp.0.weight"].weights


def predict(job):
    return trilith.load(job).predict(records(40))


@pytest.mark.slow
@pytest.mark.parametrize("shards", [1, 2])
def test_a_job_gains_features_and_loses_them_again(tmp_path, monkeypatch, shards) -> None:
    monkeypatch.setattr(slices, "MIN_SLICED_SIZE", 70)
    train(job := write(tmp_path, OLD, shards=shards, first="BatchNorm1d"))
    expected = pytest.approx(predict(job), abs=1e-5)
    for features, count in ((NEW, shards), (OLD, 3), (NEW, 1)):
        job = write(tmp_path, features, shards=count, first="BatchNorm1d")
        notes = "\n".join(check_plan(resolve_plan(load_job(job)), ResumeSpec()).changes)
        assert "log loss of click" in notes
        assert "module.mlp.0.weight" in notes
        assert predict(job) == expected
        train(job)
        assert predict(job) == expected
    train(job := write(tmp_path, NEW, count=800, first="BatchNorm1d"))
    assert np.abs(first_layer(job)).max(0).min() > 1e-3, "every new input trains"


def test_a_rejected_change_leaves_the_store_untouched(tmp_path) -> None:
    train(write(tmp_path, OLD, first="LayerNorm"))
    (tmp_path / "store" / RECENT_EXAMPLES).unlink()  # on these few records, the change does no harm

    def contents():
        """Return all files except those of the store's lock."""
        files = set(tmp_path.glob("store/**/*")) - set(tmp_path.glob("store/claims/*"))
        return {file: file.read_bytes() for file in files if file.is_file()}

    before = contents()
    job = write(tmp_path, NEW, first="LayerNorm")
    for use in (train, predict):
        with pytest.raises(IncompatibleModelError, match=r"module\.mlp\.0.*approximate_changes"):
            use(job)
    assert before == contents()
    train(write(tmp_path, NEW, first="LayerNorm", approximate=True))


@pytest.mark.slow
def test_a_running_job_rolls_back_to_a_checkpoint_with_fewer_features(tmp_path) -> None:
    train(job := write(tmp_path, OLD, "Din", shards=2))
    expected, epoch = pytest.approx(predict(job), abs=1e-5), open_job_store(job).manifest.at.epoch
    train(job := write(tmp_path, NEW, "Din", shards=2, count=800))
    assert predict(job) != expected
    with serving(resolve_plan(load_job(job))) as run:
        run.target.pause("training")
        run.target.rollback(epoch, {}, dry_run=False)
        assert predict(job) == expected


def test_a_new_layer_can_be_reverted(tmp_path) -> None:
    for hidden in ([8], [8, 5], [8]):
        train(job := write(tmp_path, OLD, hidden=hidden, norm=True))
        names = open_job_store(job).manifest.description.dense
        assert ("buffer.mlp.4.running_var" in names) == (len(hidden) == 2)
        assert np.isfinite(predict(job)).all()


def test_an_edit_that_reorders_inputs_gives_the_model_another_fingerprint(tmp_path) -> None:
    train(job := write(tmp_path, OLD))
    expected = pytest.approx(predict(job), abs=1e-5)
    for _ in range(2):
        train(job := write(tmp_path, OLD, "Reordered"))
        assert open_job_store(job).manifest.model.endswith(".1")
        assert predict(job) == expected
    assert predict(write(tmp_path, OLD)) == expected


def test_a_run_without_new_records_saves_the_trace(tmp_path, monkeypatch) -> None:
    from trilith.model.models.pytorch.variables import ModuleVariables

    with monkeypatch.context() as earlier_release:
        earlier_release.setattr(ModuleVariables, "attach_to", lambda _, shard, __: shard)
        train(job := write(tmp_path, [LOOK, *OLD]))
    assert not open_job_store(job).manifest.description.trace
    predict(job)
    with pytest.raises(trilith.IncompatibleModelError, match="no trace"):
        predict(write(tmp_path, NEW))
    train(job := write(tmp_path, [LOOK, *OLD]))
    assert open_job_store(job).manifest.description.trace


def test_a_challenger_may_change_features_and_layers_at_once(tmp_path) -> None:
    train(live := write(tmp_path, OLD))
    (folder := tmp_path / "challenger").mkdir()
    start = {"store": str(tmp_path / "store"), "resume": True}
    train(challenger := write(folder, NEW, first="LayerNorm", keys={"init_from": start}))
    before, after = first_layer(live), first_layer(challenger)
    assert (after[:, :8] == before[:, :8]).all()


def test_the_scorer_of_a_feed_gains_a_feature_and_loses_it_again(tmp_path) -> None:
    feed = {"candidates": {"user": "user", "item": "item"}}
    train(job := write(tmp_path, OLD, keys=feed))
    before = first_layer(job)
    train(job := write(tmp_path, [BRAND, *OLD], keys=feed, shards=2))
    assert first_layer(job) == pytest.approx(np.insert(before, [8] * 4, 0, 1), abs=1e-7)
    train(job := write(tmp_path, OLD, keys=feed))
    assert (first_layer(job) == before).all()
