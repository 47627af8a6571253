"""Jobs with several parts or serving processes are replaced under traffic, and no request fails."""

from __future__ import annotations

import signal

import pytest

from tests.conditions import until
from tests.e2e.processes import start
from tests.faults.cluster.test_replace import (
    NEEDS,
    STORE,
    SYNC,
    TAKEN_OVER,
    Finders,
    assert_nothing_is_left,
    ports,
    serve,
    write,
)
from trilith.cluster.admin.client import AdminClient

__all__ = ["ports", "serve", "start", "write"]

pytestmark = [pytest.mark.more, pytest.mark.timeout(1_800)]


def test_the_numbers_of_parts_and_processes_change_without_a_failed_request(serve, write, ports):
    def deploy(size: dict[str, int], **sections):
        write(
            **sections,
            serve={"listen": ports["grpc"], "http": ports["http"], **SYNC, **size},
            cluster={"replicas": 1, "resources": NEEDS | {"replica": {"num_cpus": 0.5}}},
        )
        return serve("--replace")

    def has_ready_replicas(count: int) -> bool:
        with AdminClient(ports["admin"]) as admin:
            replicas = admin.status().replicas
        # The replicas have their configured ports, and have not fallen back to free ones.
        host, _, port = ports["grpc"].rpartition(":")
        addresses = [f"{host}:{int(port) + number}" for number in range(count)]
        return [replica.address for replica in replicas if replica.ready] == addresses

    driver = deploy({"parts": 2})
    driver.wait_for("serving counts on")
    until(lambda: has_ready_replicas(2))
    with Finders(ports, gives_feedback=False) as callers:
        callers.wait_for_responses()
        # The last run starts a new model without the feature `user`, which the callers still send.
        features = [{"name": "item", "kind": "categorical", "column": "item_id"}]
        new_model = {"features": features, "store": STORE | {"url": "elsewhere"}}
        for size, sections in (({"parts": 3}, {}), ({"processes": 2}, new_model)):
            driver = deploy(size, **sections)
            driver.wait_for(TAKEN_OVER)
            assert has_ready_replicas(size.get("parts", 1))
            callers.wait_for_training()
        with AdminClient(ports["admin"]) as admin:
            until(lambda: admin.status().replicas[0].removed_features.get("user_id"))
    assert callers.failures == []
    assert driver.end(signal.SIGTERM)[0] == 0
    assert_nothing_is_left()
