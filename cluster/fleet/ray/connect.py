"""Connect to a Ray cluster, failing quickly with a clear error if it is unreachable."""

from __future__ import annotations

import logging
import os
import signal
import socket
from contextlib import contextmanager, nullcontext
from importlib.util import find_spec
from typing import TYPE_CHECKING

import grpc

from trilith.cluster.errors import ClusterUnreachableError, RunError
from trilith.cluster.fleet.ray import internals
from trilith.cluster.fleet.ray.names import NAMESPACE
from trilith.cluster.fleet.ray.private_cluster import private_cluster

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator

CALL_TIMEOUT_S = 10.0
LOCAL = "local"
_AUTO = "auto"
_CLIENT_SCHEME = "ray://"
# Methods of Ray's head and client server that accept an empty request.
_PING_GCS = "/ray.rpc.NodeInfoGcsService/CheckAlive"
_PING_CLIENT = "/ray.rpc.RayletDriver/ClusterInfo"
# A ping that fails with one of these statuses has reached another service than the expected one.
_NOT_RAY_CODES = {
    grpc.StatusCode.UNIMPLEMENTED,
    grpc.StatusCode.UNAVAILABLE,
    grpc.StatusCode.INTERNAL,
}
# A reachable host accepts the TCP connection at once.
_CONNECT_TIMEOUT_S = 3.0


@contextmanager
def connect_to_cluster(
    address: str, *, deadline_s: float = CALL_TIMEOUT_S, show_logs: bool = False
) -> Iterator[str]:
    """Connect to a Ray cluster as a driver, yield its host:port, and shut the connection down afterward.

    address: auto (RAY_ADDRESS, or this machine's cluster), host:port, or ray://host:port from outside.
    show_logs: Print the output of the job's processes.
    Raises ClusterUnreachableError within about `deadline_s`, and RunError if the head stops responding.
    """
    _require_ray()
    head = _resolve_address(address)
    _probe_address(head, deadline_s)

    import ray
    from ray.exceptions import GetTimeoutError, RpcError

    internals.omit_uv_upload()
    on_sigterm = signal.getsignal(signal.SIGTERM)
    try:
        ray.init(
            head,
            namespace=NAMESPACE,
            log_to_driver=show_logs,
            logging_level=logging.ERROR,
        )
    except (ConnectionError, RuntimeError, OSError, ValueError) as error:
        ray.shutdown()
        raise ClusterUnreachableError(head, _first_line(error)) from error
    if callable(on_sigterm) and signal.getsignal(signal.SIGTERM) is not on_sigterm:
        signal.signal(signal.SIGTERM, on_sigterm)  # Ray has replaced the caller's handler

    try:
        with nullcontext() if show_logs else internals.suppress_ray_messages():
            yield head.removeprefix(_CLIENT_SCHEME)
    except (GetTimeoutError, RpcError) as error:
        raise RunError(
            f"the head of the cluster at {head} stopped responding ({_first_line(error)}); restart it "
            "if it has exited, and run the same command again"
        ) from error
    finally:
        ray.shutdown()


@contextmanager
def start_if_local(address: str, step: Callable[[str], None]) -> Iterator[str]:
    """Yield the address to connect to. For `local`, run a private cluster during the block."""
    if address != LOCAL:
        step(f"connecting to {address}")
        yield address
        return
    _require_ray()
    step("starting a private Ray cluster")
    with private_cluster() as started:
        yield started


def _require_ray() -> None:
    if find_spec("ray") is None:
        raise RunError(
            "cluster mode needs Ray, which is not installed. Run `pip install ray`; if it finds no "
            "version, use Python 3.14 on Linux or Apple silicon, or run without --cluster"
        )


def uses_tls() -> bool:
    """Return whether RAY_USE_TLS makes Ray encrypt its own traffic."""
    return os.environ.get("RAY_USE_TLS", "0").lower() in ("1", "true")


def _resolve_address(address: str) -> str:
    """Resolve an address to host:port or ray://host:port. Raises ClusterUnreachableError."""
    if address == LOCAL:
        raise ClusterUnreachableError(
            address, "only the command that started it can connect; stop that command with Ctrl-C"
        )
    if address != _AUTO:
        host, _, port = address.removeprefix(_CLIENT_SCHEME).rpartition(":")
        if not host or not port.isdigit():
            raise ClusterUnreachableError(
                address,
                "this is not a valid address; use local, auto, HOST:PORT or ray://HOST:PORT",
            )
        return address

    from_environment = os.environ.get("RAY_ADDRESS", "")
    if from_environment and from_environment != _AUTO:
        return _resolve_address(from_environment)

    local_address = internals.local_cluster_address()
    if local_address is None:
        raise ClusterUnreachableError(
            _AUTO,
            "no cluster runs on this machine, and RAY_ADDRESS is not set; start one (ray start "
            "--head, or ray up), give its address, or use --cluster local",
        )
    return local_address


def _probe_address(address: str, deadline_s: float) -> None:
    """Check that Ray's gRPC service is at the address. ray.init() would take a minute to fail."""
    host, _, port = address.removeprefix(_CLIENT_SCHEME).rpartition(":")
    for probed_host in _hosts_to_probe(address, host):
        try:
            with socket.create_connection(
                (probed_host.strip("[]"), int(port)), min(_CONNECT_TIMEOUT_S, deadline_s)
            ):
                pass
        except (OSError, OverflowError) as error:
            advice = "check that the cluster is running and the port is correct"
            if probed_host != host:
                advice = (
                    f"Ray connects to {probed_host} instead of {host}, but the cluster does not listen there; "
                    "to stay on loopback, set RAY_ENABLE_WINDOWS_OR_OSX_CLUSTER=0 both here and where "
                    "the cluster was started"
                )
            raise ClusterUnreachableError(address, f"{_first_line(error)}; {advice}") from error

    if not uses_tls():  # the ping is unencrypted
        _ping_ray(address, f"{host}:{port}", deadline_s)


def _ping_ray(address: str, target: str, deadline_s: float) -> None:
    """Raise ClusterUnreachableError unless Ray responds at `target`, the host:port of `address`."""
    method = _PING_CLIENT if address.startswith(_CLIENT_SCHEME) else _PING_GCS
    with grpc.insecure_channel(target, options=[("grpc.enable_http_proxy", 0)]) as channel:
        try:
            ping = channel.unary_unary(
                method, request_serializer=bytes, response_deserializer=bytes
            )
            ping(b"", timeout=deadline_s, wait_for_ready=True)
        except grpc.RpcError as error:
            code = getattr(error, "code", lambda: None)()
            if code == grpc.StatusCode.DEADLINE_EXCEEDED:
                why = (
                    f"no response in {deadline_s:g} s; the service at that address is not Ray, or it is "
                    "stuck"
                )
            elif code in _NOT_RAY_CODES:
                why = f"the service at that address is not {_describe_expected_service(address)}"
            else:
                return  # it is Ray, and ray.init() will report any problem
            raise ClusterUnreachableError(address, why) from error


def _hosts_to_probe(address: str, host: str) -> list[str]:
    """Return the hosts to probe: `host`, and the address that Ray uses in its place if `host` is loopback."""
    if address.startswith(_CLIENT_SCHEME):
        return [host]
    resolved = internals.resolved_host(host)
    return [host] if resolved == host else [host, resolved]


def _describe_expected_service(address: str) -> str:
    if address.startswith(_CLIENT_SCHEME):
        return (
            "Ray's client server (port 10001 of the head); without ray://, use the head's port 6379"
        )
    return "the head of a Ray cluster (usually port 6379; from outside, use ray://HOST:10001)"


def _first_line(error: Exception) -> str:
    if isinstance(error, TimeoutError):
        return "the connection timed out"
    return (getattr(error, "strerror", None) or str(error)).strip().partition("\n")[0]
