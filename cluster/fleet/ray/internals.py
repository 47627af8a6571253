"""What Ray knows or does and has no public way to ask for: its private parts, all in one place.

Where a release of Ray has moved one, a job does without it, and its log says so once.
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


def _part(module: str, name: str, without: str) -> Any:
    """A private part; None where this Ray has none. without: what a job lacks then."""
    try:
        return getattr(import_module(module), name)
    except (ImportError, AttributeError):
        _tell(f"{module}.{name}", without)
        return None


@cache
def _tell(part: str, without: str) -> None:
    logger.warning("Ray %s has no %s: %s", version("ray"), part, without)


def free_by_node() -> Mapping[str, Mapping[str, float]]:
    """What each machine has free, by its id; all it has where Ray does not tell."""
    free = _part(
        "ray._private.state",
        "available_resources_per_node",
        "machines are taken for free while room is looked for",
    )
    if free is None:
        import ray

        return {node["NodeID"]: node["Resources"] for node in ray.nodes() if node["Alive"]}
    found: Mapping[str, Mapping[str, float]] = free()
    return found


class ActorProcess(NamedTuple):
    """The process of an actor. node_id: the machine that it runs on."""

    node_id: str
    pid: int


def begun_actors() -> Mapping[str, ActorProcess]:
    """The actors whose process has been made and lives, whether it answers or not: by name, which process that is."""
    actors = _part(
        "ray._private.state",
        "actors",
        "what hangs while the coordinator is replaced is found late",
    )
    if actors is None:
        return {}
    return {
        actor["Name"]: ActorProcess(actor["Address"]["NodeID"], actor["Pid"])
        for actor in actors(actor_state_name="ALIVE").values()
        if actor["Name"]
    }


def is_current_process() -> bool | None:
    """Ask the head whether this process is the one that runs its actor. Waits while the head is away.

    Returns False if Ray has given the process up, and None while the actor is starting or restarting. Returns True outside of actors.
    """
    import ray

    actors = _part("ray._private.state", "actors", "a coordinator that was given up may still act")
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
    """Return the options that put a STRICT_PACK placement group on a machine if that has the capacity."""
    from ray.util.placement_group import placement_group

    name = "_soft_target_node_id"
    if name in inspect.signature(placement_group).parameters:
        return {name: node_id}
    _tell(f"placement_group({name})", "the coordinator may start on any machine")
    return {}


def actor_id(handle: object) -> object:
    """What tells an actor from a later one of its name; it stays when Ray starts its process again."""
    found = getattr(handle, "_actor_id", None)
    if found is None:
        _tell(
            "ActorHandle._actor_id", "a command that missed the end of its run may follow the next"
        )
    return found


def is_autoscaler_v2() -> bool:
    """Whether machines are started and ended by the newer autoscaler, or may be."""
    without = "more machines are waited for, whether they may come or not"
    is_new = _part("ray.autoscaler.v2.utils", "is_autoscaler_v2", without)
    return is_new is None or bool(is_new())


def autoscaler_report() -> Mapping[str, Any] | None:
    """What Ray's monitor says of the machines that it starts and ends; None: nothing."""
    without = "no more machines are waited for"
    key = _part("ray._private.ray_constants", "DEBUG_AUTOSCALING_STATUS", without)
    value_of = _part("ray.experimental.internal_kv", "_internal_kv_get", without)
    found = None if key is None or value_of is None else value_of(key)
    return None if found is None else dict(json.loads(found))


def address_here() -> str | None:
    """Where the cluster is that runs on this machine; None: none does, or it is not known."""
    without = "the address of a cluster on this machine has to be given"
    read = _part("ray._private.utils", "read_ray_address", without)
    if read is None:
        return None
    found: str | None = read(os.environ.get("RAY_TMPDIR"))
    return found


def meant_by(host: str) -> str:
    """The address to which Ray goes for a host."""
    without = "a cluster that listens elsewhere than Ray looks is waited for in vain"
    resolve = _part("ray._private.services", "resolve_ip_for_localhost", without)
    return host if resolve is None else str(resolve(host))


@contextmanager
def hushed() -> Iterator[None]:
    """Without Ray's page on every process that ended, which it prints even where no logs are wanted, and
    has no setting for: the coordinator says what it means for the job.
    """
    name = "print_to_stdstream"
    printer = _part("ray._private.worker", name, "Ray prints a page for each process that ends")
    if printer is None:
        yield
        return
    worker = import_module("ray._private.worker")
    setattr(worker, name, _nowhere)
    try:
        yield
    finally:
        setattr(worker, name, printer)


def _nowhere(*_: object, **__: object) -> None:
    return
