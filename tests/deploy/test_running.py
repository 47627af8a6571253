"""What each recipe says is run in the image, from nothing to a model that has learned. With TRILITH_FAULTS=1, as root."""

from __future__ import annotations

import http.client
import re
import shlex
import socket
import threading
from contextlib import contextmanager
from dataclasses import replace

import pytest

from tests.deploy import containers, image, recipes
from tests.deploy.needs import require_programs
from tests.deploy.recipes import ROOT, TOKENS, objects, pod_recipe
from trilith.serving.client import PredictClient

# The first test builds the image.
pytestmark = [pytest.mark.more, pytest.mark.timeout(1800)]

POD = objects("one")["Deployment"]["spec"]["template"]["spec"]
ASKED = {"context": {"user": "u7"}, "candidates": [{"item": "lamp"}, {"item": "chair"}]}


@pytest.fixture(scope="module")
def built():
    require_programs("buildah", "debootstrap", *containers.PROGRAMS, root=True)
    return image.build_image()


@pytest.fixture
def site(built, tmp_path):
    with containers.site_of(built, tmp_path) as found:
        yield found


def request_prediction(machine, port: int = 8080) -> dict:
    response = machine.web("predict", port).send_unchecked("/v1/predict", ASKED)
    assert response.status == 200, response.body
    return response.body


def click_until_first(container, item: str, machine=None, port: int = 8080) -> None:
    """Click on an item there until it is ranked first there."""
    machine = machine or container.machine

    def is_first() -> bool:
        response = request_prediction(machine, port)
        click = {"request_id": response["request_id"], "item": item}
        assert machine.web("events", port).send_unchecked("/v1/feedback", click).status == 200
        return clear_winner(response) == item

    container.until(is_first)


def clear_winner(response: dict) -> str | None:
    """None: neither is far ahead, as no model that has learned nothing has it."""
    lamp, chair = response["probabilities"]
    return "lamp" if lamp > chair + 0.1 else "chair" if chair > lamp + 0.1 else None


def assert_kernels_precompiled(container) -> None:
    """The log recommends the command if a precompiled kernel cannot be used."""
    assert "trilith warm-up" not in container.said, container.said
    assert "compiled kernels" not in container.said, container.said  # about a cache, on a miss


def test_compose_trains_a_model_from_scratch_that_outlives_the_container(site, tmp_path) -> None:
    first = site.start(recipes.compose_recipe())
    first.answers("/readyz")
    assert first.process.uids().real == 10001
    assert "Read-only file system" in first.run("touch", "/new").stderr
    assert first.machine.web().send_unchecked("/v1/predict", ASKED).status == 401
    assert clear_winner(request_prediction(first.machine)) is None
    check = recipes.compose()["services"]["shop"]["healthcheck"]["test"]
    assert first.run(*check[1:]).returncode == 0
    page = (ROOT / "docs" / "guides" / "deploy.md").read_text()
    curl = re.search(r"^curl .*?[^\\]$", page, re.DOTALL | re.MULTILINE)[0]
    (tmp_path / "secrets").symlink_to("tokens")
    nsenter = "nsenter", f"--net={first.machine.network}", "bash", "-c"
    assert "probabilities" in image.output(*nsenter, curl, cwd=tmp_path)
    click_until_first(first, "lamp")
    assert "shop" in first.run("ps-admin", "status").stdout
    assert first.stop() == 0, first.said

    second = site.start(recipes.compose_recipe())
    second.answers("/readyz")
    assert clear_winner(request_prediction(second.machine)) == "lamp"
    for container in (first, second):
        assert_kernels_precompiled(container)


def test_image_has_precompiled_bytecode_for_every_module(site) -> None:
    container = site.start(replace(recipes.compose_recipe(), environment={"PYTHONVERBOSE": "1"}))
    container.answers("/readyz")
    assert "/trilith/__init__.py\n" in container.said
    assert re.findall(r"# code object from (/.*\.py)\n", container.said) == []


def test_image_runs_as_an_arbitrary_user(site) -> None:
    container = site.start(replace(pod_recipe(POD), user="1000650000:0"))
    container.answers("/readyz")
    click_until_first(container, "lamp")
    assert_kernels_precompiled(container)


def test_standby_pod_forwards_clicks_and_trains_after_the_other_stops(site) -> None:
    [encoded] = POD["containers"]
    ports = {port["name"]: port["containerPort"] for port in encoded["ports"]}

    def pod():
        started = site.start(pod_recipe(POD))
        for probe in ("startupProbe", "readinessProbe", "livenessProbe"):
            started.answers(
                encoded[probe]["httpGet"]["path"], ports[encoded[probe]["httpGet"]["port"]]
            )
        return started

    old = pod()
    click_until_first(old, "chair")
    new = pod()
    new.says("this process waits for the lease")
    click_until_first(new, "lamp")
    target = f"{new.machine.address}:{ports['grpc']}"
    with PredictClient(target, token=TOKENS["predict.token"], timeout_s=60) as client:
        lamp, chair = client.predict(ASKED["context"], ASKED["candidates"]).probabilities
    assert lamp > chair
    with background_requests(new.machine, retries=0):
        assert old.stop() == 0, old.said
        click_until_first(new, "chair")
    assert_kernels_precompiled(new)


def test_standby_pod_takes_over_training_if_the_other_is_killed(site) -> None:
    old = site.start(pod_recipe(POD))
    old.answers("/readyz")
    click_until_first(old, "chair")
    new = site.start(pod_recipe(POD))
    new.answers("/readyz")
    new.says("this process waits for the lease")
    old.kill()
    click_until_first(new, "lamp")


def test_systemd_instances_replace_each_other_on_the_same_ports(site) -> None:
    host = site.machine()
    line = re.search(r"grep -q '(.*?)'", (ROOT / "docs" / "guides" / "deploy.md").read_text())[1]
    old = site.start(recipes.systemd_recipe("a"), host)
    old.says(line)
    old.answers("/readyz")
    click_until_first(old, "lamp")
    with background_requests(host, retries=1):
        new = site.start(recipes.systemd_recipe("b"), host)
        new.says(line)
        assert old.stop() == 0, old.said
        click_until_first(new, "chair")
        reload = recipes.unit("b")["ExecReload"].replace("$MAINPID", str(new.process.pid))
        image.output(*shlex.split(reload))
        new.says("reloaded tokens and certificates")
    assert_kernels_precompiled(new)


def test_ray_cluster_pods_train_and_serve(site) -> None:
    head_group, group = recipes.ray_groups(objects("ray")["RayCluster"])
    head = site.start(pod_recipe(head_group["template"]["spec"]))
    head.until(lambda: is_probed(head, head_group))
    # As the operator makes it of the group, which runs it in a login shell.
    options = " ".join(f"--{name}={value}" for name, value in group["rayStartParams"].items())
    command = f"ray start --block --address={head.machine.address}:6379 {options}"
    worker = replace(
        pod_recipe(group["template"]["spec"]), command=["/bin/bash", "-lc", "--", command]
    )
    pods = [head, *(site.start(worker) for _ in range(group["replicas"]))]
    for pod in pods[1:]:
        pod.until(lambda pod=pod: is_probed(pod, group))
    head.says("serving shop on")
    # The name of a pod does not come back, so what stays on one machine has to be on the head.
    assert f"accepting events on {head.machine.address}:" in head.said
    for port in objects("ray")["Service"]["spec"]["ports"]:
        reached = [pod for pod in pods if is_open(pod.machine, port["port"])]
        assert reached == ([head] if port["name"] == "grpc-events" else pods[1:])
    for pod in pods[1:]:
        click_until_first(head, "lamp", pod.machine)
    assert "shop" in head.run("ps-admin", "status").stdout
    for pod in pods:
        missed = pod.run("sh", "-c", "grep -rh 'trilith warm-up' /tmp/ray/session_latest/logs/")
        assert (missed.returncode, missed.stdout) == (1, "")
    assert head.stop() == 0, head.said


def is_probed(pod, group: dict) -> bool:
    [encoded] = group["template"]["spec"]["containers"]
    probes = (encoded[f"{kind}Probe"] for kind in ("startup", "readiness", "liveness"))
    ports = {port["name"]: port["containerPort"] for port in encoded["ports"]}
    return all(
        pod.machine.web(port=ports[request["port"]]).status(request["path"]) == 200
        if (request := probe.get("httpGet"))
        else is_open(pod.machine, probe["tcpSocket"]["port"])
        for probe in probes
    )


def is_open(machine, port: int) -> bool:
    with socket.socket() as connection:
        return connection.connect_ex((machine.address, port)) == 0


@contextmanager
def background_requests(machine, retries: int):
    """Meanwhile no call fails. Each is for a candidate of its own, so that it teaches nothing about the others."""
    outcomes, over = [], threading.Event()

    def call() -> object:
        try:
            body = {"context": {"user": "u8"}, "candidates": [{"item": "rug"}]}
            return machine.web("predict").send_unchecked("/v1/predict", body).status
        except (OSError, http.client.HTTPException) as error:
            return error

    def run() -> None:
        while not over.wait(0.05):
            tries = (call() for _ in range(retries))
            outcomes.append(200 if 200 in tries else call())

    thread = threading.Thread(target=run)
    thread.start()
    try:
        yield
    finally:
        over.set()
        thread.join()
    assert set(outcomes) == {200}
