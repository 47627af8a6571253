"""The commands of docs/guides/cluster.md start a Ray node for a user whose home directory is empty."""

from __future__ import annotations

import os
import re
import signal
import subprocess
import sys
import tempfile
from pathlib import Path

import pytest

from tests.conditions import until
from tests.ports import free_port

pytestmark = pytest.mark.system

PAGE = Path(__file__).parents[4] / "docs" / "guides" / "cluster.md"
CONNECT = """
import sys
from trilith.cluster.errors import ClusterUnreachableError
from trilith.cluster.fleet.ray.connect import connect_to_cluster
try:
    with connect_to_cluster(sys.argv[1], deadline_s=60.0):
        import ray
        print(ray.cluster_resources()["CPU"], "CPUs")
except ClusterUnreachableError as error:
    print(error)
"""


def test_a_node_starts_and_admits_only_users_with_its_token(tmp_path: Path) -> None:
    [commands] = re.findall(
        r"```sh\n([^`]*^ray start --head[^`]*)```", PAGE.read_text(), re.MULTILINE
    )
    port, log = free_port(), tmp_path / "log"
    environment = {
        **{name: value for name, value in os.environ.items() if not name.startswith("RAY_AUTH")},
        "PATH": f"{Path(sys.executable).parent}{os.pathsep}{os.environ['PATH']}",
        # After SIGTERM, `ray start --block` would wait 30 s for the node to drain.
        "RAY_GRACEFUL_SHUTDOWN_DRAIN_TIMEOUT_S": "0",
    }

    def as_user(name: str) -> dict[str, str]:
        (tmp_path / name).mkdir(exist_ok=True)
        return {**environment, "HOME": str(tmp_path / name)}

    def connect(user: str) -> str:
        command = [sys.executable, "-c", CONNECT, f"127.0.0.1:{port}"]
        return subprocess.check_output(command, env=as_user(user), text=True, timeout=120)

    # Ray's socket paths must be short. The added options keep this node apart from others, and in a process group of ours.
    with tempfile.TemporaryDirectory() as folder, log.open("w") as output:
        script = f"{commands.rstrip()} --block --port={port} --temp-dir={folder}"
        node = subprocess.Popen(
            ["bash", "-ec", script],
            env=as_user("owner"),
            stdout=output,
            stderr=output,
            start_new_session=True,
        )
        try:
            until(lambda: "--block" in log.read_text() or node.poll() is not None, log.read_text)
            assert node.poll() is None, log.read_text()
            assert connect("owner") == "8.0 CPUs\n"
            assert "ray get-auth-token" in connect("stranger")
        finally:
            if node.poll() is None:
                os.killpg(node.pid, signal.SIGTERM)
            node.wait(120)
