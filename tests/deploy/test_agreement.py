"""The recipes agree with their job, and with the command: ports, probes, paths, options, and the time to stop."""

from __future__ import annotations

import re
import shlex
from dataclasses import replace
from pathlib import Path

import pytest
import typer
import yaml

from tests.deploy import recipes
from tests.deploy.recipes import DEPLOY, TOKENS, instructions, objects, pod_recipe
from tests.ray_cluster import shipped_settings
from trilith.cli.app import app
from trilith.job import parse_job
from trilith.job.opening.runtime import ProcessCounts
from trilith.job.planner import resolve_job_config
from trilith.job.replica_memory import shared_rows_budget
from trilith.job.schema.operator_sections import ResourcesSection

# So long a stop waits for a store that is slow (docs/guides/operations.md).
SAVING_S = 60
JOB = Path("/etc/trilith/job.yaml")
ONE, RAY = objects("one"), objects("ray")
POD = ONE["Deployment"]["spec"]["template"]
HEAD, NODES = recipes.ray_groups(RAY["RayCluster"])
RECIPES = {
    "compose": recipes.compose_recipe(),
    "kubernetes": pod_recipe(POD["spec"]),
    "systemd": recipes.systemd_recipe("a"),
    "head": pod_recipe(HEAD["template"]["spec"]),
    "node": pod_recipe(NODES["template"]["spec"]),
}


def plan_of(recipe=RECIPES["compose"], spread: ProcessCounts | None = None):
    text = (DEPLOY / "job" / JOB.name).read_text()
    job = parse_job(text, folder=JOB.parent, environment=recipe.environment)
    return resolve_job_config(job, spread=spread, follow=True)


def ports_of(plan) -> dict[str, int]:
    """By the names that the manifests give them."""
    found, events = plan.serve.ports, plan.events.listen.rpartition(":")
    named = {"http": found["http"], "grpc": found["listen"], "metrics": found["metrics"]}
    named["grpc-events"] = events[0], int(events[2])
    assert {host for host, _ in named.values()} == {"0.0.0.0"}  # noqa: S104  # compared, not bound
    return {name: port for name, (_, port) in named.items()}


def mounted(recipe, path) -> str | None:
    above = [at for at in recipe.mounts if Path(path).is_relative_to(at)]
    return recipe.mounts[max(above, key=len)] if above else None


@pytest.mark.parametrize("name", RECIPES)
def test_job_state_and_tokens_are_on_mounted_volumes(name: str) -> None:
    recipe, plan = RECIPES[name], plan_of(RECIPES[name])
    assert mounted(recipe, plan.store.url) == "state"
    assert mounted(recipe, plan.streams) == {"head": "events", "node": "tmp"}.get(name, "state")
    of_image = dict(
        assignment.split("=") for line in instructions("ENV") for assignment in line.split()
    )
    environment = recipe.environment if name == "systemd" else of_image | recipe.environment
    assert mounted(recipe, environment["HF_HOME"]) == "state"
    assert "tmp" in recipe.mounts.values()
    for token in (*plan.serve.tokens, *plan.events.tokens):
        assert token.file.name in TOKENS
        assert mounted(recipe, token.file) in ("tokens", token.file.name)


@pytest.mark.parametrize("name", [name for name in RECIPES if name != "node"])
def test_command_is_valid_and_has_a_shutdown_grace_period(name: str) -> None:
    recipe, serve = RECIPES[name], plan_of().serve
    words = shlex.split(recipe.command[-1].rpartition("exec ")[2]) if name == "head" else None
    program, verb, *rest = words or recipe.command
    command = typer.main.get_command(app).commands[verb]
    given, _, _ = command.make_parser(command.context_class(command)).parse_args(rest)
    assert (Path(program).name, given["job_file"]) == ("trilith", str(JOB))
    assert ("cluster" if name == "head" else "wait") in given
    assert recipe.grace_s > serve.notice_s + serve.grace_s + SAVING_S


def test_image_ports_store_and_user_match_the_deployment_recipes() -> None:
    plan = plan_of()
    assert set(map(int, instructions("EXPOSE")[0].split())) == set(ports_of(plan).values())
    assert f"TRILITH_TARGET={plan.store.url}" in instructions("ENV")[0].split()
    assert {RECIPES[name].user for name in ("kubernetes", "head", "node")} == {
        *instructions("USER")
    }


def test_compose_publishes_and_checks_ports_of_the_job() -> None:
    service, ports = recipes.compose()["services"]["shop"], ports_of(plan_of())
    published = {int(port.rpartition(":")[2]) for port in service["ports"]}
    assert published == {port for name, port in ports.items() if name != "metrics"}
    assert f":{ports['http']}/readyz" in service["healthcheck"]["test"][-1]
    assert service["read_only"]


def test_deployment_probes_and_service_use_the_job_ports() -> None:
    [container], service = POD["spec"]["containers"], ONE["Service"]["spec"]
    ports = ports_of(plan_of())
    assert {port["name"]: port["containerPort"] for port in container["ports"]} == ports
    assert all(ports[port["targetPort"]] == port["port"] for port in service["ports"])
    assert service["selector"].items() <= POD["metadata"]["labels"].items()
    for kind, path in (("startup", "/healthz"), ("readiness", "/readyz"), ("liveness", "/healthz")):
        assert container[f"{kind}Probe"]["httpGet"] == {"path": path, "port": "http"}
    assert container["securityContext"]["readOnlyRootFilesystem"]
    assert ONE["Deployment"]["spec"]["strategy"]["rollingUpdate"]["maxUnavailable"] == 0


@pytest.mark.parametrize("name", ["head", "node"])
def test_the_pods_of_the_ray_cluster_have_the_shipped_settings(name: str) -> None:
    assert shipped_settings()
    assert shipped_settings().items() <= RECIPES[name].environment.items()


def test_ray_cluster_service_reaches_the_replicas_and_the_events_service() -> None:
    ports, service = ports_of(plan_of(spread=ProcessCounts())), RAY["Service"]["spec"]
    assert all(ports[port["targetPort"]] == port["port"] for port in service["ports"])
    targets = {port["targetPort"] for port in service["ports"]}
    for group, names in ((HEAD, {"grpc-events"}), (NODES, {"http", "grpc"})):
        assert service["selector"].items() <= group["template"]["metadata"]["labels"].items()
        [container] = group["template"]["spec"]["containers"]
        declared = {port["name"]: port["containerPort"] for port in container["ports"]}
        reached = {name: declared[name] for name in targets & declared.keys()}
        assert reached == {name: ports[name] for name in names}


@pytest.mark.parametrize(("folder", "pod"), [("one", POD), ("ray", HEAD["template"])])
def test_event_streams_are_on_a_read_write_once_volume(folder: str, pod: dict) -> None:
    name = mounted(pod_recipe(pod["spec"]), plan_of().streams)
    [volume] = [volume for volume in pod["spec"]["volumes"] if volume["name"] == name]
    modes = {
        manifest["metadata"]["name"]: manifest["spec"]["accessModes"]
        for manifest in recipes.manifests(folder)
        if manifest["kind"] == "PersistentVolumeClaim"
    }
    assert modes[volume["persistentVolumeClaim"]["claimName"]] == ["ReadWriteOnce"]


def test_kustomize_overlay_named_beside_extends_its_base_without_patches() -> None:
    beside = yaml.safe_load((DEPLOY / "kubernetes/beside/kustomization.yaml").read_text())
    assert (beside["resources"], beside.get("patches")) == (["../one"], None)


def test_other_pods_reach_only_the_jobs_ports_on_the_ray_cluster() -> None:
    policy = RAY["NetworkPolicy"]["spec"]
    members, others = policy["ingress"]
    assert members == {"from": [{"podSelector": policy["podSelector"]}]}
    for group in (HEAD, NODES):
        labels = group["template"]["metadata"]["labels"]
        assert policy["podSelector"]["matchLabels"].items() <= labels.items()

    plan = plan_of(spread=ProcessCounts())
    assert plan.serve.tokens
    assert plan.events.tokens
    assert {port["port"] for port in others["ports"]} == set(ports_of(plan).values())
    for port in others["ports"]:
        assert not port["port"] <= 8070 <= port.get("endPort", port["port"])  # Ray's metrics


def test_ray_metrics_port_does_not_conflict_with_job_ports() -> None:
    plan = plan_of(spread=ProcessCounts())
    taken = {
        port + n for port in ports_of(plan).values() for n in range(len(plan.serve.replica_configs))
    }
    port = int(NODES["rayStartParams"]["metrics-export-port"])
    assert port not in taken
    assert f"--metrics-export-port={port} " in RECIPES["head"].command[-1]
    for group in (HEAD, NODES):
        # Without a port of this name, KubeRay declares 8080.
        [container] = group["template"]["spec"]["containers"]
        assert {"name": "metrics", "containerPort": port} in container["ports"]


@pytest.mark.parametrize("roles", [["shard", "replica", "worker"], ["shard", "replica"]])
def test_model_at_the_default_memory_limit_fits_in_a_pod(roles: list[str]) -> None:
    [pod] = NODES["template"]["spec"]["containers"]
    pod_bytes = int(pod["resources"]["limits"]["memory"].removesuffix("Gi")) << 30
    plan = plan_of(spread=ProcessCounts())
    limit = shared_rows_budget(plan, 2, [(pod_bytes, roles), (pod_bytes, ["coordinator"])])
    # The peaks of a shard and a replica, and the share of the pod at which Ray kills processes.
    needed = limit * (1.23 + 1.56 * 2 * 95 / 103) + len(roles) * 0.3e9
    assert 0.5 * pod_bytes < needed < 0.95 * pod_bytes


def test_only_colocated_shards_and_replicas_lower_the_default_memory_limit() -> None:
    plan, memory = plan_of(spread=ProcessCounts()), 16 << 30

    def limit(*roles: str, shards: int = 2) -> int | None:
        return shared_rows_budget(plan, shards, [(memory, ["shard"]), (memory, roles)])

    assert limit("worker") is None
    assert limit("shard", "shard") == pytest.approx((memory / 2 - 1.5 * 2**30) / 1.3)
    assert limit("replica", shards=8) == pytest.approx(2 * limit("replica", shards=16))
    resources = replace(plan.cluster.resources, shard=ResourcesSection(memory_bytes=1 << 30))
    plan = replace(plan, cluster=replace(plan.cluster, resources=resources))
    assert limit("shard", "shard") is None


def test_node_drain_or_loss_removes_at_most_one_replica() -> None:
    budget, pod = RAY["PodDisruptionBudget"]["spec"], NODES["template"]
    assert budget["minAvailable"] == NODES["replicas"] - 1
    [apart] = pod["spec"]["affinity"]["podAntiAffinity"][
        "requiredDuringSchedulingIgnoredDuringExecution"
    ]
    assert apart["topologyKey"] == "kubernetes.io/hostname"
    for selector in (budget["selector"], apart["labelSelector"]):
        assert selector["matchLabels"].items() <= pod["metadata"]["labels"].items()
    assert plan_of(spread=ProcessCounts()).cluster.replicas_apart == "required"


def test_each_ray_pod_gets_a_replica_and_is_ready_with_it() -> None:
    [container] = NODES["template"]["spec"]["containers"]
    assert container["readinessProbe"]["httpGet"] == {"path": "/readyz", "port": "http"}
    assert plan_of(spread=ProcessCounts()).cluster.replicas == NODES["replicas"]


def test_aws_has_the_python_of_the_image_which_make_smoke_tests() -> None:
    [version] = re.findall(r"ARG BASE=python:([\d.]+)", (DEPLOY / "Containerfile").read_text())
    config = (DEPLOY.parent / "config.yaml").read_text()
    [ubuntu] = re.findall(r"/ubuntu/server/([\d.]+)/", config)
    assert {"26.04": "3.14"}[ubuntu] == version
