"""A layer of a million floats is sliced over the shards of a Ray cluster, and served."""

from __future__ import annotations

import shutil
import threading

import pytest

from tests.conditions import until
from tests.e2e import shop
from tests.e2e.training.test_sliced_dense import NEVER, dense_in, sliced_in
from trilith.base.clock import SystemClock
from trilith.cluster.fleet.ray.launch import launch_job
from trilith.cluster.fleet.ray.shipping import JobText
from trilith.job.opening.runtime import ProcessCounts
from trilith.ps.dense import slices as dense_slices
from trilith.ps.store.resume import ResumeSpec
from trilith.serving.client import PredictClient

pytestmark = pytest.mark.more

ASKED = {"user": 1}, [{"item": f"i{number}"} for number in range(9)]


def test_cluster_shards_dense_weights_on_resume_and_matches_one_process(cluster, tmp_path) -> None:
    def job_of(store, count):
        return shop.shop_job(
            tmp_path,
            shop.records(count),
            model={"kind": "deepfm", "dim": 4, "hidden": [1_024, 1_024]},
            train={"batch_size": 50, "grain": "batch", "shards": 2},
            serve={"listen": "127.0.0.1:0", "processes": 2},
            cluster={"staleness": 0},
            admin={"listen": "127.0.0.1:0"},
            store={"url": store},
        )

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(dense_slices, "MIN_SLICED_SIZE", NEVER)
        shop.train(job_of("here", 200))
        shutil.copytree(tmp_path / "here", tmp_path / "there")
        shop.train(here := job_of("here", 600))
    predictor = shop.open_job_store(here).predictor(SystemClock())
    expected = pytest.approx(predictor.predict(shop.query(predictor, *ASKED)).probabilities, 1e-5)

    spread = ProcessCounts(shards=2, workers=1, replicas=1)
    remote = JobText.read(job_of("there", 600), spread=spread, serve=True)
    with launch_job(remote, cluster.address, wanted=ResumeSpec(), notify=print, step=print) as run:

        def addresses():
            return run.monitor(threading.Event(), lambda _: None).serving

        until(addresses, "a replica is there")
        with PredictClient(addresses(), timeout_s=60.0) as client:
            until(lambda: client.get_model().ready, "the replica is ready")
            until(lambda: client.predict(*ASKED).probabilities == expected, "it predicts the same")
        run.finish()
    assert sliced_in(tmp_path / "there") == {"mlp.1.weight"}
    assert dense_in(tmp_path / "there") == dense_in(tmp_path / "here")
