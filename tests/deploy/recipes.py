"""The files of cluster/deploy, and what each says of how a process is to be run."""

from __future__ import annotations

import json
import re
import shlex
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

import yaml

ROOT = Path(__file__).parents[2]
DEPLOY = ROOT / "cluster" / "deploy"
UNIT = DEPLOY / "trilith@.service"
TOKENS = {f"{name}.token": f"token-of-{name}" for name in ("predict", "events", "ray")}


@dataclass(frozen=True)
class Recipe:
    """A process in the image. Beside its mounts, nothing can be written.

    user: None: the image's. mounts: by path, one of state, events, tmp, tokens, a token's file, release.
    """

    command: list[str]
    mounts: dict[str, str]
    grace_s: float
    environment: dict[str, str] = field(default_factory=dict)
    user: str | None = None


def instructions(name: str) -> list[str]:
    """What follows each instruction of this name in the last stage of the Containerfile."""
    stage = (DEPLOY / "Containerfile").read_text().rpartition("\nFROM ")[2]
    return re.findall(rf"^{name} (.*)", stage.replace("\\\n", ""), re.MULTILINE)


def image_command(name: str) -> list[str]:
    """ENTRYPOINT or CMD."""
    return json.loads(instructions(name)[0])


def objects(folder: str) -> dict[str, Any]:
    """Return the last object of each kind in a folder of kubernetes/, before it is customised."""
    return {manifest["kind"]: manifest for manifest in manifests(folder)}


def manifests(folder: str) -> list[dict[str, Any]]:
    return list(yaml.safe_load_all((DEPLOY / "kubernetes" / folder / "trilith.yaml").read_text()))


def ray_groups(cluster: dict[str, Any]) -> list[dict[str, Any]]:
    """The head first."""
    return [cluster["spec"]["headGroupSpec"], *cluster["spec"]["workerGroupSpecs"]]


def pod_recipe(pod: dict[str, Any]) -> Recipe:
    [container], user = pod["containers"], pod["securityContext"]
    kinds = {"persistentVolumeClaim": None, "secret": "tokens", "emptyDir": "tmp"}
    volumes = {
        volume["name"]: kinds[kind] or volume["name"]
        for volume in pod["volumes"]
        for kind in kinds.keys() & volume
    }
    return Recipe(
        command=container.get("command", image_command("ENTRYPOINT")) + container.get("args", []),
        mounts={mount["mountPath"]: volumes[mount["name"]] for mount in container["volumeMounts"]},
        grace_s=pod.get("terminationGracePeriodSeconds", 30),
        environment={
            variable["name"]: variable.get("value")
            or TOKENS[variable["valueFrom"]["secretKeyRef"]["key"]]
            for variable in container.get("env", ())
        },
        user=f"{user['runAsUser']}:{user['runAsGroup']}",
    )


def compose() -> dict[str, Any]:
    return yaml.safe_load((DEPLOY / "compose.yaml").read_text())


def compose_recipe() -> Recipe:
    service, secrets = compose()["services"]["shop"], compose()["secrets"]
    mounts = {path: name for name, path in (volume.split(":") for volume in service["volumes"])}
    mounts |= dict.fromkeys(service["tmpfs"], "tmp")
    mounts |= {
        secret["target"]: Path(secrets[secret["source"]]["file"]).name
        for secret in service["secrets"]
    }
    grace_s = float(service["stop_grace_period"].removesuffix("s"))
    return Recipe(image_command("ENTRYPOINT") + image_command("CMD"), mounts, grace_s)


def unit(instance: str) -> dict[str, str]:
    return dict(re.findall(r"^(\w+)=(.*)", UNIT.read_text().replace("%i", instance), re.MULTILINE))


def systemd_recipe(instance: str) -> Recipe:
    """The release and the tokens are where docs/guides/deploy.md puts them."""
    settings = unit(instance)
    mounts = {
        f"/var/lib/{settings['StateDirectory']}": "state",
        f"/opt/trilith/{instance}": "release",
        "/etc/trilith/secrets": "tokens",
        **({"/tmp": "tmp"} if settings["PrivateTmp"] == "yes" else {}),  # noqa: S108  # its own
    }
    lines = re.findall(r"^Environment=(.*)", UNIT.read_text().replace("%i", instance), re.MULTILINE)
    environment = dict(assignment.split("=") for assignment in shlex.split(" ".join(lines)))
    grace_s = float(settings["TimeoutStopSec"])
    return Recipe(
        shlex.split(settings["ExecStart"]), mounts, grace_s, environment, settings["User"]
    )
