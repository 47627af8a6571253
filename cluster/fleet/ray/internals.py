"""Wrappers for all private Ray APIs that Trilith uses.

If a Ray release lacks one of these APIs, the job continues without it and logs one warning, unless a function says otherwise.

The argument `without` describes the consequence of a missing API, for that warning.
"""

from __future__ import annotations

import inspect
import json
import logging
import os
import re
from contextlib import contextmanager
from functools import cache
from importlib import import_module
from importlib.metadata import version
from typing import TYPE_CHECKING, Any, NamedTuple

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator, Mapping

logger = logging.getLogger(__name__)

_WITHOUT_SIZE = "a restarted coordinator forgets the numbers that ps-admin scale has set"
_WITHOUT_HANDOVER = "a deploy fails if its coordinator is restarted before it has taken over"
_WITHOUT_DRAINS = "the job does not leave a draining machine before it ends"
_WITHOUT_MOVES = "a restarted coordinator stops a moving process before its replacement is ready"
_WITHOUT_CAUSE = "the job does not report why a process has exited"
# This includes the start of the task's process on a busy machine.
_TASK_TIMEOUT_S = 60.0


def _private_attr(module: str, name: str, without: str) -> Any:
    """Return a private Ray attribute. If it is missing, log the consequence `without` and return None."""
    try:
        return getattr(import_module(module), name)
    except ImportError, AttributeError:
        _warn_missing(f"{module}.{name}", without)
        return None


@cache
def _warn_missing(part: str, without: str) -> None:
    logger.warning("Ray %s has no %s: %s", version("ray"), part, without)


@contextmanager
def hide_unpickling_errors() -> Iterator[None]:
    """Hide the traceback that Ray logs if it cannot unpickle the class of an actor from another release.

    Ray then builds the handle from the method names, which is enough to call the actor. Such a handle rejects
    positional arguments, so a command must pass keywords to a job that it did not start.
    """

    def hide(record: logging.LogRecord) -> bool:
        return "Failed to load actor class" not in record.getMessage()

    loader = logging.getLogger("ray._private.function_manager")
    loader.addFilter(hide)
    try:
        yield
    finally:
        loader.removeFilter(hide)


def _is_client() -> bool:
    """Return whether this process is connected through ray://, which gives no access to Ray's private state."""
    from ray.util.client import ray as client

    return bool(client.is_connected())


def _read_on_cluster(read: Callable[[], Mapping[str, Any]]) -> Mapping[str, Any]:
    """Call a function of this module in a Ray task. Raises GetTimeoutError."""
    import ray

    task = ray.remote(num_cpus=0)(read)
    by_node: Mapping[str, Any] = ray.get(task.remote(), timeout=_TASK_TIMEOUT_S)
    return by_node


def free_resources_by_node() -> Mapping[str, Mapping[str, float]]:
    """Return each node's free resources by ID, or its total resources if Ray does not report them."""
    if _is_client():
        return _read_on_cluster(free_resources_by_node)

    free = _private_attr(
        "ray._private.state",
        "available_resources_per_node",
        "capacity checks assume that all machines are idle",
    )
    if free is None:
        import ray

        return {node["NodeID"]: node["Resources"] for node in ray.nodes() if node["Alive"]}
    resources: Mapping[str, Mapping[str, float]] = free()
    return resources


def usable_nodes() -> list[dict[str, Any]]:
    """Return Ray's records of the machines on which it starts new work, which are alive and not draining."""
    import ray

    draining = draining_nodes()
    return [node for node in ray.nodes() if node["Alive"] and node["NodeID"] not in draining]


def draining_nodes() -> Mapping[str, int | None]:
    """Return the IDs of the nodes that Ray is draining, each with its deadline in microseconds if it has one."""
    if _is_client():
        return _read_on_cluster(draining_nodes)

    state = _private_attr("ray._private.state", "state", _WITHOUT_DRAINS)
    if not hasattr(state, "get_draining_nodes"):
        _warn_missing("get_draining_nodes", _WITHOUT_DRAINS)
        return {}
    deadlines_ms = state.get_draining_nodes()
    return {node: 1_000 * deadline_ms or None for node, deadline_ms in deadlines_ms.items()}


class ActorProcess(NamedTuple):
    """The node and PID of an actor's process."""

    node_id: str
    pid: int


def live_actors() -> Mapping[str, ActorProcess]:
    """Return the process of each live named actor, whether or not it responds."""
    actors = _private_attr(
        "ray._private.state",
        "actors",
        "processes that hang while the coordinator is replaced are detected late",
    )
    if actors is None:
        return {}
    return {
        actor["Name"]: ActorProcess(actor["Address"]["NodeID"], actor["Pid"])
        for actor in actors(actor_state_name="ALIVE").values()
        if actor["Name"]
    }


def actor_process(handle: object) -> ActorProcess | None:
    """Return the process of an actor, or None if it is not running."""
    actors = _private_attr("ray._private.state", "actors", _WITHOUT_CAUSE)
    identifier = actor_id(handle)
    actor = {} if actors is None or identifier is None else actors(actor_id=identifier.hex())
    is_alive = actor.get("State") == "ALIVE"
    return ActorProcess(actor["Address"]["NodeID"], actor["Pid"]) if is_alive else None


def recorded_exits() -> dict[ActorProcess, tuple[str, str]]:
    """Return the name of the WorkerExitType and Ray's description for each process that has exited."""
    state = _private_attr("ray._private.state", "state", _WITHOUT_CAUSE)
    record_type = _private_attr("ray.core.generated.gcs_pb2", "WorkerTableData", _WITHOUT_CAUSE)
    exit_types = _private_attr("ray.core.generated.common_pb2", "WorkerExitType", _WITHOUT_CAUSE)

    try:
        table = state._connect_and_get_accessor().get_worker_table()  # noqa: SLF001
        # PIDs are reused, so the latest process with each PID counts.
        records = sorted(
            map(record_type.FromString, table), key=lambda record: record.start_time_ms
        )
        latest = {
            ActorProcess(record.worker_address.node_id.hex(), record.pid): record
            for record in records
        }
        return {
            process: (exit_types.Name(record.exit_type), record.exit_detail)
            for process, record in latest.items()
            if not record.is_alive
        }
    except AttributeError:  # also raised if one of the three attributes above is None
        _warn_missing("worker table", _WITHOUT_CAUSE)
        return {}


def is_current_process() -> bool | None:
    """Return whether Ray considers this process the live instance of its actor.

    The result is None while the actor is starting or restarting, and True if this process is not an actor or Ray
    lacks the API. The call blocks while the head node is down.
    """
    import ray

    actors = _private_attr(
        "ray._private.state", "actors", "a coordinator that Ray has declared dead may still act"
    )
    context = ray.get_runtime_context()
    identifier = context.get_actor_id()
    if actors is None or identifier is None:
        return True

    actor = actors(actor_id=identifier)
    if actor.get("State", "DEAD") == "DEAD":
        return False
    if actor["State"] != "ALIVE":
        return None
    return bool((actor["Address"]["NodeID"], actor["Pid"]) == (context.get_node_id(), os.getpid()))


def node_preference_options(node_id: str) -> dict[str, str]:
    """Return the Ray placement group options that prefer the given node if it has enough capacity."""
    from ray.util.placement_group import placement_group

    name = "_soft_target_node_id"
    if name in inspect.signature(placement_group).parameters:
        return {name: node_id}
    _warn_missing(
        f"placement_group({name})", "the coordinator and replicas may start on any machine"
    )
    return {}


def actor_id(handle: object) -> Any:
    """Return a Ray actor's ID. The ID survives restarts, but a new actor with the same name gets a new ID."""
    identifier = getattr(handle, "_actor_id", None)
    if identifier is None:
        _warn_missing(
            "ActorHandle._actor_id",
            "a command that missed the end of its run may follow the next run",
        )
    return identifier


def is_autoscaler_v2() -> bool:
    """Return whether the cluster uses, or may use, Ray's autoscaler v2."""
    without = "the job waits for more machines even if the cluster cannot grow"
    is_new = _private_attr("ray.autoscaler.v2.utils", "is_autoscaler_v2", without)
    return is_new is None or bool(is_new())


def autoscaler_report() -> Mapping[str, Any] | None:
    """Return the autoscaling status from Ray's monitor, or None."""
    without = "the job does not wait for an autoscaler to add machines"
    key = _private_attr("ray._private.ray_constants", "DEBUG_AUTOSCALING_STATUS", without)
    value_of = _private_attr("ray.experimental.internal_kv", "_internal_kv_get", without)
    stored = None if key is None or value_of is None else value_of(key)
    return None if stored is None else dict(json.loads(stored))


def save_process_counts(workers: int, replicas: int) -> None:
    """Store a job's numbers of processes in Ray's head, for later processes of the calling actor."""
    _kv_put("size", [workers, replicas], _WITHOUT_SIZE)


def load_process_counts() -> list[int] | None:
    """Return [workers, replicas] as this actor last passed them to save_process_counts(), or None."""
    return _kv_get("size", _WITHOUT_SIZE)


def record_handover() -> None:
    """Record in Ray's head that the calling coordinator has replaced the earlier runs and committed its starting point."""
    _kv_put("handover", [True], _WITHOUT_HANDOVER)


def has_recorded_handover() -> bool:
    """Return whether a process of this actor has called record_handover(). This is True if Ray cannot tell."""
    module = "ray.experimental.internal_kv"
    can_tell = _private_attr(module, "_internal_kv_get", _WITHOUT_HANDOVER) is not None
    return not can_tell or _kv_get("handover", _WITHOUT_HANDOVER) is not None


def save_unfinished_moves(groups: list[str]) -> None:
    """Store the placement groups whose actors have not yet taken over, for later processes of the calling actor."""
    _kv_put("moves", groups, _WITHOUT_MOVES)


def load_unfinished_moves() -> list[str]:
    """Return the groups that this actor last passed to save_unfinished_moves()."""
    return _kv_get("moves", _WITHOUT_MOVES) or []


def swap_recorded_process() -> ActorProcess | None:
    """Record this process as that of the calling actor, and return the one that was recorded before."""
    import ray

    before = _kv_get("process", _WITHOUT_CAUSE)
    _kv_put("process", [ray.get_runtime_context().get_node_id(), os.getpid()], _WITHOUT_CAUSE)
    return None if before is None else ActorProcess(*before)


def _kv_put(what: str, values: list[Any], without: str) -> None:
    if put := _private_attr("ray.experimental.internal_kv", "_internal_kv_put", without):
        put(_kv_key(what), json.dumps(values))


def _kv_get(what: str, without: str) -> list[Any] | None:
    value_of = _private_attr("ray.experimental.internal_kv", "_internal_kv_get", without)
    stored = None if value_of is None else value_of(_kv_key(what))
    return None if stored is None else list(json.loads(stored))


def _kv_key(what: str) -> str:
    """Return a key for the head's key-value store. It contains the actor's ID, which survives restarts."""
    import ray

    return f"trilith/{what}/{ray.get_runtime_context().get_actor_id()}"


def omit_dashboard_process() -> None:
    """Keep ray.init() from starting the dashboard's process, for which Ray has no setting.

    Even without a dashboard and with usage statistics off, that process queries cloud metadata services and
    sends a report. Raises RuntimeError if this Ray release starts it in another way.
    """
    node = _private_attr("ray._private.node", "Node", "--cluster local is unavailable")
    if not hasattr(node, "start_api_server"):
        raise RuntimeError(f"the usage report of Ray {version('ray')} cannot be turned off")
    node.start_api_server = lambda *_, **__: None


def preset_agent_ports(runtime_env_port: int) -> Callable[[], bool]:
    """Patch the commands with which ray.init() starts its processes, so that the raylet knows its agents' ports.

    Otherwise the raylet waits for the agents to report their ports, and gives up after only 15 s. The runtime
    environment's agent gets `runtime_env_port`, and the dashboard's agent is turned off.
    Return a function that tells, after ray.init(), whether a command has received `runtime_env_port`.
    """
    module = "ray._private.services"
    without = "Ray may fail to start on a busy machine"
    start = _private_attr(module, "start_ray_process", without)
    if start is None:
        return lambda: False
    patched_words: list[str] = []

    def start_with_ports(command: list[str], *args: object, **named: object) -> object:
        # The dots match both the hyphens and the underscores with which an option can be spelled.
        agent_port = re.compile(r"(?<=--runtime.env.agent.port=)\d+")
        patched_words.extend(filter(agent_port.search, command))
        if command[0].endswith("raylet") and not patched_words:
            _warn_missing("option for its agent's port", without)
        command = [agent_port.sub(str(runtime_env_port), word) for word in command]

        if command[0].endswith("raylet") and "--metrics-agent-port=0" in command:
            # The dashboard's agent is not needed, but the raylet requires a process in its place.
            unused = ("metrics-agent-port", "metrics_export_port", "dashboard_agent_listen_port")
            command += [f"--{name}=-1" for name in unused]
            command.append("--dashboard_agent_command=sleep 2000000000")
        return start(command, *args, **named)

    vars(import_module(module))["start_ray_process"] = start_with_ports
    return lambda: bool(patched_words)


def omit_uv_upload() -> None:
    """Keep Ray from uploading the current folder under `uv run`, unless the user has asked for that."""
    module = "ray._private.ray_constants"
    name = "RAY_ENABLE_UV_RUN_RUNTIME_ENV"
    if name not in os.environ and _private_attr(module, name, "`uv run` may upload this folder"):
        setattr(import_module(module), name, False)


def local_cluster_address() -> str | None:
    """Return the address of the cluster on this machine, or None if there is none or it is unknown."""
    without = "the address of a cluster on this machine must be given explicitly"
    read = _private_attr("ray._private.utils", "read_ray_address", without)
    return None if read is None else read()


def resolved_host(host: str) -> str:
    """Return the address that Ray actually connects to for a host."""
    without = "connecting may hang if the cluster listens only on loopback"
    resolve = _private_attr("ray._private.services", "resolve_ip_for_localhost", without)
    return host if resolve is None else str(resolve(host))


@contextmanager
def suppress_ray_messages() -> Iterator[None]:
    """Suppress Ray's long message about each dead process, for which it has no setting.

    The coordinator reports such failures itself.
    """
    name = "print_to_stdstream"
    printer = _private_attr(
        "ray._private.worker", name, "Ray prints a long message for each process that exits"
    )
    if printer is None:
        yield
        return

    worker = import_module("ray._private.worker")
    setattr(worker, name, lambda *_, **__: None)
    try:
        yield
    finally:
        setattr(worker, name, printer)
