"""The cluster section of job files."""

from __future__ import annotations

import re
from pathlib import Path
from typing import TYPE_CHECKING, Any

import pytest
from typer.testing import CliRunner

from tests.e2e.jobs import job_text, write_job
from trilith.cli.app import app
from trilith.job import job_schema, parse_job
from trilith.job.errors import JobFileError
from trilith.job.facts import describe_cluster
from trilith.job.opening.runtime import ProcessCounts
from trilith.job.planner import resolve_job_config
from trilith.job.schema.operator_sections import (
    ClusterSection,
    ResourcesSection,
    RolesSection,
    WorkerResourcesSection,
)

if TYPE_CHECKING:
    from trilith.job.plan import Plan

STORE = {"url": "/shared/store"}
JOIN = {"labels": {"click": {"window": "1m"}}}


def plan_of(spread: ProcessCounts | None = None, **changes: Any) -> Plan:
    return resolve_job_config(parse_job(job_text(**changes), folder=Path("/jobs")), spread=spread)


def job_error(spread: ProcessCounts | None = None, **changes: Any) -> str:
    with pytest.raises(JobFileError) as caught:
        plan_of(spread, **changes)
    assert len(caught.value.problems) == 1
    return str(caught.value)


def test_the_cluster_section_defaults_to_the_train_section() -> None:
    plan = plan_of(ProcessCounts(), store=STORE, train={"shards": 3, "standbys": 1})
    assert plan.cluster == ClusterSection(shards=3, standbys=1)
    assert len(plan.shards) == 3


def test_all_keys_of_the_cluster_section_are_read() -> None:
    needs = {"num_cpus": 2, "memory": "1GiB", "custom": {"ssd": 0.5}}
    section = {
        "shards": 2,
        "standbys": 1,
        "workers": 4,
        "replicas": 3,
        "staleness": 0,
        "resources": {"shard": needs, "worker": {"num_cpus": 0.5, "num_gpus": 1}},
        "standby_apart": "required",
        "replicas_apart": "required",
        "start_timeout": "2m",
        "hang_timeout": "3m",
    }
    plan = plan_of(ProcessCounts(), store=STORE, train={"shards": 5}, cluster=section)
    assert plan.cluster == ClusterSection(
        shards=2,
        standbys=1,
        workers=4,
        replicas=3,
        staleness=0,
        resources=RolesSection(
            ResourcesSection(2.0, 1 << 30, {"ssd": 0.5}),
            WorkerResourcesSection(num_cpus=0.5, num_gpus=1),
        ),
        standby_apart="required",
        replicas_apart="required",
        start_timeout_s=120.0,
        hang_timeout_s=180.0,
    )
    assert plan.cluster.resources.shard.to_ray_bundle() == {
        "CPU": 2.0,
        "memory": float(1 << 30),
        "ssd": 0.5,
    }
    assert (len(plan.shards), len(plan.serve.replica_configs)) == (2, 3)


def test_explicit_process_counts_override_the_section() -> None:
    section = {"shards": 2, "standbys": 1, "workers": 4, "replicas": 3}
    plan = plan_of(ProcessCounts(3, 0, 1, 0), store=STORE, cluster=section)
    cluster = plan.cluster
    assert (cluster.shards, cluster.standbys, cluster.workers, cluster.replicas) == (3, 0, 1, 0)
    assert len(plan.shards) == 3
    assert plan.serve.replica_configs == ()


def test_a_range_of_workers_starts_at_its_minimum() -> None:
    section = {"workers": 2, "max_workers": 8}
    plan = plan_of(ProcessCounts(workers=3), store=STORE, cluster=section)
    assert (plan.cluster.workers, plan.cluster.most_workers) == (3, 8)
    assert "3 to 8 worker(s)" in describe_cluster(plan)
    with pytest.raises(JobFileError, match="starts with 9 workers; raise it, or lower --workers"):
        plan_of(ProcessCounts(workers=9), store=STORE, cluster=section)


def test_cluster_section_has_no_effect_in_a_single_process() -> None:
    section = {"shards": 2, "replicas": 3}
    plan = plan_of(train={"grain": "example"}, cluster=section)
    assert (len(plan.shards), plan.serve.replicas) == (1, 1)


@pytest.mark.parametrize(
    ("changes", "said"),
    [
        (
            {"store": None},
            "store: is missing; on a cluster, failed processes recover from the checkpoint",
        ),
        (
            {"store": {"url": "memory://x"}},
            "store.url: found memory://x, which is in the memory of one",
        ),
        (
            {"train": {"grain": "example"}, "tables": {"default": {"optimizer": {"kind": "ftrl"}}}},
            "train.grain: found example; .* without --cluster",
        ),
        (
            {"cluster": {"start_timeout": 0}},
            "cluster.start_timeout: the timeout must be above 0",
        ),
        ({"cluster": {"hang_timeout": 4}}, "it should be at least 5s"),
        (
            {"cluster": {"workers": 4, "max_workers": 2}},
            "cluster.max_workers: found 2, but the job starts with 4 workers; .* cluster.workers",
        ),
        ({"cluster": {"shards": 0}}, "cluster.shards: found 0"),
        ({"cluster": {"standby_apart": "never"}}, "'required' or 'preferred'"),
        ({"cluster": {"worker": 1}}, "unknown key, did you mean workers?"),
        (
            {"cluster": {"resources": {"shard": {"custom": {"CPU": 2}}}}},
            "cluster.resources.shard.custom.CPU: this name is not a custom resource; give it as num_cpus",
        ),
        ({"cluster": {"resources": {"worker": {"custom": {"GPU": 1}}}}}, "give it as num_gpus"),
        ({"cluster": {"resources": {"worker": {"num_gpus": 2}}}}, "num_gpus: found 2"),
        ({"cluster": {"resources": {"worker": {"num_gpus": 1e-5}}}}, "at least 0.0001"),
        ({"cluster": {"resources": {"shard": {"num_gpus": 1}}}}, "num_gpus: unknown key"),
        ({"cluster": {"resources": {"shard": {"memory": "much"}}}}, "such as 500MB"),
        (
            {"cluster": {"replicas": 1}, "events": {"listen": "127.0.0.1:0"}},
            "events.listen: found 127.0.0.1:0; on a cluster .* give it a port",
        ),
        (
            {"cluster": {"replicas": 1}, "events": {}, "join": {**JOIN, "path": "other"}},
            "join.path: join.path differs from events.path, /jobs/events",
        ),
    ],
)
def test_a_job_that_cannot_run_on_a_cluster_is_rejected(changes: dict[str, Any], said: str) -> None:
    problem = job_error(ProcessCounts(), **{"store": STORE, **changes})
    assert re.search(said, problem), problem


@pytest.mark.parametrize(
    ("spread", "replicas"), [(None, 6), (ProcessCounts(), 6), (ProcessCounts(replicas=1), 3)]
)
def test_replica_count_applies_to_each_serving_shard(
    spread: ProcessCounts | None, replicas: int
) -> None:
    section = None if spread is None else {"replicas": 2}
    plan = plan_of(spread, store=STORE, serve={"parts": 3, "replicas": 2}, cluster=section)
    assert (plan.serve.parts, plan.serve.replicas, len(plan.serve.replica_configs)) == (
        3,
        replicas,
        replicas,
    )
    assert f"{replicas} replica(s), each with 1/3 of the rows" in describe_cluster(plan)


@pytest.mark.system
def test_schema_and_validate_show_the_cluster_section(tmp_path: Path) -> None:
    assert "cluster" in job_schema()["properties"]
    job = write_job(tmp_path, store={"url": "kept"}, cluster={"shards": 2, "workers": 3})
    result = CliRunner().invoke(app, ["job", "validate", str(job)])
    assert result.exit_code == 0, result.output
    assert "2 shard(s), 0 standby(s) each, 3 worker(s), 1 replica(s)" in result.output


def test_validate_reports_why_a_job_cannot_run_on_a_cluster() -> None:
    assert "it needs a store" in describe_cluster(plan_of())
    assert "per-example updates" in describe_cluster(
        plan_of(train={"grain": "example"}, tables={"default": {"optimizer": {"kind": "ftrl"}}})
    )
