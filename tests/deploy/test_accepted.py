"""Kubernetes, Compose and systemd accept their recipes. With TRILITH_FAULTS=1."""

from __future__ import annotations

import json
import os
import shutil
import subprocess
from pathlib import Path

import pytest
import yaml

from tests.deploy import api_server
from tests.deploy.image import output
from tests.deploy.needs import require_programs
from tests.deploy.recipes import DEPLOY, ROOT, UNIT, manifests, objects, ray_groups

pytestmark = pytest.mark.more


@pytest.fixture(scope="module")
def kubectl(tmp_path_factory):
    require_programs(*api_server.PROGRAMS, root=True)
    with api_server.api_server(tmp_path_factory.mktemp("kubernetes")) as call:
        yield call


def kustomize_objects(kubectl, folder: str) -> dict[str, dict]:
    text = kubectl("kustomize", DEPLOY / "kubernetes" / folder)
    return {manifest["kind"]: manifest for manifest in yaml.safe_load_all(text)}


def server_side_object(kubectl, manifest: dict) -> dict:
    """As the server would keep it."""
    words = "create", "--dry-run=server", "--validate=strict", "--output=json", "--filename=-"
    return json.loads(kubectl(*words, input=json.dumps(manifest)))


def pod_of(template: dict) -> dict:
    metadata = {**template["metadata"], "name": "pod"}
    return {"apiVersion": "v1", "kind": "Pod", "metadata": metadata, "spec": template["spec"]}


@pytest.mark.parametrize(("folder", "pods"), [("one", 1), ("beside", 3)])
def test_the_api_server_accepts_a_deployment_and_its_pods(kubectl, folder, pods) -> None:
    found = {
        kind: server_side_object(kubectl, manifest)
        for kind, manifest in kustomize_objects(kubectl, folder).items()
    }
    spec = found["Deployment"]["spec"]
    pod = server_side_object(kubectl, pod_of(spec["template"]))["spec"]
    assert pod["containers"][0]["image"] == "registry.example/trilith-shop:1"
    assert (spec["replicas"], "affinity" in pod) == (pods, True)
    assert found["PersistentVolumeClaim"]["spec"]["accessModes"] == ["ReadWriteOnce"]


def test_the_api_server_accepts_the_pods_of_a_ray_cluster(kubectl) -> None:
    found = kustomize_objects(kubectl, "ray")
    for group in ray_groups(found["RayCluster"]):
        pod = server_side_object(kubectl, pod_of(group["template"]))["spec"]
        assert pod["containers"][0]["image"] == "registry.example/trilith-shop:1"
    for manifest in manifests("ray"):
        if manifest["kind"] != "RayCluster":
            server_side_object(kubectl, manifest)


@pytest.mark.parametrize(
    ("change", "why"),
    [({"livenesProbe": {}}, "unknown field"), ({"securityContext": {}}, "violates PodSecurity")],
)
def test_api_server_rejects_an_invalid_manifest(kubectl, change: dict, why: str) -> None:
    template = objects("one")["Deployment"]["spec"]["template"]
    template["spec"]["containers"][0].update(change)
    with pytest.raises(AssertionError, match=why):
        server_side_object(kubectl, pod_of(template))


def test_compose_accepts_its_file() -> None:
    require_programs("docker-compose")
    reported = output(
        "docker-compose", "--file", DEPLOY / "compose.yaml", "config", "--format=json"
    )
    build = json.loads(reported)["services"]["shop"]["build"]
    assert Path(build["context"], build["dockerfile"]).is_file()
    assert Path(build["additional_contexts"]["wheel"]) == ROOT / "dist"


def test_systemd_accepts_the_unit_without_warnings(tmp_path: Path) -> None:
    require_programs("systemd-analyze")
    program = tmp_path / "a" / "bin" / "trilith"
    program.parent.mkdir(parents=True)
    program.symlink_to(shutil.which("true"))
    (tmp_path / UNIT.name).write_text(UNIT.read_text().replace("/opt/trilith", str(tmp_path)))
    done = subprocess.run(
        ["systemd-analyze", "verify", "trilith@a.service"],
        env={**os.environ, "SYSTEMD_UNIT_PATH": f"{tmp_path}:"},
        capture_output=True,
        text=True,
        check=False,
    )
    assert (done.returncode, done.stderr) == (0, "")
