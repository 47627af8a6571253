"""Check that every cluster machine has the right code and Python version, and can reach the store."""

from __future__ import annotations

import platform
from typing import TYPE_CHECKING, Any

from trilith.base.fingerprint import code_fingerprint, format_fingerprint
from trilith.cluster.errors import NodeFault, UnfitNodesError
from trilith.cluster.fleet.ray import node_check
from trilith.cluster.fleet.ray.internals import usable_nodes
from trilith.ps.store.opening import open_location
from trilith.ps.store.records.identity import (
    ensure_identity,
    marker_fault,
    remove_marker,
    write_marker,
)

if TYPE_CHECKING:
    from collections.abc import Mapping

    from trilith.base.clock import Clock

# Machines get at least this long, because a short cluster.start_timeout is meant for missing resources.
PROBE_S = 30.0
STORE_ADVICE = "set store.url to a shared folder or a URL that every machine can reach, such as s3://bucket/folder"


def check_nodes(store: str, clock: Clock, timeout_s: float) -> list[str]:
    """Check all machines that are not draining, in parallel, and return their node IDs. Initializes the store if it is new.

    This machine writes a marker file to the store, and a task on each machine looks for it there.

    Raises UnfitNodesError for all failing machines, or StoreError or SpecError for this machine's store
    access.
    """
    import ray
    from ray import cloudpickle
    from ray.exceptions import GetTimeoutError, RayError
    from ray.util.scheduling_strategies import NodeAffinitySchedulingStrategy

    timeout_s = max(timeout_s, PROBE_S)
    location = open_location(store)
    ensure_identity(location, clock.now_us())
    marker = write_marker(location)

    cloudpickle.register_pickle_by_value(node_check)
    try:
        task = ray.remote(num_cpus=0, max_retries=0)(node_check.describe_node)
        node_by_ref = {}
        for node in usable_nodes():
            affinity = NodeAffinitySchedulingStrategy(node["NodeID"], soft=False)
            ref = task.options(scheduling_strategy=affinity).remote(store, marker)
            node_by_ref[ref] = node
        ready, late = ray.wait([*node_by_ref], num_returns=len(node_by_ref), timeout=timeout_s)
        # The run that is being replaced may have pruned the marker. A machine that missed it is then not at fault,
        # and each process checks the store again when it starts.
        has_marker = marker_fault(location, marker) is None
    finally:
        remove_marker(location, marker)
        cloudpickle.unregister_pickle_by_value(node_check)

    # Ray lists a machine as alive for several seconds after it has left, and then fails its check. Ignore such machines.
    alive = {node["NodeID"] for node in usable_nodes()}
    node_by_ref = {ref: node for ref, node in node_by_ref.items() if node["NodeID"] in alive}
    faults = [
        NodeFault(
            node_name(node_by_ref[ref]),
            f"no response in {timeout_s:g} s; check that it is alive, or raise cluster.start_timeout",
        )
        for ref in late
        if ref in node_by_ref
    ]
    for ref in late:
        ray.cancel(ref, force=True)

    for ref in node_by_ref.keys() & ready:
        name = node_name(node_by_ref[ref])
        try:
            response = ray.get(ref, timeout=PROBE_S)
        except (RayError, GetTimeoutError) as error:
            faults.append(NodeFault(name, f"cannot be checked: {first_line(error)}"))
            continue
        if fault := _code_fault(response):
            faults.append(NodeFault(name, fault))
        elif has_marker and (fault := response["store_fault"]):
            message = f"does not share the job's store {location.url} ({fault}); {STORE_ADVICE}"
            faults.append(NodeFault(name, message))

    if faults:
        raise UnfitNodesError(sorted(faults, key=str))
    return [node["NodeID"] for node in node_by_ref.values()]


def node_name(node: Mapping[str, Any]) -> str:
    """Return "NAME (ADDRESS)" for an entry of ray.nodes(). NAME is the host name, unless the node was given a name."""
    name = node.get("NodeName") or ""
    address = node["NodeManagerAddress"]
    host = node.get("NodeManagerHostname") or address
    return f"{name if name and name != address else host} ({address})"


def this_node_name() -> str:
    import ray

    here = ray.get_runtime_context().get_node_id()
    return next(node_name(node) for node in ray.nodes() if node["NodeID"] == here)


def first_line(error: BaseException) -> str:
    """Return the first line of an error message, without Ray's traces."""
    lines = [line for line in str(error).splitlines() if line.strip()]
    return lines[0].strip() if lines else type(error).__name__


def _code_fault(response: Mapping[str, Any]) -> str | None:
    python = platform.python_version()
    if response["python"].split(".")[:2] != python.split(".")[:2]:
        return (
            f"runs Python {response['python']}, but this machine runs {python}; install the same version "
            "there"
        )
    if response["trilith_fault"] is not None:
        return f"trilith cannot be loaded ({response['trilith_fault']}); install the wheel there"
    if response["fingerprint"] != code_fingerprint():
        other = format_fingerprint(response["fingerprint"])
        local = format_fingerprint(code_fingerprint())
        return (
            f"runs different code: {other}, but this machine runs {local}. Install the same wheel on "
            "every machine"
        )
    return None
