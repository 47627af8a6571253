"""On a cluster, only the processes that run a module import PyTorch, and they do not import its compiler."""

from __future__ import annotations

import os
import threading

import psutil
import pytest

from tests.conditions import DEADLINE_S
from tests.e2e.jobs import write_job
from tests.more import extra_cases
from tests.ports import free_port
from trilith.cluster.fleet.ray.actors import member_actors
from trilith.cluster.fleet.ray.internals import live_actors
from trilith.cluster.fleet.ray.launch import launch_job
from trilith.cluster.fleet.ray.shipping import JobText
from trilith.job.opening.runtime import ProcessCounts
from trilith.ps.store.resume import ResumeSpec

pytestmark = pytest.mark.system

MODULE = """
import os
import sys

import ray
from torch import nn
from trilith.torch import pairwise_loss

if ray.is_initialized() and os.getpid() != {test_pid}:
    assert ray.get_runtime_context().get_actor_id(), "a Ray task has imported the module"
    assert "torch._dynamo" not in sys.modules, "the compiler has been imported"


class Ranker(nn.Module):
    def __init__(self, shapes):
        super().__init__()
        self.top = nn.LazyLinear(1)

    def forward(self, x):
        return self.top(x.flat)

    def loss(self, logits, labels, slates):
        return pairwise_loss(logits, labels, slates)
"""


def members_with_torch():
    processes = live_actors()
    members = {
        actor.member: psutil.Process(processes[name].pid)
        for name, actor in member_actors("ranker").items()
        if name in processes
    }
    assert {"coordinator", "events", "shard-0.0"} < members.keys()
    return {
        member
        for member, process in members.items()
        if any("libtorch" in region.path for region in process.memory_maps())
    }


@pytest.mark.slow
@pytest.mark.parametrize("deploys", [1, *extra_cases([2])])
def test_only_workers_and_replicas_import_pytorch(cluster, tmp_path, deploys):
    pytest.importorskip("torch")
    module = f"ranker_of_{deploys}_deploys"
    (tmp_path / f"{module}.py").write_text(MODULE.format(test_pid=os.getpid()))
    settings = {
        "job": "ranker",
        "source": {"format": "log", "path": "events/examples"},
        "events": {"listen": f"127.0.0.1:{free_port()}", "path": "events"},
        "join": {"labels": {"click": {"window": "1s"}}},
        "label": {"column": "click"},
        "model": {"kind": "torch", "module": f"{module}:Ranker"},
        "serve": {"listen": f"127.0.0.1:{free_port()}", "impressions": {"item": "item"}},
        "store": {"url": "store"},
    }

    for deploy in range(1, deploys + 1):
        names = ["item", "user"][:deploy]
        features = [{"name": name, "kind": "categorical"} for name in names]
        file = write_job(tmp_path, features=features, **settings)
        job = JobText.read(file, spread=ProcessCounts(), serve=True)

        with launch_job(
            job, cluster.address, wanted=ResumeSpec(), notify=print, step=print, replace=True
        ) as run:
            assert run.wait_until_serving(threading.Event(), lambda _: None, DEADLINE_S)
            assert members_with_torch() == {"worker-0", "replica-0"}
            if deploy < deploys:
                run.detach()
            else:
                run.finish()
