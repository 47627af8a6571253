"""Whether more shards find room on a cluster."""

from __future__ import annotations

import pytest

from trilith.cluster.fleet.ray.capacity import (
    Machine,
    can_place,
    has_autoscaled_nodes,
    placement_wait_reason,
    unplaceable_groups,
)
from trilith.cluster.fleet.ray.node_check import is_fixed_size_cluster
from trilith.cluster.fleet.ray.placement import PlacementRequest
from trilith.job.schema.operator_sections import Apart, ResourcesSection


def placement_requests(
    shards: int, processes: int = 2, apart: Apart = "preferred"
) -> list[PlacementRequest]:
    return [
        PlacementRequest(f"s{n}", f"shard {n}", ResourcesSection(1.0), processes, apart)
        for n in range(shards)
    ]


@pytest.mark.parametrize(
    ("cpus", "shards", "apart", "is_enough"),
    [
        ([2.0], 1, "preferred", True),
        ([1.9], 1, "preferred", False),
        ([2.0], 1, "required", False),
        ([1.0, 1.0], 1, "required", True),
        ([4.0], 2, "preferred", True),
        ([9.0, 1.0], 2, "required", False),  # one machine has at most one of each shard
        ([9.0, 2.0], 2, "required", True),
        ([1.0, 1.0, 2.0], 2, "required", True),
        ([], 1, "preferred", False),
        ([], 0, "preferred", True),
    ],
)
def test_capacity_check_matches_ray_placement(
    cpus: list[float], shards: int, apart: Apart, is_enough: bool
) -> None:
    assert (
        can_place(
            placement_requests(shards, apart=apart),
            {f"m{number}": {"CPU": cpu} for number, cpu in enumerate(cpus)},
        )
        == is_enough
    )


def test_capacity_check_covers_every_resource_type() -> None:
    request = PlacementRequest(
        "s", "shard 2", ResourcesSection(1.0, 100, {"disk": 1.0}), 1, "preferred"
    )
    enough = {"CPU": 1.0, "memory": 100.0, "disk": 1.0}
    assert can_place([request], {"a": enough})
    for name in enough:
        assert not can_place([request], {"a": {**enough, name: 0.5}})
        assert not can_place(
            [request], {"a": {key: value for key, value in enough.items() if key != name}}
        )


def test_job_waits_only_for_resources_that_can_become_free() -> None:
    """free, and held by the job itself, of 4 CPU."""

    def found(free: float, held: float, *, may_grow: bool = False) -> str | None:
        return placement_wait_reason(
            placement_requests(1),
            [Machine({"CPU": 4.0}, {"CPU": free}, {"CPU": held})],
            may_grow=may_grow,
        )

    assert found(2.0, 2.0) == ""
    assert found(1.0, 3.0) is None
    assert "other jobs hold" in (found(1.0, 2.0) or "")
    assert "autoscaler" in (found(1.0, 3.0, may_grow=True) or "")


def test_manually_started_cluster_does_not_count_as_autoscaling() -> None:
    by_hand = {"active_nodes": {"node_9f3a": 1, "node_77": 1}, "pending_nodes": []}
    assert not has_autoscaled_nodes({"autoscaler_report": by_hand})
    assert not has_autoscaled_nodes({"load_metrics_report": {}})
    assert has_autoscaled_nodes({"autoscaler_report": {"active_nodes": {"head": 1}}})
    assert has_autoscaled_nodes(
        {"autoscaler_report": {**by_hand, "pending_nodes": [["10.0.0.1", "worker", "x"]]}}
    )


@pytest.mark.parametrize(
    ("cpus", "apart", "missing"),
    [
        ({"a": 4.0, "b": 1.0}, "preferred", []),
        ({"a": 3.0, "b": 1.5}, "preferred", ["shard 0"]),
        ({"a": 1.0, "b": 4.0}, "preferred", []),
        ({"a": 0.5, "b": 9.0}, "preferred", ["events"]),
        ({"a": 1.0, "b": 4.0}, "required", ["shard 0"]),
        ({"a": 2.0, "b": 3.0}, "required", []),
    ],
)
def test_placements_that_fit_on_no_machine_are_reported_as_missing(
    cpus, apart: Apart, missing: list[str]
) -> None:
    wanted = [
        *placement_requests(1, apart=apart),
        PlacementRequest("w", "workers", ResourcesSection(2.0), 1, "preferred"),
    ]
    free = {node: {"CPU": amount} for node, amount in cpus.items()}
    found = unplaceable_groups(wanted, [("a", "events", ResourcesSection(1.0))], free)
    assert [request.what for request in found] == missing


@pytest.mark.parametrize(
    ("port", "config", "is_fixed"),
    [
        (6379, None, True),  # KubeRay without autoscaling
        (6379, "provider: {type: local, head_ip: a, worker_ips: []}", True),
        (6379, "provider: {type: local, coordinator_address: a}", False),
        (6379, '{"provider": {"type": "aws"}}', False),
        (16379, None, False),  # another cluster's, while this one's runs in another container
    ],
)
def test_only_an_autoscaler_with_a_provider_adds_machines(tmp_path, port, config, is_fixed) -> None:
    words = ["python", "-u", "/lib/ray/autoscaler/v2/monitor.py", f"--gcs-address=192.0.2.1:{port}"]
    if config is not None:
        (tmp_path / "config.yaml").write_text(config)
        words.append(f"--autoscaling-config={tmp_path}/config.yaml")
    log_monitor = ["python", "/lib/ray/_private/log_monitor.py", "--gcs-address=192.0.2.1:6379"]
    for pid, command in enumerate([log_monitor, words, []]):
        (tmp_path / str(pid)).mkdir()
        (tmp_path / str(pid) / "cmdline").write_text("\0".join([*command, ""]))
    assert is_fixed_size_cluster("6379", tmp_path) == is_fixed
