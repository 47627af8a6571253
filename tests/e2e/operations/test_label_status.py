"""A running job reports its labels and slices in a closed loop, beside a challenger, and after a rollback."""

import json

import pytest
from typer.testing import CliRunner

from tests.cli.admin.commands import run as ps_admin
from tests.conditions import until
from tests.e2e.closed_loop.test_closed_loop import TWO, running_loop
from tests.e2e.jobs import job_text
from tests.e2e.served_models import plan_of
from tests.e2e.serving import serving
from trilith import Client
from trilith.base.clock import SystemClock
from trilith.cli.app import app
from trilith.cluster.fleet.local.run import LocalRun
from trilith.job import parse_job
from trilith.job.errors import JobFileError
from trilith.job.planner import resolve_plan
from trilith.ps.store.records.serving_record import ModelSource

pytestmark = pytest.mark.system


def slice_sizes(run):
    labels = run.target.status().labels
    return {entry.value: entry.recent.examples for label in labels for entry in label.slices}


@pytest.mark.slow
def test_a_closed_loop_reports_its_slices_but_no_deleted_user(tmp_path):
    # The window is so long that the test cannot outlast the recent period.
    metrics = {"window": "1d", "group_by": ["user_id"], "user": "user"}
    sections = {"train": {"workers": 2, "metrics": metrics}, "store": {"url": "kept"}}
    with (
        running_loop(tmp_path, **sections) as (run, _),
        Client(run.addresses, run.events_address, timeout_s=60.0) as client,
    ):
        for user in ["ada-lovelace"] * 10 + ["grace"] * 5:
            response = client.predict({"user_id": user}, TWO)
            client.feedback(response.request_id, 1, "click")
        client.flush()
        until(lambda: slice_sizes(run) == {"ada-lovelace": 20, "grace": 10}, "all are reported")
        (label,) = run.target.status().labels
        assert (label.label, label.recent.examples) == ("click", 30)

        run.target.forget("user", ["ada-lovelace"])
        assert slice_sizes(run) == {"grace": 10, "(other)": 20}
        (model,) = run.target.models()
        assert [entry.value for entry in model.labels[0].slices] == ["grace", "(other)"]
        assert "lovelace" not in ps_admin("status", "--json", "-t", run.admin_address).stdout


@pytest.mark.slow
def test_models_list_compares_slices_and_a_rollback_returns_to_earlier_metrics(tmp_path):
    def source_of(name, records):
        text = job_text(
            job=name,
            source={"format": "synthetic", "records": records},
            store={"url": name},
            train={"batch_size": 250, "metrics": {"window": "1s", "group_by": ["device"]}},
        )
        return ModelSource("", text, f"{name}.yaml", str(tmp_path))

    challenger = source_of("copy", 3_000)
    for source in (challenger, source_of("live", 3_000)):
        with LocalRun(plan_of(source, tmp_path), clock=SystemClock(), serve=False) as run:
            run.run()
            epoch = run.target.status().store.committed_epoch
            earlier = run.target.status().labels

    with serving(plan_of(source_of("live", 4_000), tmp_path)) as run:
        until(lambda: run.target.status().labels[0].total.examples == 4_000, "all are reported")
        run.target.add_model(challenger, 0.0, new_columns=False)
        arguments = ["models", "list", "-t", run.admin_address]
        live, copy = json.loads(CliRunner().invoke(app, [*arguments, "--json"]).stdout)
        assert live["labels"] == copy["labels"]
        assert live["labels"][0]["recent"]["end_us"] <= earlier[0].recent.end_us
        assert live["score"]["end_us"] <= earlier[0].recent.end_us
        text = CliRunner().invoke(app, arguments).stdout
        assert all(entry.value in text for entry in earlier[0].slices)

        run.target.pause("training")
        run.target.rollback(epoch, {}, dry_run=False)
        until(lambda: run.target.status().labels == earlier, "the metrics are rolled back")


def test_the_user_must_be_a_categorical_feature(tmp_path):
    with pytest.raises(JobFileError, match="user_id is not a categorical feature"):
        resolve_plan(
            parse_job(
                job_text(train={"metrics": {"user": "user_id"}}), file="job.yaml", folder=tmp_path
            )
        )
