"""Addresses where no Ray cluster answers."""

from __future__ import annotations

import socket
import time
from concurrent.futures import ThreadPoolExecutor
from typing import TYPE_CHECKING

import grpc
import psutil
import pytest

from tests.ports import refusing_address
from trilith.cluster.errors import ClusterUnreachableError
from trilith.cluster.fleet.ray.connect import connect_to_cluster

if TYPE_CHECKING:
    from pathlib import Path

pytestmark = pytest.mark.system


def connect_error(address: str, deadline_s: float = 10.0) -> str:
    """What is said, within the deadline and with nothing of Ray's left behind."""
    import ray  # noqa: F401  # which may take longer than the rest

    # Other tests of this process may share a cluster that stays.
    before, began_s = ray_children(), time.monotonic()
    with (
        pytest.raises(ClusterUnreachableError) as caught,
        connect_to_cluster(address, deadline_s=deadline_s),
    ):
        pass
    assert time.monotonic() - began_s < deadline_s + 30.0  # Ray itself would try for minutes
    assert ray_children() <= before
    return str(caught.value)


def ray_children() -> set[int]:
    return {child.pid for child in psutil.Process().children() if "ray" in child.name()}


@pytest.mark.parametrize("scheme", ["", "ray://"])
def test_refused_connection_is_reported(scheme: str) -> None:
    assert "Connection refused" in connect_error(scheme + refusing_address())


def test_unresponsive_address_times_out() -> None:
    with socket.create_server(("127.0.0.1", 0)) as silent:
        message = connect_error(f"127.0.0.1:{silent.getsockname()[1]}", deadline_s=1.0)
    assert "no response in 1 s; the service at that address is not Ray, or it is stuck" in message


@pytest.mark.parametrize(("scheme", "said"), [("", "not the head"), ("ray://", "without ray://")])
def test_non_ray_service_at_the_address_is_reported(scheme: str, said: str) -> None:
    server = grpc.server(ThreadPoolExecutor(1))
    port = server.add_insecure_port("127.0.0.1:0")
    server.start()
    try:
        assert said in connect_error(f"{scheme}127.0.0.1:{port}")
    finally:
        server.stop(None)


@pytest.mark.parametrize("address", ["nonsense", "host:", ":6379", "host:port"])
def test_malformed_address_is_rejected(address: str) -> None:
    assert "use local, auto, HOST:PORT or ray://HOST:PORT" in connect_error(address)


def test_auto_address_fails_without_a_local_cluster(
    monkeypatch: pytest.MonkeyPatch, tmp_path: object
) -> None:
    monkeypatch.delenv("RAY_ADDRESS", raising=False)
    monkeypatch.setenv("RAY_TMPDIR", str(tmp_path))
    assert "no cluster runs on this machine, and RAY_ADDRESS is not set" in connect_error("auto")


def test_auto_address_finds_the_cluster_under_ray_tmpdir(
    monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    from ray._private.utils import write_ray_address

    monkeypatch.delenv("RAY_ADDRESS", raising=False)
    monkeypatch.setenv("RAY_TMPDIR", str(tmp_path))
    (tmp_path / "ray").mkdir()
    write_ray_address(refusing_address())
    assert refusing_address() in connect_error("auto")


@pytest.mark.parametrize("is_wanted", [False, True])
def test_uv_run_uploads_the_current_folder_only_on_request(
    monkeypatch: pytest.MonkeyPatch, is_wanted: bool
) -> None:
    from ray._private import ray_constants, worker
    from ray._private.runtime_env import uv_runtime_env_hook

    def report_environment(*_: object, **__: object) -> None:
        raise ValueError(worker._maybe_modify_runtime_env({}, _skip_env_hook=True))

    name = "RAY_ENABLE_UV_RUN_RUNTIME_ENV"
    monkeypatch.setenv(name, "1")
    if not is_wanted:
        monkeypatch.delenv(name)
    monkeypatch.setattr(ray_constants, name, True)
    monkeypatch.setattr(uv_runtime_env_hook, "_get_uv_run_cmdline", lambda: ["uv", "run", "a.py"])
    monkeypatch.setattr("trilith.cluster.fleet.ray.connect._probe_address", lambda *_: None)
    monkeypatch.setattr("ray.init", report_environment)
    assert ("working_dir" in connect_error(refusing_address())) == is_wanted


def test_auto_address_uses_the_ray_address_variable(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("RAY_ADDRESS", refusing_address())
    assert refusing_address() in connect_error("auto")


def test_loopback_address_rewritten_by_ray_is_reported(monkeypatch: pytest.MonkeyPatch) -> None:
    """It would try for minutes."""
    monkeypatch.setattr("ray._private.services.resolve_ip_for_localhost", lambda _: "127.0.0.2")
    with socket.create_server(("127.0.0.1", 0)) as elsewhere, socket.socket() as unheard:
        port = elsewhere.getsockname()[1]
        unheard.bind(("127.0.0.2", port))  # ours too, and refuses
        message = connect_error(f"127.0.0.1:{port}")
    assert "Ray connects to 127.0.0.2 instead of 127.0.0.1" in message
    assert "RAY_ENABLE_WINDOWS_OR_OSX_CLUSTER=0" in message
