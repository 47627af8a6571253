"""DIN with two labels and its own loss, in the closed loop on a cluster."""

import json
import random
import shutil
import signal
from pathlib import Path

import numpy as np
import pyarrow.parquet as pq
import pytest
from typer.testing import CliRunner

import trilith
from tests.conditions import until
from tests.e2e.exported import export, exported_predict
from tests.e2e.jobs import write_job
from tests.e2e.processes import start
from tests.e2e.shop import open_job_store
from tests.faults.closed_loop import wait_ready
from tests.faults.cluster.machines import kill, pid_of
from tests.ports import free_port
from trilith.cli.app import app
from trilith.cluster.admin.client import AdminClient
from trilith.cluster.fleet.ray.connect import connect_to_cluster
from trilith.serving.requests import row_wise_request

__all__ = ["start"]

MODULE = """
class PairwiseDin(Din):
    loss = TwoTasks.loss
"""
CANDIDATES = [{"video": f"v{n}"} for n in range(4)]
CONTEXT = {"device": "tv", "watched": ["v1", None, "v9", "new"], "shares": [1.0, 0.0, 0.5, 0.25]}
REQUESTS = 40


def din_job(folder, serve, events, admin):
    shutil.copy(Path(__file__).parents[4] / "examples/rankers.py", folder / "own_din.py")
    with (folder / "own_din.py").open("a") as file:
        file.write(MODULE)
    arguments, window = {"item": "video", "sequence": "watched"}, {"window": "2s"}
    return write_job(
        folder,
        job="din",
        source={"format": "log", "path": "events/examples"},
        events={"listen": events, "path": "events"},
        join={"labels": {"click": window, "like": window}, "lateness": "1s", "idle": "2s"},
        labels=[{"column": "click"}, {"column": "like"}],
        features=[
            {"name": "device", "kind": "categorical", "table": "small"},
            {"name": "video", "kind": "categorical"},
            {"name": "watched", "kind": "sequence", "of": "video", "last": 8, "weights": "shares"},
        ],
        model={"kind": "torch", "module": "own_din:PairwiseDin", "arguments": arguments},
        tables={"small": {"dim": 2}},
        dense={"clip_norm": 1.0, "warm_up_steps": 3},
        train={"batch_size": 16},
        serve={"listen": serve, "sync_interval": "200ms", "impressions": {"item": "video"}},
        admin={"listen": admin},
        store={"url": "store"},
        cluster={"shards": 2, "standbys": 0},
    )


def send_traffic(client, seed):
    """Send requests whose users all click v0 and v1, and like v1."""
    rng = random.Random(seed)  # noqa: S311
    for _ in range(REQUESTS):
        watched = [f"v{rng.randrange(12)}" for _ in range(rng.randrange(12))]
        context = {"device": "tv", "watched": watched, "shares": [rng.random() for _ in watched]}
        response = client.predict(context, CANDIDATES)
        for video, action in (("v0", "click"), ("v1", "click"), ("v1", "like")):
            client.feedback(response, video, action)
    client.flush()


@pytest.mark.more
def test_predictions_agree_after_a_killed_shard_and_a_rollback(cluster, tmp_path, start):
    serve, events, address = (f"127.0.0.1:{free_port()}" for _ in range(3))
    job, per_round = din_job(tmp_path, serve, events, address), REQUESTS * len(CANDIDATES)
    server = start("serve", job, "--cluster", cluster.address, "--plain", deadline_s=600)
    server.wait_for(f"serving .*{serve}")
    wait_ready(serve)
    probe = row_wise_request(CONTEXT, CANDIDATES)
    probe.dry_run = True
    with (
        trilith.Client(serve, events=events, timeout_s=30) as client,
        trilith.PredictClient(serve, timeout_s=30) as predictions,
        AdminClient(address) as admin,
    ):

        def predict():
            heads = predictions.send(probe).heads
            return np.column_stack([head.scores for head in heads]).tolist()

        def settle(rounds, name):
            until(lambda: admin.status().examples == rounds * per_round, "all is trained on")
            epoch = admin.create_snapshot(name).epoch
            until(lambda: min(admin.status().replicas[0].epochs) >= epoch, "it is served")
            return epoch, predict()

        send_traffic(client, 1)
        epoch, before = settle(1, "before")
        generation = admin.status().shards[0].generation
        send_traffic(client, 2)
        with connect_to_cluster(cluster.address):
            kill(pid_of("din", "shard-0.0"))
        send_traffic(client, 3)
        assert settle(3, "killed")[1] != before
        assert admin.status().shards[0].generation > generation
        admin.pause("training")
        admin.rollback(epoch, {}, dry_run=False)
        until(lambda: predict() == before, "the earlier model is served")
        admin.resume("training")
        served = np.array(settle(3, "replayed")[1])
    code, _, rest = server.end(signal.SIGTERM)
    assert code == 0, rest
    assert sum(open_job_store(job).manifest.positions.values()) == 3 * per_round
    assert (served > 0.5).tolist() == [[True, False], [True, True], [False] * 2, [False] * 2]

    rows, log, out = (
        [CONTEXT | own for own in CANDIDATES],
        tmp_path / "in.jsonl",
        tmp_path / "out.parquet",
    )
    log.write_text("\n".join(map(json.dumps, rows)))
    result = CliRunner().invoke(app, ["score", str(job), str(log), "--out", str(out)])
    assert result.exit_code == 0, result.output
    scored = pq.read_table(out, columns=["prediction_click", "prediction_like"])
    np.testing.assert_allclose(np.column_stack(scored.columns), served, atol=1e-5)
    assert export(job, "--format", "onnx", "--job", job).exit_code == 0
    np.testing.assert_allclose(exported_predict(job)(rows), served, atol=1e-5)
