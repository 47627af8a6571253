"""A serving PyTorch job gains a feature with `serve --replace`, and returns to its old features. No request fails."""

from __future__ import annotations

import shutil
import signal
import time
from concurrent.futures import ThreadPoolExecutor

import pytest

from tests.cluster.fleet.running import TIMEOUT_S
from tests.e2e.processes import start
from tests.e2e.shop import (
    BRAND,
    ITEM,
    PRICE,
    USER,
    item_attributes,
    open_job_store,
    records,
    shop_job,
    train,
)
from tests.faults.closed_loop import wait_ready
from tests.job.changes.versions import Version
from tests.ports import free_port
from trilith.serving.client import PredictClient

__all__ = ["start"]


@pytest.mark.more
@pytest.mark.system
@pytest.mark.timeout(600)
def test_a_serving_module_gains_a_feature_and_is_rolled_back(cluster, tmp_path, start) -> None:
    modules = pytest.importorskip("tests.model.changing_modules")
    shutil.copy(modules.__file__, tmp_path / "deployed.py")
    address, old = f"127.0.0.1:{free_port()}", [USER, ITEM, PRICE]
    model = {"kind": "torch", "module": "deployed:Dcn", "raw_logits": True, "served_by": "torch"}

    def write(features):
        return shop_job(
            tmp_path, records(400), features=features, model=model, serve={"listen": address}
        )

    def deploy(features, *options):
        command = "serve", write(features), "--cluster", cluster.address, "--plain", *options
        return start(*command, deadline_s=4 * TIMEOUT_S)

    train(job := write(old))
    epoch = open_job_store(job).manifest.at.epoch
    deploy(old).wait_for(address)
    wait_ready(address)
    with PredictClient(address, timeout_s=TIMEOUT_S) as client, ThreadPoolExecutor(1) as reader:

        def predict():
            items = [*map(item_attributes, range(9))]
            return [*client.predict({"user": 1}, items, ignore_unknown_features=True).probabilities]

        expected = predict()
        assert max(expected) - min(expected) > 1e-3
        for features, options in (([BRAND, *old], ()), (old, ("--from", str(epoch)))):
            run = deploy(features, "--replace", *options)
            taken_over = reader.submit(run.wait_for, "the new replicas have taken over")
            while not taken_over.done():
                assert predict() == pytest.approx(expected, abs=1e-5)
                time.sleep(0.05)
            taken_over.result()
            assert predict() == pytest.approx(expected, abs=1e-5)
            stored = open_job_store(job).manifest.description.features
            assert {feature.name for feature in stored} == {keys["name"] for keys in features}
    code, _, rest = run.end(signal.SIGTERM)
    assert code == 0, rest


@pytest.mark.more
@pytest.mark.system
@pytest.mark.timeout(600)
def test_a_harmful_deploy_leaves_the_job_running_unless_it_has_consent(
    cluster, tmp_path, start
) -> None:
    address = f"127.0.0.1:{free_port()}"
    keys = {"store": {"url": "../store"}, "serve": {"listen": address}}
    version = Version({"kind": "fm"}, labels=("click",), keys=keys)
    job = version.write(tmp_path / "trained")
    edited = version.without("item").write(tmp_path / "edited")

    def run(*command):
        options = "--cluster", cluster.address, "--plain", "--workers", "2", "--shards", "2"
        return start(*command, *options, deadline_s=4 * TIMEOUT_S)

    def spread_of_items():
        with PredictClient(address, timeout_s=TIMEOUT_S) as client:
            items = [{"item": 0}, {"item": 11}]
            worst, best = client.predict({}, items, ignore_unknown_features=True).probabilities
        return best - worst

    assert run("train", job, "--no-report").end()[0] == 0
    run("serve", job).wait_for(address)
    wait_ready(address)

    code, _, errors = run("serve", edited, "--replace").end()
    assert code == 2
    assert "raises the log loss of click" in errors
    assert spread_of_items() > 0.5

    accepted = run("serve", edited, "--replace", "--accept-change")
    accepted.wait_for("the new replicas have taken over")
    assert spread_of_items() == 0
    assert accepted.end(signal.SIGTERM)[0] == 0
