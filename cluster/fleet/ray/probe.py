"""Check that every cluster machine has the right code and Python version, and can reach the store."""

from __future__ import annotations

import platform
from typing import TYPE_CHECKING, Any

from trilith.base.fingerprint import code_fingerprint, format_fingerprint
from trilith.cluster.errors import NodeFault, UnfitNodesError
from trilith.cluster.fleet.ray import node_check
from trilith.ps.store.identity import ensure_identity, read_identity
from trilith.ps.store.opening import open_location

if TYPE_CHECKING:
    from collections.abc import Mapping

    from trilith.base.clock import Clock

# Machines get at least this long, because a short cluster.start_timeout is meant for missing resources.
PROBE_S = 30.0


def check_nodes(store: str, clock: Clock, timeout_s: float) -> int:
    """Check all machines in parallel and return their number. Initializes the store if it is new.

    Raises UnfitNodesError for all failing machines, or StoreError or SpecError for this machine's store
    access.
    """
    import ray
    from ray import cloudpickle
    from ray.exceptions import GetTimeoutError, RayError
    from ray.util.scheduling_strategies import NodeAffinitySchedulingStrategy

    created_us, timeout_s = _ensure_store_created_us(store, clock), max(timeout_s, PROBE_S)
    cloudpickle.register_pickle_by_value(node_check)
    try:
        task = ray.remote(num_cpus=0, max_retries=0)(node_check.describe_node)
        requested = {
            task.options(
                scheduling_strategy=NodeAffinitySchedulingStrategy(node["NodeID"], soft=False)
            ).remote(store): node
            for node in ray.nodes()
            if node["Alive"]
        }
        ready, late = ray.wait([*requested], num_returns=len(requested), timeout=timeout_s)
    finally:
        cloudpickle.unregister_pickle_by_value(node_check)
    faults = [
        NodeFault(
            node_name(requested[ref]),
            f"no response in {timeout_s:g} s; check that it is alive, or raise cluster.start_timeout",
        )
        for ref in late
    ]
    for ref in late:
        ray.cancel(ref, force=True)
    for ref in ready:
        name = node_name(requested[ref])
        try:
            response = ray.get(ref, timeout=PROBE_S)
        except (RayError, GetTimeoutError) as error:
            faults.append(NodeFault(name, f"cannot be checked: {first_line(error)}"))
            continue
        faults += [NodeFault(name, fault) for fault in _node_faults(response, store, created_us)]
    if faults:
        raise UnfitNodesError(sorted(faults, key=str))
    return len(requested)


def node_name(node: Mapping[str, Any]) -> str:
    name, address = node.get("NodeName") or "", node["NodeManagerAddress"]
    host = node.get("NodeManagerHostname") or address
    return f"{name if name and name != address else host} ({address})"


def first_line(error: BaseException) -> str:
    """Return the first line of an error message, without Ray's traces."""
    lines = [line for line in str(error).splitlines() if line.strip()]
    return lines[0].strip() if lines else type(error).__name__


def _ensure_store_created_us(store: str, clock: Clock) -> int | None:
    location = open_location(store)
    ensure_identity(location, clock.now_us())
    identity = read_identity(location)
    return None if identity is None else identity.created_us


def _node_faults(response: Mapping[str, Any], store: str, created_us: int | None) -> list[str]:
    python = platform.python_version()
    if response["python"].split(".")[:2] != python.split(".")[:2]:
        return [
            (
                f"runs Python {response['python']}, but this machine runs {python}; install the same version "
                "there"
            )
        ]
    if response["trilith_fault"] is not None:
        return [f"trilith cannot be loaded ({response['trilith_fault']}); install the wheel there"]
    if response["fingerprint"] != code_fingerprint():
        other, own = (
            format_fingerprint(response["fingerprint"]),
            format_fingerprint(code_fingerprint()),
        )
        return [
            (
                f"runs different code: {other}, but this machine runs {own}. Install the same wheel on "
                "every machine"
            )
        ]
    if response["store_fault"] is not None:
        return [f"cannot read the store {store} ({response['store_fault']})"]
    if response["store"] != created_us:
        found = "nothing" if response["store"] is None else "another store"
        advice = "use a shared folder, or a URL that every machine can reach"
        return [f"finds {found} at {store}, where this machine has the job's store; {advice}"]
    return []
