"""After Loop.wait_for(), responses include the examples, although the job would not sync for an hour."""

from __future__ import annotations

from dataclasses import replace

import numpy as np
import pytest

import trilith
from tests.conditions import until
from trilith.cluster.coordinator.context import Hold
from trilith.cluster.errors import RunError
from trilith.recommend.serving import keeper_thread

pytestmark = pytest.mark.system

FEATURES = [{"name": "user", "kind": "categorical"}, {"name": "item", "kind": "categorical"}]
ITEMS = [{"item": item} for item in range(8)]
ROUND = 200


@pytest.fixture(autouse=True)
def _in_temporary_folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


def make_job(serve=None, **keys):
    return trilith.Job(
        {
            "job": "shop",
            "events": {"listen": "127.0.0.1:0"},
            "source": {"format": "log", "path": "events/clicks"},
            "label": {"column": "click"},
            "features": FEATURES,
            "model": {"kind": "fm", "dim": 4},
            "serve": {"listen": "127.0.0.1:0", "sync_interval": "1h", **(serve or {})},
            "guard": None,
        }
        | keys
    )


def clicks(liked):
    return [{"user": n % 5, "item": n % 8, "click": int(n % 8 == liked)} for n in range(ROUND)]


def scores(client):
    return client.predict({"user": 1}, ITEMS, timeout_s=60).probabilities


def stored_scores():
    return trilith.load("store").predict([{"user": 1, **item} for item in ITEMS])


STORE = {"url": "store", "checkpoint_every": "1h"}
LAYERS = {"kind": "deepfm", "dim": 4, "hidden": [8]}
RARE_LAYERS = {"layer_sync_interval": "1h"}
JOBS = {
    "one shard": {},
    "workers and shards": {"train": {"workers": 2, "active_workers": "all", "shards": 3}},
    "replicas": {"serve": {"replicas": 2}},
    "parts": {"serve": {"parts": 2}},
    "serving processes": {"serve": {"processes": 2}},
    "layers in the worker": {"serve": RARE_LAYERS, "model": LAYERS, "train": {"shards": 2}},
    "layers with two workers": {
        "serve": RARE_LAYERS,
        "model": LAYERS,
        "train": {"workers": 2, "active_workers": "all", "shards": 2},
    },
}


@pytest.mark.parametrize("keys", JOBS.values(), ids=JOBS)
def test_every_server_predicts_as_the_trained_model_does(keys):
    with make_job(store=STORE, **keys).serve() as loop:
        # A young model's layers sync as it grows by a third, so the last round must add less than that.
        loop.append("clicks", clicks(liked=0) * 4)
        loop.wait_for(4 * ROUND)
        before = scores(loop)

        loop.append("clicks", clicks(liked=1))
        assert loop.wait_for(5 * ROUND).examples == 5 * ROUND
        served = [scores(loop) for _ in range(4)]

    assert not np.allclose(before, served[0], atol=1e-4)
    np.testing.assert_allclose(served, [stored_scores()] * 4, atol=1e-5)


@pytest.mark.slow
@pytest.mark.parametrize("standbys", [0, 1])
@pytest.mark.parametrize("keys", [{}, {"serve": RARE_LAYERS, "model": LAYERS}], ids=["fm", "deep"])
def test_examples_that_a_crashed_leader_lost_are_trained_again_first(keys, standbys):
    job = make_job(store=STORE, train={"shards": 2, "standbys": standbys}, **keys)
    with job.serve() as loop:
        loop.append("clicks", clicks(liked=0))
        loop.wait_for(ROUND)

        run = loop._run
        checkpoints = run.coordinator.checkpoints
        seal = checkpoints.seal

        def crash_and_seal(*arguments, **options):
            if options:  # the seal of wait_for(), when the shards have all examples
                checkpoints.seal = seal
                leader = run.coordinator.job.leaders.leader_of(0).instance
                leader.kill()
                run.fleet.restart(leader)
            return seal(*arguments, **options)

        checkpoints.seal = crash_and_seal
        loop.append("clicks", clicks(liked=1))
        assert loop.wait_for(2 * ROUND).examples == 2 * ROUND
        served = scores(loop)
        assert checkpoints.seal == seal

    np.testing.assert_allclose(served, stored_scores(), atol=1e-5)


RECOMMEND = {"recommend": {"item": "item"}}
RECOMMENDERS = {
    "recommender": {
        "label": None,
        "model": {"kind": "recommender", "user": "user", "item": "item"},
    },
    "embeddings": {},
    "serving processes": {"serve": {**RECOMMEND, "processes": 2}},
}


@pytest.mark.slow
@pytest.mark.parametrize("keys", RECOMMENDERS.values(), ids=RECOMMENDERS)
def test_recommendations_include_new_items(keys, monkeypatch):
    # A slow catalog thread would otherwise win the race on most machines.
    monkeypatch.setattr(keeper_thread, "_PAUSE_S", 0.5)
    with make_job(**{"serve": RECOMMEND} | keys).serve() as loop:
        for count, item in enumerate(["lamp", "sofa", "desk"], start=1):
            loop.update_items({"item": f"new {item}"})
            loop.append("clicks", {"user": count, "item": item, "click": 1})
            loop.wait_for(count)

            recommended = loop.recommend({"user": 0}, timeout_s=60).items
            assert {item, f"new {item}"} <= set(recommended)


@pytest.mark.slow
@pytest.mark.parametrize("event_time", [None, {"column": "time", "unit": "s"}])
def test_a_closed_loop_serves_the_joined_examples(event_time):
    job = make_job(
        {"impressions": {"item": "item"}},
        source={"format": "log", "path": "events/examples"},
        join={"labels": {"click": {"window": "2s"}}, "lateness": "100ms", "idle": "100ms"},
        event_time=event_time,
        store=STORE,
    )
    with job.serve() as loop:
        response = loop.predict({"user": 1}, ITEMS, timeout_s=60)
        loop.feedback(response, item=3)
        loop.wait_for(len(ITEMS))
        # No item of this request is reported as shown, so it trains nothing.
        served = loop.predict({"user": 1}, ITEMS, will_report=True, timeout_s=60).probabilities

    assert not np.allclose(served, response.probabilities, atol=1e-4)
    np.testing.assert_allclose(served, stored_scores(), atol=1e-5)


def test_suspended_publishing_is_an_error_until_it_resumes():
    with make_job(store=STORE).serve() as loop:
        target = loop._run.target
        loop.append("clicks", clicks(liked=0))
        loop.wait_for(ROUND)

        target.pause("publishing")
        loop.append("clicks", clicks(liked=1))
        with pytest.raises(trilith.TemporaryError, match="publishing is paused"):
            loop.wait_for(2 * ROUND, timeout_s=3_600)

        loop._run.coordinator.holds.set_hold(Hold(("the click rate has doubled",), 0))
        with pytest.raises(trilith.TemporaryError, match=r"guard holds .* has doubled"):
            loop.wait_for(2 * ROUND, timeout_s=3_600)

        target.resume("publishing")
        loop.wait_for(2 * ROUND)
        served = scores(loop)

    np.testing.assert_allclose(served, stored_scores(), atol=1e-5)


def test_a_promoted_model_of_another_job_is_an_error():
    with make_job().serve() as loop:
        models = loop._run.coordinator.models
        models.record = replace(models.record, live="other")
        with pytest.raises(trilith.SpecError, match=r"live model other.*trilith promote shop"):
            loop.wait_for(0, timeout_s=3_600)


def test_a_timeout_reports_the_count_and_a_pause_of_training():
    with make_job().serve() as loop:
        loop.append("clicks", clicks(liked=0))
        loop.wait_for(ROUND)
        with pytest.raises(TimeoutError, match=r"200 of 201 examples$"):
            loop.wait_for(ROUND + 1, timeout_s=0.05)

        loop._run.target.pause("training")
        loop.wait_for(ROUND)
        with pytest.raises(TimeoutError, match="training is paused"):
            loop.wait_for(ROUND + 1, timeout_s=0.05)

    with pytest.raises(RunError, match="has stopped"):
        loop.wait_for(ROUND)


def test_a_timeout_reports_quarantined_records():
    with make_job(event_time={"column": "time", "unit": "s"}).serve() as loop:
        loop.append("clicks", [{**click, "time": 1_700_000_000} for click in clicks(liked=0)])
        loop.append("clicks", [{"user": 1, "item": 1, "click": "maybe", "time": 1_700_000_000}])
        loop.wait_for(ROUND)
        until(lambda: loop.progress.quarantined, "the record is quarantined")

        with pytest.raises(TimeoutError, match=r"200 of 201 examples; .* quarantined: 1 × .*label"):
            loop.wait_for(ROUND + 1, timeout_s=0.05)


def test_the_count_includes_an_earlier_run():
    for rounds in (1, 2):
        with make_job(store=STORE).serve() as loop:
            loop.append("clicks", clicks(liked=rounds))
            assert loop.wait_for(rounds * ROUND).examples == rounds * ROUND


def test_a_failover_needs_an_existing_shard_and_a_copy_of_it():
    with make_job().serve() as loop:
        with pytest.raises(trilith.SpecError, match="no shard 1"):
            loop.failover(shard=1)
        with pytest.raises(trilith.ArgumentError, match="no standby"):
            loop.failover()
