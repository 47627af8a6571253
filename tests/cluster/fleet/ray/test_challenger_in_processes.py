"""On a cluster whose server has two processes, a challenger takes over, and survives the restart of the replica."""

from contextlib import suppress

import pytest
import ray
from ray.exceptions import RayError

from tests.cluster.fleet.ray.served_job import served_job
from tests.conditions import DEADLINE_S, until
from tests.e2e.parted_models import (
    DELETED_USER,
    SERVE,
    Job,
    assert_user_is_deleted,
    checked_traffic,
)
from tests.e2e.served_models import is_ready
from trilith.cluster.fleet.ray.actors import find_actor
from trilith.cluster.fleet.ray.names import member_name
from trilith.serving.client import PredictClient


def restart_replica():
    """Kill the replica, and return the address of its replacement once that is ready."""
    replica = find_actor(member_name("champion", "replica-0"))

    def heartbeat():
        return ray.get(replica.hello.remote(), timeout=DEADLINE_S)

    def is_replaced():
        with suppress(RayError):
            current = heartbeat()
            return current.process != killed and current.status.ready and current.status.address

    killed = heartbeat().process
    ray.kill(replica, no_restart=False)
    until(is_replaced)
    return heartbeat().status.address


@pytest.mark.system
@pytest.mark.more
def test_a_challenger_is_promoted_and_restored(cluster, tmp_path):
    champion = Job.write(
        tmp_path,
        "champion",
        serve=SERVE | {"parts": 1, "processes": 2},
        cluster={"start_timeout": "5m", "hang_timeout": "5m"},
        train={"grain": "batch"},
    )
    challenger = Job.write(tmp_path, "challenger", model={"kind": "fm", "dim": 4})
    scores = {"champion": champion.train(1), "challenger": challenger.train(2)}

    with served_job(cluster, champion.file) as admin:
        until(lambda: [replica.ready for replica in admin.status().replicas] == [True])
        with checked_traffic(admin.status().replicas[0].address, scores) as traffic:
            admin.forget("user", [str(DELETED_USER)])
            admin.add_model(challenger.source, 0.5, new_columns=False)
            until(lambda: is_ready(admin, "challenger"))
            assert set(traffic.next(100)) == {"champion", "challenger"}
            admin.promote("challenger", max_behind_s=1e12)
            assert set(traffic.next(40)) == {"challenger"}

        address = restart_replica()
        with checked_traffic(address, scores) as traffic:
            traffic.next(40)
            assert set(traffic.labels) == {"challenger"}
        with PredictClient(address, timeout_s=DEADLINE_S) as client:
            for name, trained in scores.items():
                assert_user_is_deleted(client, name, trained)
