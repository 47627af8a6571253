"""A job's store holds its latest examples as the model trained on them, and a damaged store is reported."""

import numpy as np
import pytest

from tests.cli.admin.commands import run as ps_admin
from tests.e2e.shop import ITEM, USER, open_job_store, records, shop_job, train
from trilith.base.clock import SystemClock
from trilith.base.units import WarningMessage
from trilith.engine.storing import restore_engine
from trilith.job import load_job
from trilith.job.planner import resolve_plan
from trilith.model.recent_examples import MOST_EXAMPLES, read_recent_examples
from trilith.ps.store.opening import open_location

pytestmark = pytest.mark.system

LOG = records(600, items=40)
PLAIN = {"features": [USER, ITEM], "model": {"kind": "logistic"}}
STATEFUL = {"statistics": {"windows": ["1h"]}, "model": {"kind": "fm"}}


def sample_in(store):
    return read_recent_examples(open_location(str(store)))


def clicks(log):
    return [record["click"] for record in log]


@pytest.mark.parametrize("label", [{}, {"delay": "1m"}], ids=["at once", "delayed"])
def test_examples_have_their_histories_and_statistics(tmp_path, label):
    train(job := shop_job(tmp_path, LOG, **STATEFUL, label={"column": "click", **label}))
    sample = sample_in(tmp_path / "store")
    assert sorted(sample.labels("click")) == sorted(clicks(LOG))

    layout = open_job_store(job).spec.examples.features.layout
    batch = sample.tail(100).batch(layout)
    assert all(column.lengths.all() for column in batch.columns.values())
    assert np.isfinite(batch.dense[:, -layout.counted :]).any(axis=0).all()


def test_predictions_are_those_of_the_first_pass(tmp_path):
    _, progress = train(shop_job(tmp_path, LOG, **PLAIN, train={"passes": 2, "batch_size": 50}))
    sample = sample_in(tmp_path / "store")
    assert sample.size == len(LOG)

    predicted = sample.predictions("click")
    likelihoods = np.where(sample.labels("click"), predicted, 1 - predicted)
    assert -np.log(likelihoods).mean() == pytest.approx(progress.log_loss, abs=1e-5)


def test_a_restart_an_export_and_an_engine_continue_the_sample(tmp_path):
    log = records(5_020)
    store = tmp_path / "store"
    train(shop_job(tmp_path, log[:5_000], **PLAIN))
    train(job := shop_job(tmp_path, log[:5_010], **PLAIN))
    assert sample_in(store).labels("click").tolist() == clicks(log[:5_010][-MOST_EXAMPLES:])

    checkpoint = open_job_store(job)
    epoch = str(checkpoint.manifest.at.epoch)
    assert ps_admin("export", epoch, str(tmp_path / "copy"), "-t", str(store)).exit_code == 0

    engine = restore_engine(checkpoint, SystemClock())
    engine.adopt_recent_examples(sample_in(tmp_path / "copy"))
    source = resolve_plan(load_job(shop_job(tmp_path, log, **PLAIN))).source
    engine.train(source, lambda: None, passes=1)
    assert engine.recent_examples().labels("click").tolist() == clicks(log[-MOST_EXAMPLES:])


@pytest.mark.parametrize("fault", ["missing", "damaged"])
def test_training_warns_once_if_it_resumes_from_an_older_checkpoint(tmp_path, fault):
    train(shop_job(tmp_path, LOG[:200], **PLAIN))
    earlier = set(tmp_path.rglob("*.block"))
    train(job := shop_job(tmp_path, LOG, **PLAIN))
    lost = min(set(tmp_path.rglob("*.block")) - earlier)
    if fault == "missing":
        lost.unlink()
    else:
        lost.write_bytes(lost.read_bytes()[:-1])

    messages = []
    train(job, notify=messages.append)
    [warning] = [message for message in messages if isinstance(message, WarningMessage)]
    assert f"{lost.name} is {fault}" in warning
    assert "lacks 400 records" in warning
