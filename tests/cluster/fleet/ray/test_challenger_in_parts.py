"""On a cluster whose servers have two parts, a challenger takes over without a failed request."""

from contextlib import suppress

import pytest
import ray
from ray.exceptions import RayError

import trilith
from tests.cluster.fleet.ray.served_job import served_job
from tests.conditions import DEADLINE_S, until
from tests.e2e.parted_models import (
    DELETED_USER,
    ITEMS,
    Job,
    assert_user_is_deleted,
    categorical,
    checked_traffic,
)
from tests.e2e.served_models import is_ready
from trilith.cluster.fleet.ray.actors import find_actor, find_coordinator
from trilith.cluster.fleet.ray.names import member_name
from trilith.serving.client import PredictClient
from trilith.serving.client.service_client import RetrySettings
from trilith.serving.errors import NoReplicaError

# On a very busy machine, a read from the other part can miss its deadline, so the client retries as usual.
ROUNDS = RetrySettings().rounds


def restart_coordinator_and_part(addresses, scores):
    """Kill the coordinator under traffic, and then the only replica of part 2/2."""
    with checked_traffic(addresses, scores, ROUNDS) as traffic:
        coordinator = find_coordinator("champion")
        ray.kill(coordinator, no_restart=False)
        assert set(traffic.next(200)) == {"challenger"}

    replica = find_actor(member_name("champion", "replica-1"))

    def process_id():
        with suppress(RayError):
            return ray.get(replica.hello.remote(), timeout=DEADLINE_S).process

    killed = process_id()
    ray.kill(replica, no_restart=False)
    until(lambda: process_id() not in (None, killed))
    with PredictClient(addresses[0], timeout_s=DEADLINE_S) as client:

        def responding_model():
            with suppress(NoReplicaError):
                return client.predict({"user": 1}, ITEMS).model

        models = []
        until(lambda: models.append(responding_model()) or models[-1])
        assert models[-1] == "challenger"
        assert_user_is_deleted(client, "challenger", scores["challenger"])
    with checked_traffic(addresses[0], scores, ROUNDS) as traffic:
        assert set(traffic.next(200)) == {"challenger"}


@pytest.mark.slow
@pytest.mark.parametrize("has_kills", [False, pytest.param(True, marks=pytest.mark.more)])
def test_a_challenger_is_added_gets_half_of_the_traffic_and_is_promoted(
    cluster, tmp_path, has_kills
):
    champion = Job.write(
        tmp_path,
        "champion",
        cluster={"encrypt": True, "start_timeout": "5m"},
        train={"grain": "batch"},
    )
    challenger = Job.write(
        tmp_path,
        "challenger",
        features=categorical("item", "user"),
        model={"kind": "fm", "dim": 4},
        train={"shards": 2},
    )
    scores = {"champion": champion.train(1), "challenger": challenger.train(2)}
    trained = trilith.load(challenger.file).embeddings("user").to_pydict()

    with served_job(cluster, champion.file) as admin:
        until(lambda: [replica.ready for replica in admin.status().replicas] == [True, True])
        addresses = [replica.address for replica in admin.status().replicas]
        with (
            PredictClient(addresses, timeout_s=DEADLINE_S) as client,
            checked_traffic(addresses, scores, ROUNDS) as traffic,
        ):
            traffic.wait_for("champion")
            admin.forget("user", [str(DELETED_USER)])
            admin.add_model(challenger.source, 0.5, new_columns=False)
            until(lambda: is_ready(admin, "challenger"))
            # Half of the hashed request IDs, within six standard deviations.
            assert 140 <= traffic.next(400).count("challenger") <= 260
            for name, before in scores.items():
                assert_user_is_deleted(client, name, before)

            admin.promote("challenger", max_behind_s=1e12)
            assert set(traffic.next(40)) == {"challenger"}
            assert_user_is_deleted(client, "live", scores["challenger"])

            embeddings = dict(zip(trained["id"], trained["embedding"], strict=True))
            kept = [user for user in embeddings if int(user) != DELETED_USER]
            served = client.lookup("user", kept).embeddings.tolist()
            assert served == [embeddings[user] for user in kept]

        if has_kills:
            restart_coordinator_and_part(addresses, scores)
