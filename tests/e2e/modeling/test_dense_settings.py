"""Jobs with dense.clip_norm, dense.weight_decay and dense.warm_up_steps."""

from threading import get_ident

import numpy as np
import pytest

from tests.cluster.recipes import run
from tests.e2e.jobs import TORCH
from tests.e2e.shop import ITEM, USER, open_job_store, records, shop_job, train
from tests.e2e.training.test_sliced_dense import DEEP, dense_in, served_dense, sliced_in
from trilith.job import load_job
from trilith.job.errors import JobFileError
from trilith.job.planner import resolve_job_config
from trilith.ps.dense import slices

pytestmark = pytest.mark.system

DENSE = {"clip_norm": 0.05, "weight_decay": 0.5, "warm_up_steps": 7}
MODULE = """
from torch import nn


class Net(nn.Sequential):
    def __init__(self, shapes):
        super().__init__(nn.Linear(1, 4), nn.Tanh(), nn.LayerNorm(4), nn.Linear(4, 1))
        self[0].bias.requires_grad_(False)

    def forward(self, x):
        return super().forward(x.numbers)[:, 0] + 0 * x.linear
"""


def job_of(folder, count, store="store", dense=DENSE, **train_keys):
    keys = {"features": [USER, ITEM], "model": DEEP, "dense": dense, "store": {"url": store}}
    return shop_job(folder, records(count), train={"batch_size": 50, **train_keys}, **keys)


def counted_batches(job, *options):
    result = run("train", job, *options)
    assert result.exit_code == 0, result.output
    return served_dense(job)["warm_up_steps"][0]


def test_a_module_trains_as_in_a_pytorch_loop(tmp_path):
    torch = pytest.importorskip("torch", reason="the extra torch is not installed")
    (tmp_path / "clipped_net.py").write_text(MODULE)
    job = shop_job(
        tmp_path,
        shown := records(600),
        features=[USER, {"name": "age", "kind": "numeric", "scale": 1}],
        model={"kind": "torch", "module": "clipped_net:Net"},
        dense=DENSE | {"optimizer": {"kind": "adam", "learning_rate": 0.05}},
        train={"batch_size": 50, "initial_bias": 0, "shards": 2},
    )
    nn, shapes = torch.nn, resolve_job_config(load_job(job)).make_model().dense_shapes()
    net = nn.Sequential(nn.Linear(1, 4), nn.Tanh(), nn.LayerNorm(4), nn.Linear(4, 1))
    net[0].bias.requires_grad_(False)
    for name, parameter in net.named_parameters():
        parameter.data = torch.tensor(shapes[f"module.{name}"].initial)
    optimizer = torch.optim.AdamW(net.parameters(), lr=0.05, weight_decay=0.5)
    schedule = torch.optim.lr_scheduler.LinearLR(optimizer, 1 / 7, total_iters=6)
    for batch in torch.tensor([[row["age"], row["click"]] for row in shown]).float().split(50):
        optimizer.zero_grad()
        nn.functional.binary_cross_entropy_with_logits(net(batch[:, :1]), batch[:, 1:]).backward()
        nn.utils.clip_grad_norm_(net.parameters(), 0.05)
        optimizer.step()
        schedule.step()
    train(job)
    actual = served_dense(job)
    for name, parameter in net.named_parameters():
        np.testing.assert_allclose(actual[f"module.{name}"], parameter.tolist(), atol=1e-5)


def test_buffers_and_running_means_are_not_affected(tmp_path):
    pytest.importorskip("torch", reason="the extra torch is not installed")
    train(job := shop_job(tmp_path, records(200), model=TORCH, dense=DENSE))
    actual = served_dense(job)
    assert actual["buffer.layers.1.num_batches_tracked"] == [1, 4]
    assert actual["base_rate"][0] == 200


def test_restarts_resharding_and_replay_during_warm_up_change_no_weight(tmp_path, monkeypatch):
    train(job_of(tmp_path, 450, "whole"))
    monkeypatch.setattr(slices, "MIN_SLICED_SIZE", 16)
    for count, shards in ((100, 2), (200, 3)):
        train(job := job_of(tmp_path, count, shards=shards))
    epoch = open_job_store(job).manifest.at.epoch
    train(job_of(tmp_path, 300, dense={"warm_up_steps": 100}, shards=3))
    assert counted_batches(job_of(tmp_path, 450, shards=3), "--from", epoch) == 9
    assert sliced_in(tmp_path / "store")
    assert dense_in(tmp_path / "store") == dense_in(tmp_path / "whole")


def test_warm_up_can_be_added_removed_and_reset(tmp_path):
    train(job_of(tmp_path, 100, dense={}))
    assert counted_batches(job_of(tmp_path, 250)) == 3
    assert counted_batches(job_of(tmp_path, 300, dense={})) == 3
    assert counted_batches(job_of(tmp_path, 350), "--reset", "warm_up_steps") == 1


def test_warm_up_counts_the_batches_of_all_workers(tmp_path):
    job, sizes = job_of(tmp_path, 600, workers=2, active_workers="all", shards=2), []
    train(job, on_batch=lambda _, batch, __: sizes.append((get_ident(), batch.size)))
    assert len({worker for worker, size in sizes if size}) == 2
    assert served_dense(job)["warm_up_steps"][0] == sum(size > 0 for _, size in sizes)


@pytest.mark.parametrize(
    ("dense", "grain", "size"),
    [
        *(({key: value}, "batch", 64) for key, value in DENSE.items()),
        ({"weight_decay": 0, "warm_up_steps": 0}, "example", 1_024),
    ],
    ids=str,
)
def test_each_key_selects_batches(tmp_path, dense, grain, size):
    job = shop_job(tmp_path, [], features=[USER, ITEM], model={"kind": "fm"}, dense=dense, train={})
    resolved = resolve_job_config(load_job(job)).train
    assert (resolved.grain, resolved.batch_size) == (grain, size)


@pytest.mark.parametrize(
    ("given", "key"),
    [("weight_decay",) * 2, ("warmup_steps", "warm_up_steps"), ("clip_grad_norm", "clip_norm")],
)
def test_a_key_inside_the_optimizer_is_pointed_to_its_place(tmp_path, given, key):
    with pytest.raises(JobFileError, match=f"set dense.{key}"):
        load_job(job_of(tmp_path, 0, dense={"optimizer": {"kind": "adam", given: 1}}))
