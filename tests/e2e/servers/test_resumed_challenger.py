"""A challenger starts from the live model's weights, state and stream position."""

import numpy as np
import pyarrow as pa
import pyarrow.parquet as pq
import pytest

import trilith
from tests.conditions import until
from tests.e2e.jobs import job_text
from tests.e2e.served_models import background_requests, is_ready, plan_of
from tests.e2e.serving import serving
from trilith.base.clock import SystemClock
from trilith.base.errors import IncompatibleModelError
from trilith.cluster.fleet.local.run import LocalRun
from trilith.ps.store.opening import open_location
from trilith.ps.store.records.serving_record import ModelSource
from trilith.ps.store.records.withdrawals import read_withdrawals, write_withdrawals
from trilith.ps.withdrawals import WithdrawalChange, Withdrawals

pytestmark = pytest.mark.system

ROWS = 1_000
USER, ITEM, DEVICE = ({"name": n, "kind": "categorical"} for n in ("user_id", "item_id", "device"))
SEEN = {"name": "seen", "kind": "history", "of": "item_id", "by": "user_id", "last": 3}
# The hour learns no bias, which a resumed job would move into its other weights, and a challenger would not.
HOUR = {"name": "hour", "kind": "hour_of_day", "learning_rate": 0}
DEEPFM = {"kind": "deepfm", "dim": 4, "hidden": [8]}
MODULE = {"kind": "torch", "module": "tests.model.changing_modules:Mlp", "served_by": "torch"}
RESUME = {"store": "live", "resume": True}


def append(folder, part):
    user, item, device = np.random.default_rng(part).integers(20, size=(3, ROWS))
    times = 1_700_000_000 + 20 * (part * ROWS + np.arange(ROWS))
    table = pa.table(
        {"user_id": user, "item_id": item, "device": device, "y": item > user, "ts": times}
    )
    pq.write_table(table, folder / f"{part}.parquet")
    return table


def job(folder, name, shards=2, **keys):
    usual = {
        "source": {"format": "parquet", "path": "*.parquet"},
        "event_time": {"column": "ts", "unit": "s"},
        "label": {"column": "y"},
        "features": [USER, ITEM, SEEN, HOUR],
        "model": DEEPFM,
        "train": {"batch_size": 100, "shards": shards},
    }
    text = job_text(job=name, store={"url": name}, **usual | keys)
    return ModelSource("", text, f"{name}.yaml", str(folder))


def train(source, folder):
    with LocalRun(plan_of(source, folder), clock=SystemClock(), serve=False) as run:
        return run.run().examples


@pytest.mark.slow
@pytest.mark.parametrize(
    "keys",
    [{"statistics": "auto", "features": [USER, ITEM, SEEN]}, {}, {"model": MODULE}],
    ids=["statistics", "deepfm", "module"],
)
def test_challenger_equals_the_live_job_resumed_with_its_features(tmp_path, keys):
    rows = append(tmp_path, 0)
    train(job(tmp_path, "live", **keys), tmp_path)
    keys = keys | {"features": [DEVICE, USER, ITEM, SEEN], "shards": 3}
    challenger = job(tmp_path, "new", init_from=RESUME, **keys)
    for part in (1, 2):
        append(tmp_path, part)
        assert train(challenger, tmp_path) == part * ROWS
        train(job(tmp_path, "live", **keys), tmp_path)
    new, live = (trilith.load(tmp_path / name).predict(rows) for name in ("new", "live"))
    np.testing.assert_allclose(new, live, atol=1e-6)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("model", "change"),
    [(DEEPFM, {"hidden": [8, 4]}), (MODULE, {"arguments": {"hidden": [8, 8, 4]}})],
    ids=["deepfm", "module"],
)
def test_challenger_with_other_layers_is_promoted_and_survives_a_restart(tmp_path, model, change):
    append(tmp_path, 0)
    live = job(tmp_path, "live", model=model)
    keys = {"model": model | change, "features": [USER, ITEM, DEVICE], "init_from": RESUME}
    challenger = job(tmp_path, "new", **keys)
    train(live, tmp_path)
    with serving(plan_of(live, tmp_path)) as run, background_requests(run.addresses) as answers:
        assert train(challenger, tmp_path) == 0
        run.target.add_model(challenger, 0.0, new_columns=True)
        until(lambda: is_ready(run.target, "new"))
        run.target.promote("new", max_behind_s=60.0)
        until(lambda: answers["new"] > 0)
    new, old = (
        trilith.load(tmp_path / name).embeddings("item_id").sort_by("id")
        for name in ("new", "live")
    )
    assert len(new) == 20
    assert new["embedding"] == old["embedding"]
    with serving(plan_of(live, tmp_path)) as run, background_requests(run.addresses) as answers:
        until(lambda: answers["new"] > 0)
        assert set(answers) == {"new"}


def test_challenger_keeps_the_withdrawals_of_the_catalog_that_it_copies(tmp_path):
    append(tmp_path, 0)
    train(job(tmp_path, "live"), tmp_path)
    withdrawn = Withdrawals().apply([WithdrawalChange(np.array([7]), True, np.array([5]))])
    write_withdrawals(open_location(str(tmp_path / "live")), withdrawn, 9)
    train(job(tmp_path, "new", init_from=RESUME), tmp_path)
    copied = read_withdrawals(open_location(str(tmp_path / "new")))
    assert copied.keys[copied.is_withdrawn].tolist() == [7]


def test_challenger_that_cannot_resume_is_rejected(tmp_path):
    append(tmp_path, 0)
    train(job(tmp_path, "live"), tmp_path)
    with pytest.raises(IncompatibleModelError, match=r"remove init_from\.resume"):
        train(job(tmp_path, "new", init_from=RESUME, train={"seed": 99}), tmp_path)
