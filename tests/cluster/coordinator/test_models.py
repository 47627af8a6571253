"""Served models: the limits on their shares, the checks before a promotion, and their comparison."""

from dataclasses import replace

import numpy as np
import pytest

from tests.simulation.challenger import NAME, SOURCE
from tests.simulation.threads import Thread
from trilith.base.errors import JobBusyError, NoCheckpointError, SpecError
from trilith.cluster.coordinator.operations import model_scores, models
from trilith.cluster.coordinator.operations.model_scores import compare_with_live
from trilith.cluster.coordinator.publishing.trainers import TrainerMonitors
from trilith.ps.store.names import SERVING
from trilith.serving.server.served_models import ModelsReport, ModelStatus
from trilith.worker.metrics.progressive import MetricsSpec, ProgressiveMetrics


@pytest.fixture
def world(make_world):
    """A job with one replica, whose challengers take the name of their source."""
    world = make_world(replicas=1, has_challenger=True, lengths={"p": 40}, checkpoint_every_s=1.0)
    cluster, world.unreadable = world.cluster, set()

    def follow(source):
        if source.name in world.unreadable:
            raise NoCheckpointError("its store is empty")
        return replace(cluster.challenger.model(source), name=source.name)

    cluster.plan = replace(cluster.plan, follow_model=follow)
    world.stream.limit = 10
    world.start()
    world.train_to(10, saved=True)
    return world


def add(world, name, share=0.0):
    return shares(world.target.add_model(replace(SOURCE, name=name), share, new_columns=False))


def shares(served):
    return {model.name: model.share for model in served}


def report(world, monkeypatch, *replicas):
    """Make each replica report these statuses of the challenger, beside a live model at 100 s."""
    live = ModelStatus("job", True, 0.0, 100_000_000, 0, 0)
    reports = [ModelsReport(99, "", (live, status) if status else (live,)) for status in replicas]
    monkeypatch.setattr(models, "_replica_reports", lambda _: reports)


def model_status_at(seconds, *, ready=True, fault=None, age_s=None, answers=0):
    return ModelStatus(NAME, ready, age_s, int(seconds * 1e6), 0, answers, fault)


def test_traffic_shares_cannot_sum_to_more_than_one(world):
    assert add(world, "a", 0.25) == {"job": 0.75, "a": 0.25}
    assert shares(world.target.share_model("a", 1.0)) == {"job": 0.0, "a": 1.0}
    for share in (-0.01, 1.01, float("nan")):
        with pytest.raises(SpecError, match="from 0 to 1"):
            world.target.share_model("a", share)
    world.target.share_model("a", 0.33)
    add(world, "b", 0.56)
    with pytest.raises(SpecError, match="their sum at most 1"):
        add(world, "c", 0.111)
    # In floating point, these shares add up to slightly more than 1.
    assert add(world, "c", 0.11) == {"job": 0.0, "a": 0.33, "b": 0.56, "c": 0.11}
    assert shares(world.target.remove_model("b")) == pytest.approx(
        {"job": 0.56, "a": 0.33, "c": 0.11}
    )


def test_live_and_primary_models_cannot_be_removed(world, monkeypatch):
    add(world, "a", 0.5)
    add(world, NAME, 0.25)
    with pytest.raises(SpecError, match="already served"):
        add(world, NAME)
    with pytest.raises(SpecError, match="job is the live model"):
        world.target.share_model("job", 0.1)
    report(world, monkeypatch, model_status_at(100))
    served = world.target.promote(NAME, max_behind_s=0.0)
    assert [(model.name, model.label, model.share) for model in served] == [
        (NAME, "live", 0.5),
        ("job", "candidate", 0.0),
        ("a", "candidate", 0.5),
    ]
    for name, why in (
        (NAME, "is the live model"),
        ("job", "own model"),
        ("b", "there is no model"),
    ):
        with pytest.raises(SpecError, match=why):
            world.target.remove_model(name)
    assert shares(world.target.share_model("job", 0.25))["job"] == 0.25


def test_model_is_promoted_only_if_up_to_date_on_every_replica(world, monkeypatch):
    add(world, NAME)
    for replicas, why in (
        ([], "ready on 0 of 0 replicas; it is still loading"),
        ([model_status_at(100), None], "ready on 1 of 2 replicas; it is still loading"),
        (
            [model_status_at(100), model_status_at(100, ready=False, fault="no disk")],
            "ready on 1 of 2 replicas: no disk",
        ),
        ([model_status_at(100), model_status_at(0)], "has not trained on anything yet; try again"),
        (
            [model_status_at(100), model_status_at(39)],
            "is 61 s of event time behind .* try again .* caught up, or .* --max-behind 62s",
        ),
    ):
        report(world, monkeypatch, *replicas)
        with pytest.raises(SpecError, match=why):
            world.target.promote(NAME, max_behind_s=60.0)
    report(world, monkeypatch, model_status_at(100), model_status_at(40))
    assert world.target.promote(NAME, max_behind_s=60.0)[0].name == NAME


def test_a_promotion_waits_30_seconds_for_a_replica_that_does_not_switch(world, monkeypatch):
    world.cluster.replica_instances[0].kill()
    add(world, NAME)
    stuck = [ModelsReport(1, "", (model_status_at(100),))]
    monkeypatch.setattr(models, "_replica_reports", lambda _: stuck)
    with pytest.raises(JobBusyError, match="not every replica has switched within 30 s"):
        world.target.promote(NAME, max_behind_s=0.0)


def test_listed_model_shows_the_worst_metrics_of_its_replicas(world, monkeypatch):
    add(world, NAME)
    loading = model_status_at(1, ready=False, fault="no disk", age_s=99.0)
    report(
        world,
        monkeypatch,
        model_status_at(90, age_s=2.0, answers=3),
        model_status_at(70, answers=4),
        loading,
    )
    own, other = world.target.models()
    assert (other.ready, other.behind_s, other.age_s, other.answers) == (2, 30.0, 2.0, 7)
    assert (other.fault, own.fault, own.behind_s, own.age_s) == ("no disk", None, 0.0, 0.0)
    assert (own.trainer.state, own.trainer.silent_s) == ("alive", 0.0)
    assert own.trainer.store == world.cluster.store.url


def test_unreadable_model_after_a_restart_is_reported_once_and_retried(world):
    world.cluster.replica_instances[0].kill()
    for name in "abc":
        add(world, name)
    world.unreadable = {"b"}
    choice = world.replace_coordinator().models
    world.scheduler.sleep(11.0)
    assert [model.fault for model in world.target.models()[2:]] == ["its store is empty", None]
    assert [name for name in "abc" if choice.followed_model(name)] == ["a", "c"]
    assert sum("model b cannot be served" in message for message in world.messages) == 1
    assert choice.record.version == 3
    world.unreadable = set()
    world.scheduler.sleep(10.0)
    assert (choice.faults, choice.record.version) == ({}, 4)
    assert choice.models_for_replica(ModelsReport(4)) is None
    followed = choice.models_for_replica(ModelsReport(3)).followed
    assert sorted(model.name for model in followed) == ["a", "b", "c"]


def test_corrupt_model_list_falls_back_to_the_primary_model(world):
    add(world, NAME)
    world.cluster.store.write(SERVING, [b"damaged"])
    world.replace_coordinator()
    assert shares(world.target.models()) == {"job": 1.0}
    assert any("serving only the job's own model" in message for message in world.messages)


def test_a_trainer_whose_store_stops_responding_becomes_unknown(world):
    trainers = TrainerMonitors(world.scheduler, world.coordinator.job.lifecycle.stopped)
    model = world.cluster.challenger.model(SOURCE)
    store = world.cluster.challenger.store = world.cluster.store  # it has a lease
    assert trainers.trainer_of(NAME) is None
    trainers.monitor([model])
    world.scheduler.sleep(0.5)
    store.is_down = True
    for seconds, state in ((9.0, "alive"), (1.0, "unknown")):
        world.scheduler.sleep(seconds)
        assert (trainers.trainer_of(NAME).state, trainers.trainer_of("absent")) == (state, None)
    store.is_down = False
    world.until(lambda: trainers.trainer_of(NAME).state != "unknown", "the store responds")
    trainers.monitor([])
    assert trainers.trainer_of(NAME) is None


def scored(*scores, examples=1, first=0):
    """Return metrics with closed windows of positive examples, each with one score."""
    metrics = ProgressiveMetrics(
        MetricsSpec(total_bins=2, window_bins=2, window_s=1.0, frozen_s=None)
    )
    for second, score in enumerate([*scores, 0.5], first):
        count = examples + second % 2
        ones = np.ones(count, np.float32)
        metrics.update(ones * score, ones, np.full(count, second * 1_000_000))
    return metrics


def windows(*scores, examples=1):
    return model_scores._closed_windows(scored(*scores, examples=examples))


def test_all_listed_models_are_scored_on_the_same_windows():
    live = scored(0.9, 0.1, 0.25, 0.25, 0.1, 0.1)
    served = {
        "live": live,
        "early": scored(0.9, 0.9, 0.5, 0.5),
        "late": scored(0.25, 0.25, 0.9, first=2),
        "apart": scored(0.5, first=5),
        "untrained": ProgressiveMetrics(),
    }
    scores = model_scores.score_models(served, live)
    assert {name: score.examples for name, score in scores.items()} == dict.fromkeys(
        ["live", "early", "late"], 3
    )
    for score in scores.values():
        assert score.log_loss - scores["live"].log_loss == pytest.approx(score.difference, abs=1e-6)


def test_models_are_compared_only_on_windows_with_the_same_examples():
    score = compare_with_live(windows(0.5, 0.25, 0.1), windows(0.25, 0.5))
    assert (score.examples, score.margin) == (3, None)
    assert score.log_loss == pytest.approx(5 * np.log(2) / 3, rel=1e-5)
    assert score.difference == pytest.approx(np.log(2) / 3, rel=1e-5)
    assert compare_with_live(windows(0.5), windows(0.5, examples=2)) is None
    assert compare_with_live(windows(0.5, examples=2), windows(0.5)) is None


def test_margin_of_error_needs_at_least_twenty_windows():
    scores = [0.25, 0.5] * 10
    assert compare_with_live(windows(*scores[:19]), windows(*[0.5] * 19)).margin is None
    margin = compare_with_live(
        windows(*scores, examples=100), windows(*[0.5] * 20, examples=100)
    ).margin
    # Student's t with 13 degrees of freedom, times the standard error from successive differences.
    assert margin == pytest.approx(2.16 * np.log(2) / np.sqrt(2 * 20), rel=0.01)
    assert compare_with_live(windows(*scores, 0.5), windows(*scores, 0.5)).margin == 0


def test_no_thread_of_a_job_keeps_its_process_alive(world, monkeypatch):
    start, started = Thread.start, {}

    def recorded(thread):
        started[thread.name] = thread.daemon
        start(thread)

    monkeypatch.setattr(Thread, "start", recorded)
    add(world, NAME)
    add(world, "b")
    world.unreadable = {"b"}
    world.replace_coordinator()
    world.restart(world.cluster.replica_instances[0])
    world.until(lambda: {"block-follower", "store-follower"} <= started.keys(), "it follows")
    world.target.reshard(1, dry_run=False)
    world.until(lambda: "changeover" in started, "the replica switches")
    assert {"supervise", "compact", "holds", "models", "trainer"} <= started.keys()
    assert [name for name, is_daemon in started.items() if not is_daemon] == []
