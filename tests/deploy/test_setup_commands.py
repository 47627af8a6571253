"""The setup commands of the Ray configs install one wheel, and the same libraries on every machine."""

from __future__ import annotations

import os
import shlex
import subprocess
from typing import TYPE_CHECKING

import pytest
import yaml

from tests.conditions import until
from tests.deploy.recipes import ROOT

if TYPE_CHECKING:
    from pathlib import Path

CONFIGS = ["config.yaml", "config.local.yaml"]


def config_of(name: str) -> dict:
    return yaml.safe_load((ROOT / "cluster" / name).read_text())


@pytest.mark.system
@pytest.mark.parametrize("name", CONFIGS)
def test_each_ray_up_installs_only_the_wheel_that_it_copied(name: str, tmp_path: Path) -> None:
    folder, clock = tmp_path / "trilith" / "wheel", tmp_path / "clock"
    folder.mkdir(parents=True)
    commands = [one for one in config_of(name)["setup_commands"] if "/wheel/" in one]
    script = "\n".join(commands).replace("~/trilith/venv/bin/pip", "echo")
    # An upgrade, then a rollback to a wheel that was built earlier.
    for version in (1, 2, 1):
        wheel = folder / f"trilith-0.{version}-py3-none-any.whl"
        wheel.touch()
        os.utime(wheel, (version, version))
        environment = {"HOME": str(tmp_path), "PATH": os.defpath}
        words = subprocess.check_output(["/bin/sh", "-ec", script], env=environment, text=True)
        assert [one for one in words.split() if one.endswith(".whl")] == [str(wheel)] * 2
        # File times are coarse.
        until(lambda wheel=wheel: clock.touch() or clock.stat().st_ctime > wheel.stat().st_ctime)


@pytest.mark.parametrize("name", CONFIGS)
def test_every_library_is_installed_with_the_pinned_versions(name: str) -> None:
    config = config_of(name)
    commands = config["setup_commands"] + config.get("head_setup_commands", [])
    installs = [one for one in commands if "pip install" in one and "--no-deps" not in one]
    assert installs
    for words in map(shlex.split, installs):
        constraints = config["file_mounts"][words[words.index("-c") + 1]]
        assert "\nray==" in (ROOT / constraints).read_text()
