"""The setup commands of the Ray configs install one wheel, and the same libraries on every machine."""

from __future__ import annotations

import os
import shlex
import subprocess
import sys
from pathlib import Path

import pytest
import yaml

from tests.base.rpc.test_tls import is_responding, serving
from tests.conditions import until
from tests.deploy.recipes import ROOT
from trilith.base.rpc.tls import Tls

CONFIGS = ["config.yaml", "config.local.yaml"]


def config_of(name: str) -> dict:
    return yaml.safe_load((ROOT / "cluster" / name).read_text())


@pytest.mark.system
@pytest.mark.parametrize("name", CONFIGS)
def test_each_ray_up_installs_only_the_wheel_that_it_copied(name: str, tmp_path: Path) -> None:
    folder, clock = tmp_path / "trilith" / "wheel", tmp_path / "clock"
    folder.mkdir(parents=True)
    commands = [command for command in config_of(name)["setup_commands"] if "/wheel/" in command]
    script = "\n".join(commands).replace("~/trilith/venv/bin/pip", "echo")
    # An upgrade, then a rollback to a wheel that was built earlier.
    for version in (1, 2, 1):
        wheel = folder / f"trilith-0.{version}-py3-none-any.whl"
        wheel.touch()
        os.utime(wheel, (version, version))
        environment = {"HOME": str(tmp_path), "PATH": os.defpath}
        words = subprocess.check_output(["/bin/sh", "-ec", script], env=environment, text=True)
        assert [word for word in words.split() if word.endswith(".whl")] == [str(wheel)] * 2
        # File times are coarse.
        until(lambda wheel=wheel: clock.touch() or clock.stat().st_ctime > wheel.stat().st_ctime)


@pytest.mark.parametrize("name", CONFIGS)
def test_every_library_is_installed_with_the_pinned_versions(name: str) -> None:
    config = config_of(name)
    commands = config["setup_commands"] + config.get("head_setup_commands", [])
    installs = [
        command for command in commands if "pip install" in command and "--no-deps" not in command
    ]
    assert installs
    for words in map(shlex.split, installs):
        constraints = config["file_mounts"][words[words.index("-c") + 1]]
        assert "\nray==" in (ROOT / constraints).read_text()


@pytest.mark.system
@pytest.mark.parametrize("name", CONFIGS)
def test_a_restarted_head_has_the_variables_of_the_last_ray_up(name: str, tmp_path: Path) -> None:
    (tmp_path / "trilith").mkdir()
    (tmp_path / "trilith" / "ray.env").touch()
    given = {
        "RAY_enable_autoscaler_v2": "1",
        "RAY_CLOUD_INSTANCE_ID": "i-1",
        "RAY_NODE_TYPE_NAME": "head",
        "RAY_OVERRIDE_RESOURCES": '{"CPU": 2}',
        "RAY_OVERRIDE_LABELS": '{"trilith.role": "head"}',
    }

    def run(command: str, **variables: str) -> dict[str, str]:
        environment = {"HOME": str(tmp_path), "PATH": os.defpath, **variables}
        script = f"ray() {{ env | grep ^RAY_; }}; {command}"
        printed = subprocess.check_output(["/bin/bash", "-c", script], env=environment, text=True)
        return dict(line.split("=", 1) for line in printed.splitlines())

    _, save, start = config_of(name)["head_start_ray_commands"]
    run(save, **given)
    first = run(start, **given)
    assert run(start) == first
    run(save, **given)
    assert run(start)["RAY_external_storage_namespace"] != first["RAY_external_storage_namespace"]


def test_no_aws_machine_gets_rays_default_security_group() -> None:
    node_types = config_of("config.yaml")["available_node_types"].values()
    assert all(node_type["node_config"]["SecurityGroupIds"] for node_type in node_types)


@pytest.mark.system
@pytest.mark.parametrize("name", CONFIGS)
def test_machines_with_the_same_token_trust_only_each_other(name: str, tmp_path: Path) -> None:
    config = config_of(name)
    [setup] = (command for command in config["setup_commands"] if "RAY_USE_TLS" in command)

    def start_machine(machine: str, role: str, token: str) -> Tls:
        home = tmp_path / machine
        (home / ".ray").mkdir(parents=True)
        (home / ".ray/auth_token").write_text(token)
        first = config[f"{role}_start_ray_commands"][0]
        script = f"ray() {{ :; }}; {setup}; . ~/.bashrc; {first} && env | grep ^RAY_"
        environment = {"HOME": str(home), "PATH": f"{Path(sys.executable).parent}:{os.defpath}"}
        printed = subprocess.check_output(["/bin/bash", "-c", script], env=environment, text=True)
        variables = dict(line.split("=", 1) for line in printed.splitlines())
        assert variables["RAY_USE_TLS"] == "1"
        files = ("SERVER_CERT", "SERVER_KEY", "CA_CERT")
        return Tls(*(Path(variables[f"RAY_TLS_{file}"]) for file in files))

    head = start_machine("head", "head", "our-token\n")
    worker = start_machine("worker", "worker", "our-token")
    stranger = start_machine("stranger", "worker", "their-token")
    with serving(head) as address:
        assert is_responding(address, worker)
        assert not is_responding(address, Tls(stranger.cert, stranger.key, head.ca))
