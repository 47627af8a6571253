"""Wrappers for all private Ray APIs that Trilith uses.

If a Ray release lacks one of these APIs, the job continues without it and logs one warning.
"""

from __future__ import annotations

import inspect
import json
import logging
import os
from contextlib import contextmanager
from functools import cache
from importlib import import_module
from importlib.metadata import version
from typing import TYPE_CHECKING, Any, NamedTuple

if TYPE_CHECKING:
    from collections.abc import Iterator, Mapping

logger = logging.getLogger(__name__)

_WITHOUT_SIZE = "a restarted coordinator forgets the numbers that ps-admin scale has set"
_WITHOUT_CAUSE = "the job does not report why a process has exited"


def _part(module: str, name: str, without: str) -> Any:
    """Return a private Ray attribute. If it is missing, log the consequence `without` and return None."""
    try:
        return getattr(import_module(module), name)
    except (ImportError, AttributeError):
        _report(f"{module}.{name}", without)
        return None


@cache
def _report(part: str, without: str) -> None:
    logger.warning("Ray %s has no %s: %s", version("ray"), part, without)


@contextmanager
def quiet_class_loading() -> Iterator[None]:
    """Hide the traceback that Ray logs if it cannot unpickle the class of an actor from another release.

    Ray then builds the handle from the method names, which is enough to call the actor.
    """
    loader = logging.getLogger("ray._private.function_manager")
    loader.addFilter(hide := lambda record: "Failed to load actor class" not in record.getMessage())
    try:
        yield
    finally:
        loader.removeFilter(hide)


def free_by_node() -> Mapping[str, Mapping[str, float]]:
    """Return each node's free resources by ID, or its total resources if Ray does not report them."""
    free = _part(
        "ray._private.state",
        "available_resources_per_node",
        "capacity checks assume that all machines are idle",
    )
    if free is None:
        import ray

        return {node["NodeID"]: node["Resources"] for node in ray.nodes() if node["Alive"]}
    found: Mapping[str, Mapping[str, float]] = free()
    return found


class ActorProcess(NamedTuple):
    """The node and PID of an actor's process."""

    node_id: str
    pid: int


def begun_actors() -> Mapping[str, ActorProcess]:
    """Return the process of each live named actor, whether or not it responds."""
    actors = _part(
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


def process_of(handle: object) -> ActorProcess | None:
    """Return the process of an actor, or None if it is not running."""
    actors, own = _part("ray._private.state", "actors", _WITHOUT_CAUSE), actor_id(handle)
    actor = {} if actors is None or own is None else actors(actor_id=own.hex())
    is_alive = actor.get("State") == "ALIVE"
    return ActorProcess(actor["Address"]["NodeID"], actor["Pid"]) if is_alive else None


def recorded_exits() -> dict[ActorProcess, tuple[str, str]]:
    """Return the name of the WorkerExitType and Ray's description for each process that has exited."""
    state = _part("ray._private.state", "state", _WITHOUT_CAUSE)
    record = _part("ray.core.generated.gcs_pb2", "WorkerTableData", _WITHOUT_CAUSE)
    kinds = _part("ray.core.generated.common_pb2", "WorkerExitType", _WITHOUT_CAUSE)
    try:
        table = state._connect_and_get_accessor().get_worker_table()  # noqa: SLF001
        # PIDs are reused, so the latest process with each PID counts.
        records = sorted(map(record.FromString, table), key=lambda record: record.start_time_ms)
        latest = {
            ActorProcess(record.worker_address.node_id.hex(), record.pid): record
            for record in records
        }
        ended = ((process, record) for process, record in latest.items() if not record.is_alive)
        return {
            process: (kinds.Name(record.exit_type), record.exit_detail) for process, record in ended
        }
    except AttributeError:
        _report("worker table", _WITHOUT_CAUSE)
        return {}


def is_current_process() -> bool | None:
    """Return whether Ray considers this process the live instance of its actor. Blocks while the head node is
    down.

    Returns None while the actor is starting or restarting, and True if this process is not an actor.
    """
    import ray

    actors = _part(
        "ray._private.state", "actors", "a coordinator that Ray has declared dead may still act"
    )
    context = ray.get_runtime_context()
    own = context.get_actor_id()
    if actors is None or own is None:
        return True
    actor = actors(actor_id=own)
    if actor.get("State", "DEAD") == "DEAD":
        return False
    if actor["State"] != "ALIVE":
        return None
    return bool((actor["Address"]["NodeID"], actor["Pid"]) == (context.get_node_id(), os.getpid()))


def preferring(node_id: str) -> dict[str, str]:
    """Return the Ray placement group options that prefer the given node if it has enough capacity."""
    from ray.util.placement_group import placement_group

    name = "_soft_target_node_id"
    if name in inspect.signature(placement_group).parameters:
        return {name: node_id}
    _report(f"placement_group({name})", "the coordinator and replicas may start on any machine")
    return {}


def actor_id(handle: object) -> Any:
    """Return a Ray actor's ID. The ID survives restarts, but a new actor with the same name gets a new ID."""
    found = getattr(handle, "_actor_id", None)
    if found is None:
        _report(
            "ActorHandle._actor_id",
            "a command that missed the end of its run may follow the next run",
        )
    return found


def is_autoscaler_v2() -> bool:
    """Return whether the cluster uses, or may use, Ray's autoscaler v2."""
    without = "the job waits for more machines even if the cluster cannot grow"
    is_new = _part("ray.autoscaler.v2.utils", "is_autoscaler_v2", without)
    return is_new is None or bool(is_new())


def autoscaler_report() -> Mapping[str, Any] | None:
    """Return the autoscaling status from Ray's monitor, or None."""
    without = "the job does not wait for an autoscaler to add machines"
    key = _part("ray._private.ray_constants", "DEBUG_AUTOSCALING_STATUS", without)
    value_of = _part("ray.experimental.internal_kv", "_internal_kv_get", without)
    found = None if key is None or value_of is None else value_of(key)
    return None if found is None else dict(json.loads(found))


def save_size(workers: int, replicas: int) -> None:
    """Store a job's numbers of processes in Ray's head, for later processes of the calling actor."""
    _save("size", [workers, replicas], _WITHOUT_SIZE)


def saved_size() -> list[int] | None:
    """Return the numbers that this actor last passed to save_size(), or None."""
    return _saved("size", _WITHOUT_SIZE)


def swap_process() -> ActorProcess | None:
    """Record this process as that of the calling actor, and return the one that was recorded before."""
    import ray

    before = _saved("process", _WITHOUT_CAUSE)
    _save("process", [ray.get_runtime_context().get_node_id(), os.getpid()], _WITHOUT_CAUSE)
    return None if before is None else ActorProcess(*before)


def _save(what: str, values: list[Any], without: str) -> None:
    if put := _part("ray.experimental.internal_kv", "_internal_kv_put", without):
        put(_key(what), json.dumps(values))


def _saved(what: str, without: str) -> list[Any] | None:
    value_of = _part("ray.experimental.internal_kv", "_internal_kv_get", without)
    found = None if value_of is None else value_of(_key(what))
    return None if found is None else list(json.loads(found))


def _key(what: str) -> str:
    import ray

    return f"trilith/{what}/{ray.get_runtime_context().get_actor_id()}"


def address_here() -> str | None:
    """Return the address of the cluster on this machine, or None if there is none or it is unknown."""
    without = "the address of a cluster on this machine must be given explicitly"
    read = _part("ray._private.utils", "read_ray_address", without)
    if read is None:
        return None
    found: str | None = read(os.environ.get("RAY_TMPDIR"))
    return found


def resolved_host(host: str) -> str:
    """Return the address that Ray actually connects to for a host."""
    without = "connecting may hang if the cluster listens only on loopback"
    resolve = _part("ray._private.services", "resolve_ip_for_localhost", without)
    return host if resolve is None else str(resolve(host))


@contextmanager
def quiet_ray() -> Iterator[None]:
    """Suppress Ray's long message about each dead process, for which it has no setting.

    The coordinator reports such failures itself.
    """
    name = "print_to_stdstream"
    printer = _part(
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
