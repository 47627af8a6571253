"""Jobs and models that get more IDs than their memory holds."""

import re
from urllib.request import urlopen

import numpy as np
import pytest
from typer.testing import CliRunner

import trilith
from tests.cluster.fleet import running
from tests.cluster.fleet.counting import Occurrences, counts, newest
from tests.e2e.jobs import write_job
from tests.more import extra_cases
from trilith.base.errors import SpecError
from trilith.cli.app import app
from trilith.cluster.fleet.local import local_fleet
from trilith.job import load_job
from trilith.job.planner import resolve_plan
from trilith.ps.server import shard_restore
from trilith.serving.client import PredictClient

pytestmark = pytest.mark.system


@pytest.mark.slow
@pytest.mark.parametrize("fleet", ["local", *extra_cases(["ray"])])
def test_job_at_its_memory_limit_warns_serves_and_survives_a_failover(
    tmp_path, monkeypatch, request, fleet
):
    # Either memory leaves each of the two shards 500 rows of 32 bytes. One process holds three copies, of
    # which the leaders and standbys count 1.3 times each, and the replica's rows of 24 bytes twice.
    if fleet == "local":
        monkeypatch.setattr(local_fleet, "memory_limit_bytes", lambda: 524_800)
        started = running.running_locally(tmp_path, train={"on_full": "refuse"})
    else:
        started = running.running_on_cluster(
            tmp_path, request.getfixturevalue("cluster"), memory=83_200, train={"on_full": "refuse"}
        )
    with started as job:
        job.until(
            "both are full",
            lambda: (
                sum("no longer grow" in problem.text for problem in job.target.status().problems)
                == 2
            ),
        )
        point = job.target.create_snapshot("full")
        job.target.failover(0)
        job.learn(2_000)
        job.target.rollback(point.epoch, {}, dry_run=False)
        job.learn(8_000)
        job.until(
            "it serves", lambda: any(replica.ready for replica in job.target.status().replicas)
        )
        status = job.target.status()
        assert [problem.kind for problem in status.problems].count("memory") == 2
        with PredictClient(status.replicas[0].address, timeout_s=60) as client:
            client.predict({"user_id": 1}, [{"item_id": 1}, {"item_id": 10**9}])
        # The page shows its latest sample, which may be from the middle of the rollback.
        is_full = 'trilith_shard_memory_full_in_seconds{shard="0"} 0.0'
        job.until("the page shows a full shard", lambda: is_full in read_metrics(job))
        assert 'trilith_shard_memory_limit_bytes{shard="0"} 16000.0' in read_metrics(job)
        job.stop()
    if fleet == "local":  # the fixture for Ray does not follow the log
        assert any("no longer grow" in message for message in job.said)
    plan, manifest = resolve_plan(load_job(tmp_path / "job.yaml")), newest(tmp_path)
    found, expected = counts(tmp_path, plan, manifest), Occurrences(plan).up_to(manifest.positions)
    assert 1_000 <= len(found) <= min(1_256, len(expected) / 3)
    assert found == {fid: expected[fid] for fid in found}

    monkeypatch.setattr(shard_restore, "memory_limit_bytes", lambda: (256 << 20) + 15_000)
    with pytest.raises(SpecError, match="give it more memory"):
        shard_restore.restore_shard(pytest.fail, manifest, plan.shard_specs(2)[0], 2)
    small = {"resources": {"replica": {"memory": 100_000}}}
    file = running.write_job(tmp_path, cluster=small)
    assert "the served model has" in run_validate(file)


def read_metrics(job):
    with urlopen(f"{job.page_url.rstrip('/')}/metrics") as page:
        return page.read().decode()


def run_validate(file):
    result = CliRunner().invoke(app, ["job", "validate", str(file), "--no-data", "--accept-change"])
    return re.sub(r"\s+", " ", result.output) if result.exit_code else "accepted"


@pytest.mark.parametrize(
    ("keys", "expected"),
    [
        ({}, "set serve.parts to 26"),
        ({"serve": {"parts": 25}}, "set serve.parts to 26"),
        ({"serve": {"parts": 26}}, "accepted"),
        ({"train": {"memory": "3GiB"}}, "accepted"),
        ({"tables": {"default": {"capacity_rows": 10**8}}}, "accepted"),
        ({"tables": {"default": {"capacity_rows": 10**9}}}, "can grow to 52.2 GiB"),
    ],
)
def test_validate_rejects_replicas_that_cannot_hold_the_model(tmp_path, keys, expected):
    cluster = {
        "shards": 4,
        "resources": {"shard": {"memory": "80GiB"}, "replica": {"memory": "16GiB"}},
    }
    file = write_job(tmp_path, model={"kind": "fm", "dim": 8}, cluster=cluster, **keys)
    assert expected in run_validate(file)


@pytest.mark.parametrize(("shards", "expected"), [(1, "room for 7.2 GiB"), (4, "accepted")])
def test_replica_needs_spare_memory_to_reload_one_shard(tmp_path, shards, expected):
    cluster = {"shards": shards, "resources": {"replica": {"memory": "16GiB"}}}
    train = {"memory": f"{12 // shards}GiB"}
    file = write_job(tmp_path, model={"kind": "fm", "dim": 8}, cluster=cluster, train=train)
    assert expected in run_validate(file)


@pytest.mark.parametrize("on_full", ["refuse", "evict"])
@pytest.mark.parametrize("how", ["batch", "kalman", "copy", "ftrl", "single"])
def test_every_training_mode_respects_the_memory_limit(how, on_full):
    train = {"memory": 4_000, "on_full": on_full, "shards": 1 + (how == "copy")}
    if how != "single":
        train |= {"batch_size": 10, "grain": "batch" if how == "batch" else "example"}
    keys = {"tables": {"default": {"optimizer": {"kind": "ftrl"}}}} if how == "ftrl" else {}
    model = trilith.Model(
        "logistic", label="y", features={"id": "categorical"}, train=train, **keys
    )

    def learn():
        if how == "single":
            for n in range(900):
                model.learn_one({"id": f"u{n}"}, n % 2)
        else:
            model.fit({"id": [f"u{n}" for n in range(900)], "y": [0, 1] * 450})

    with pytest.warns(trilith.DataWarning, match="reached its memory limit") as warned:
        learn()
    assert len(warned) == 1
    shards = model._require_engine("shards").shards
    assert all(1 <= shard.budget.used_fraction <= 1.25 for shard in shards)
    tables = [shard.table("default").stats() for shard in shards]
    lost = "rows_evicted" if on_full == "evict" else "occurrences_refused"
    assert sum(table.rows + getattr(table, lost) for table in tables) == 900


@pytest.mark.parametrize("on_full", ["refuse", "evict"])
def test_recommender_at_its_memory_limit_keeps_recommending(on_full):
    train = {"memory": "1MB", "on_full": on_full, "batch_size": 16}
    model = trilith.Model("recommender", user="user", item="item", train=train)
    items = [f"i{n if n % 2 else n % 30}" for n in range(2_000)]
    with pytest.warns(trilith.DataWarning, match="reached its memory limit"):
        model.fit({"user": [f"u{n // 5}" for n in range(2_000)], "item": items})
    assert 1 <= model._require_engine("shards").shards[0].budget.used_fraction <= 1.1
    for user in ("u0", "u399"):
        assert len(model.recommend({"user": user}, k=5).items) == 5


@pytest.mark.parametrize("is_single", [False, True])
def test_a_model_that_refuses_new_ids_keeps_the_pair_counts_of_retained_ids(is_single):
    def visits(first):
        item = np.arange(first, first + 10_000) % 10 + first
        click = np.random.default_rng(first).random(10_000) < np.where(item % 2, 0.8, 0.1)
        return {"visitor": np.arange(first, first + 10_000), "item": item, "click": click}

    features = dict.fromkeys(["visitor", "item"], "categorical")
    model = trilith.Model(
        label="click", features=features, memory="100KiB", train={"on_full": "refuse"}
    )
    with pytest.warns(trilith.DataWarning, match="reached its memory limit"):
        model.fit(visits(0))
    pairs = model._require_engine("shards").shards[0].table("@pairs")
    kept, new, old = pairs.export().fids, visits(10_000), {"visitor": [-1] * 10, "item": range(10)}
    before = model.predict(old)
    if is_single:
        for values in zip(*(column.tolist() for column in new.values()), strict=True):
            model.learn_one(dict(zip(new, values, strict=True)))
    else:
        model.partial_fit(new)
    assert pairs.export().fids.tolist() == kept.tolist()
    assert model.predict(old) == pytest.approx(before, abs=0.05)
