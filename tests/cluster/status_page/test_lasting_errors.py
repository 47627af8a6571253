"""A part of a job that keeps retrying after an error is reported as a problem, with that error."""

from dataclasses import replace

from tests.cluster.status_page.test_health import NEW, WELL, with_external_trainer
from trilith.cluster.status_page.health import find_problems


def test_a_challenger_without_traffic_reports_its_error_but_not_its_stopped_trainer():
    job = with_external_trainer(replace(NEW, state="ended"), label="candidate")
    own, challenger = job.status.models

    def problems(fault):
        models = own, replace(challenger, share=0.0, fault=fault)
        return find_problems(replace(WELL, status=replace(WELL.status, models=models)))

    assert problems(None) == []
    [problem] = problems("its store is damaged")
    assert problem.text.endswith("is not receiving updates: its store is damaged")


def test_a_failing_standby_is_reported_as_soon_as_it_misses_a_model_version():
    shards = [replace(shard, standby_epoch=shard.epoch - 1) for shard in WELL.status.shards]
    job = replace(WELL, status=replace(WELL.status, shards=shards))
    assert find_problems(job) == []

    [problem] = find_problems(replace(job, standby_faults={1: "its table is full"}))
    assert problem.text == "The standby of shard 1 is behind"
    assert problem.advice == "the standby cannot follow its leader: its table is full"
