"""`trilith warm-up` builds a kernel folder from only a job file, and a job with that folder compiles nothing."""

from __future__ import annotations

import json
import os
import re
import shutil
import signal
import subprocess
import sys
from contextlib import contextmanager
from typing import TYPE_CHECKING

import pytest

from tests.conditions import until
from tests.e2e.closed_loop.test_closed_loop import LOOP
from tests.e2e.jobs import write_job
from tests.e2e.processes import ROOT, start
from tests.e2e.shop import FEATURES, USER, item_attributes, shop_job, train
from tests.more import extra_cases
from tests.web import DEADLINE_S, Web
from trilith import Client
from trilith.base.jit.decorators import CALLS
from trilith.base.jit.signatures import all_kernels, signatures_of
from trilith.job.ahead.standalone_plan import load_standalone_plan
from trilith.job.errors import JobFileError
from trilith.ps.store.catalog import CheckpointCatalog
from trilith.ps.store.opening import open_location

if TYPE_CHECKING:
    from pathlib import Path

__all__ = ["start"]

SHOP = {
    **LOOP,
    "features": [*FEATURES, {"name": "user_x_brand", "kind": "cross", "of": ["user", "brand"]}],
    "statistics": "auto",
    "serve": {
        **LOOP["serve"],
        "http": "127.0.0.1:0",
        "notice": "0s",
        "impressions": {"item": "item"},
        "recommend": {"item": "item"},
    },
    "store": {"url": "store"},
}
ITEMS = [item_attributes(item) for item in range(4)]
# Start a new interpreter instead of forking, because TRILITH_KERNELS is read when kernels are imported.
TRILITH = [sys.executable, "-m", "trilith"]


def warm_up(*arguments: object) -> dict:
    command = [*TRILITH, "warm-up", "--json", *map(str, arguments)]
    done = subprocess.run(command, capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stderr
    return json.loads(done.stdout)


@contextmanager
def served(job: Path, said: Path, **environment: str):
    """Start a server, yield its HTTP and gRPC clients once it is ready, and check that it exits cleanly."""
    command = [*TRILITH, "serve", job, "--plain"]
    with (
        said.open("w") as log,
        subprocess.Popen(
            command, stderr=log, cwd=job.parent, env=os.environ | environment
        ) as process,
    ):
        try:
            until(lambda: "Ctrl-C stops" in said.read_text() or process.poll() is not None)
            assert process.poll() is None, said.read_text()
            web = Web(re.search(r"serving HTTP at (\S+)", said.read_text())[1])
            until(lambda: web.status("/readyz") == 200)
            target = re.search(r"serving small on (\S+:\d+)", said.read_text())[1]
            with Client([target], timeout_s=DEADLINE_S) as client:
                yield web, client
            process.send_signal(signal.SIGTERM)
            assert process.wait(DEADLINE_S) == 0, said.read_text()
        finally:
            process.kill()


def show_and_click(web: Web, client: Client) -> list[str]:
    """Send a request and a click, and return recommendations. They are empty until training has synced."""
    response = web.ask("/v1/predict", {"context": {"user": "u1"}, "candidates": ITEMS}).body
    click = {"request_id": response["request_id"], "item": "i1", "action": "click"}
    assert web.ask("/v1/feedback", click).status == 200
    assert len(client.predict({"user": 2}, ITEMS).probabilities) == len(ITEMS)
    return web.ask("/v1/recommend", {"context": {"user": "u3"}, "k": 2}).body.get("items")


@pytest.mark.system
@pytest.mark.parametrize(
    ("kind", "is_image"),
    [("fm", False), *extra_cases([("logistic", False), ("dcn", False), ("deepfm", True)])],
)
def test_a_job_with_precompiled_kernels_compiles_nothing(
    tmp_path: Path, kind: str, is_image: bool
) -> None:
    """With `is_image`, compile all kernels for other CPUs too, which takes minutes. --native reuses the cache."""
    job = write_job(tmp_path, **SHOP, model={"kind": kind})
    made = warm_up(*([] if is_image else [job, "--native"]), "--out", tmp_path / "made")
    assert made["kernels"] == made["added"] > 90
    assert (made["target"] in ("x86-64-v3", "generic")) == is_image
    assert {path.name for path in tmp_path.iterdir()} == {"job.yaml", "made"}
    # The folder must work at another path, and with other modification times.
    folder = shutil.copytree(tmp_path / "made", tmp_path / "kernels", copy_function=shutil.copyfile)
    shutil.rmtree(tmp_path / "made")
    files = sorted(folder.iterdir())
    log, cache = tmp_path / "said", tmp_path / "cache"
    environment = {"TRILITH_KERNELS": str(folder), "NUMBA_CACHE_DIR": str(cache)}
    if is_image:  # it must also work with another installation of Trilith
        ignored = shutil.ignore_patterns("__pycache__")
        shutil.copytree(ROOT / "trilith", tmp_path / "lib" / "trilith", ignore=ignored)
        environment["PYTHONPATH"] = str(tmp_path / "lib")
    for _ in range(2 if is_image else 1):  # the second run resumes from the store
        with served(job, log, **environment) as (web, client):
            until(lambda: show_and_click(web, client), "items are recommended")
        assert "TRILITH_KERNELS" not in log.read_text()
    assert (
        CheckpointCatalog(open_location(str(tmp_path / "store"))).newest_intact().has_trained_model
    )
    # If numba had compiled a kernel, it would have created the cache folder.
    assert not cache.exists()
    assert sorted(folder.iterdir()) == files


@pytest.mark.system
def test_precompiled_signatures_cover_every_kernel_call(tmp_path: Path) -> None:
    """This covers training and all earlier tests of this process. Declare a missing call with `with_signature`."""
    train(shop_job(tmp_path, features=[USER], model={"kind": "logistic"}))
    kernels = all_kernels()
    assert CALLS.keys() <= {*kernels.values()}
    assert kernels["model.kernels.fids.integers_to_fids"].signatures
    for name, kernel in kernels.items():
        assert {*kernel.signatures} <= {*signatures_of(name)}, name


def test_standalone_plan_loads_without_data_store_broker_or_secrets(tmp_path: Path) -> None:
    sasl = {"username": "shop", "password": "${NO_PASSWORD}"}
    job = write_job(
        tmp_path,
        source={"format": "kafka", "servers": "${NO_BROKER}", "topic": "clicks", "sasl": sasl},
        label={"column": "click"},
        model={"kind": "${NO_KIND:-fm}"},
        store={"url": "${NO_STORE}", "checkpoint_every": "${NO_INTERVAL}"},
        init_from={"store": "${NO_OTHER_STORE}"},
        serve={
            "listen": "127.0.0.1:${NO_PORT}",
            "tokens": [{"env": "NO_TOKEN"}, {"file": "no.token"}],
            "tls": {"cert": "no.crt", "key": "no.key"},
        },
    )
    assert load_standalone_plan(job).shards[0].tables[0].width > 1
    assert list(tmp_path.iterdir()) == [job]


def test_a_job_with_a_base_model_gets_all_kernels(tmp_path: Path) -> None:
    assert load_standalone_plan(write_job(tmp_path, base={"job": "not-there.yaml"})) is None


def test_environment_variable_that_affects_the_model_must_be_set(tmp_path: Path) -> None:
    features = [{"name": "user", "kind": "${NO_KIND}"}]
    with pytest.raises(JobFileError, match="environment variable is not set; set the variable"):
        load_standalone_plan(write_job(tmp_path, features=features))


@pytest.mark.system
def test_exit_codes_for_an_invalid_job_and_an_unwritable_folder(start, tmp_path) -> None:
    job = write_job(tmp_path, model={"kind": "forest"})
    code, out, _ = start("warm-up", job, "--json").end()
    assert (code, json.loads(out)["error"]) == (2, "JobFileError")
    code, _, stderr = start("warm-up", "--out", job / "kernels").end()
    assert (code, "cannot write to" in stderr) == (1, True)
