"""Operations and failures of a recommender with two workers, two shards, standbys and a replica, on either fleet."""

import os
import shutil
import signal
from contextlib import suppress
from pathlib import Path

import numpy as np
import pytest

from tests.cluster.fleet.counting import (
    STATISTICS_OF_ITEMS,
    Occurrences,
    item_statistics,
    recommender_events,
    restored_client,
)
from tests.cluster.fleet.running import SHARDS, TIMEOUT_S, running_locally, running_on_cluster
from tests.ports import free_port
from trilith import Client
from trilith.base.errors import TrilithError
from trilith.cluster.fleet.ray.names import NAMESPACE, instance_name, member_name
from trilith.model.fids import IDENTITY_MASK
from trilith.ps.store.catalog import CheckpointCatalog
from trilith.ps.store.opening import open_location
from trilith.recommend.model.exposure import OUTCOMES, Outcomes
from trilith.serving.client import PredictClient

pytestmark = [pytest.mark.system, pytest.mark.timeout(600)]

JOB = {
    "source": {"format": "synthetic", "partitions": 4, "users": 300, "items": 200},
    "features": [
        {"name": name, "kind": "categorical", "column": f"{name}_id"} for name in ("user", "item")
    ],
    "model": {
        "kind": "recommender",
        "user": "user",
        "item": "item",
        "neighbors": 16,
        "count_reloads": True,
    },
}


def check_serving(job, shards):
    """Check that the replica follows all shards, and recommends from their lists."""

    def replicas():
        return [replica for replica in job.target.status().replicas if replica.ready]

    job.until(
        "a replica is ready", lambda: [len(replica.epochs) for replica in replicas()] == [shards]
    )
    with PredictClient(replicas()[0].address, timeout_s=TIMEOUT_S) as client:
        job.until("items are served", lambda: client.recommend({}, 1).items)
        [popular] = client.recommend({}, 1).items
        similar = f"similar to {popular}"
        job.until("lists are served", lambda: similar in client.similar(popular, 5).reasons)


def wait_for_standbys(job):
    def stand_by():
        shards = job.target.status().shards
        return len(shards) == SHARDS and all(shard.standby_epoch is not None for shard in shards)

    job.until("every shard has a standby", stand_by)


def kill(*names):
    import ray

    actors = [ray.get_actor(member_name("counts", name), NAMESPACE) for name in names]
    for pid in ray.get([actor.__ray_call__.remote(lambda _: os.getpid()) for actor in actors]):
        os.kill(pid, signal.SIGKILL)


@pytest.mark.slow
@pytest.mark.local
def test_each_event_counts_once_after_a_rollback_a_failover_and_resharding(tmp_path):
    with running_locally(tmp_path, **JOB) as job:
        job.learn()
        good = job.target.create_snapshot("good")
        job.check(good)
        begin = good.positions.get("synthetic-1", 0) + 10
        skips = {"synthetic-1": ((begin, begin + 50),)}
        job.learn()
        job.until("more is saved", lambda: job.target.checkpoints()[-1].positions != good.positions)
        assert job.target.rollback(good.epoch, skips, dry_run=False).rows_changed > 0
        job.learn()
        wait_for_standbys(job)
        assert job.target.failover(1).source == "standby"
        job.learn()
        job.target.reshard(3, dry_run=False)
        job.learn()
        assert len(job.check(job.target.create_snapshot("last"), skips).shards) == 3
        check_serving(job, 3)


@pytest.mark.slow
@pytest.mark.ray
def test_each_event_counts_once_after_kills_of_a_worker_and_a_shard(tmp_path, cluster):
    with running_on_cluster(tmp_path, cluster, **JOB) as job:
        job.learn()
        wait_for_standbys(job)
        generation = job.target.status().shards[1].generation
        # Without its standby, the shard returns to its last checkpoint, which the other shard is ahead of.
        kill("worker-0", instance_name(1, 0), instance_name(1, 1))
        job.until(
            "the shard is restored",
            lambda: any(shard.generation > generation for shard in job.target.status().shards[1:]),
        )
        job.learn()
        job.check(job.target.create_snapshot("after-kills"))
        check_serving(job, SHARDS)


@pytest.mark.slow
@pytest.mark.ray
def test_a_feed_with_a_torch_model_and_two_labels_counts_once_after_a_shard_is_killed(
    tmp_path, cluster
):
    shutil.copy(Path(__file__).parents[2] / "recommend/model/scorers.py", tmp_path)
    like = {"name": "like", "column": "user_id", "positive_if": ">= 0", "given": "click"}
    settings = JOB | {
        "model": {"kind": "torch", "module": "scorers:Product", "dim": 4, "served_by": "torch"},
        "candidates": {"user": "user", "item": "item", "count_reloads": True},
        "labels": [{"column": "click"}, like],
        "statistics": STATISTICS_OF_ITEMS,
    }
    with running_on_cluster(tmp_path, cluster, standbys=0, **settings) as job:
        job.learn()
        generation = job.target.status().shards[1].generation
        kill(instance_name(1, 0))
        job.until(
            "the shard is restored",
            lambda: any(shard.generation > generation for shard in job.target.status().shards[1:]),
        )
        job.learn()
        epoch = job.target.create_snapshot("after-kill").epoch
        slates = []

        def recommend():
            with suppress(TrilithError):  # the replica is reloading the shard
                for replica in job.target.status().replicas:
                    if replica.ready and min(replica.epochs) >= epoch:
                        with PredictClient(replica.address, timeout_s=TIMEOUT_S) as client:
                            slates.append(client.recommend({}, 5))
            return slates

        job.until("the replica serves the snapshot", recommend)
        job.stop()
    assert len(slates[0].items) == 5
    assert min(slates[0].heads["like"]) > 0.9  # every click is a like

    manifest = CheckpointCatalog(open_location(str(tmp_path / "kept"))).read_epoch(epoch)
    views, clicks = Occurrences(job.plan).of_items(manifest.positions)
    assert item_statistics(tmp_path, job.plan, manifest) == (views, clicks)
    items, users = recommender_events(tmp_path, job.plan, manifest)
    assert (+items, users.total()) == (clicks, clicks.total())
    fids, shards = np.array([*views], np.uint64), restored_client(tmp_path, job.plan, manifest)
    pulled = shards.begin_pull({OUTCOMES: fids}, dense=True).result()
    outcomes = Outcomes.from_rows(pulled.rows[OUTCOMES])
    assert outcomes.clicks.tolist() == [clicks[fid] for fid in views]
    # The module's loss counts the labels that it has trained on.
    [trained] = (value for name, value in pulled.dense.items() if name.startswith("labels."))
    assert trained[:, 0].tolist() == [views.total(), clicks.total()]


@pytest.mark.ray
def test_an_item_and_a_user_stay_removed_on_two_replicas(tmp_path, cluster):
    events = {"path": "events", "listen": f"127.0.0.1:{free_port()}"}
    settings = JOB | {"events": events, "source": JOB["source"] | {"items": 2_000}}
    with running_on_cluster(tmp_path, cluster, replicas=2, **settings) as job:

        def observe(epoch):
            """Return whether each replica offers the item and knows the user, once both serve this version."""
            results = []

            def ask_both():
                results.clear()
                with suppress(TrilithError):  # a process is restarting
                    for replica in job.target.status().replicas:
                        if replica.ready and min(replica.epochs) >= epoch:
                            with PredictClient(replica.address, timeout_s=2) as client:
                                offered = client.recommend({}, 100).items
                                # As training continues, the user has had every neighbor of their history.
                                slate = client.recommend({"user_id": user}, 100, include_had=True)
                                results.append((item in offered, "after" in str(slate.reasons)))
                return len(results) == 2

            job.until("both replicas respond", ask_both)
            return results

        job.learn()
        old = job.target.create_snapshot("old")
        user, item = (
            str(job.target.inspect_slot(name, None, 1, "weight")[0].examples[0].fid & IDENTITY_MASK)
            for name in ("user", "item")
        )
        job.until("both are served", lambda: observe(old.epoch) == [(True, True)] * 2)
        with Client(job.target.status().replicas[0].address, events=events["listen"]) as client:
            client.withdraw_items(item)
            job.until("the deletion is complete", lambda: client.forget("user", user))
        removed = [(False, False)] * 2
        assert observe(old.epoch) == removed
        epoch = job.target.rollback(old.epoch, {}, dry_run=False).epoch
        assert observe(epoch) == removed
        kill("replica-0", "coordinator")
        assert observe(epoch) == removed
        assert observe(job.target.reshard(1, dry_run=False).epoch) == removed
