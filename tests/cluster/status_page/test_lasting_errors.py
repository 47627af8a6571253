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
