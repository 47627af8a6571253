"""Scenarios that every rank runs on the job of tests/torch/shard_loops.py. Each takes the job's store."""

from __future__ import annotations

import os
import signal
from contextlib import contextmanager
from functools import cache
from pathlib import Path

import numpy as np
import pytest
import torch
import torch.distributed as dist
from torch.nn.parallel import DistributedDataParallel

from tests.conditions import until
from tests.torch.shard_loops import (
    DIM,
    FIRST_S,
    OPTIMIZERS,
    STEP_S,
    STEPS,
    Loop,
    Model,
    assert_same_weights,
)
from trilith.base.errors import ResumeError, SpecError
from trilith.tables.session import TableSession
from trilith.torch import Embedding, connect

# The names of the scenarios for two ranks.
SCENARIOS = []


def scenario(function):
    """Register a function that takes the store and a connection to its untrained tables."""

    def run(store):
        if is_first():
            roll_back(store, first_mark(store))
        dist.barrier()
        with connect(store, timeout_s=60) as tables:
            function(store, tables)
            dist.barrier()

    SCENARIOS.append(function.__name__)
    return run


def is_first():
    return dist.get_rank() == 0


@cache
def first_mark(store):
    with TableSession(store) as session:
        return session.mark()


def roll_back(store, mark):
    with TableSession(store) as session:
        session.restore(mark, force=True)


def from_first(make_value):
    """Call a function on the first rank alone, and return its result on all ranks."""
    values = [make_value() if is_first() else None]
    dist.broadcast_object_list(values)
    return values[0]


def assert_equals_local_run(loop):
    twin = Loop(Model(loop.model.kind), loop.rank_lag_s).wrap().train_until(loop.step)
    assert_same_weights(loop.model, twin.model)


@contextmanager
def resumed_later(store, tables):
    """Train past a checkpoint of the first rank, and yield it with a new loop on a new connection."""
    loop = Loop(Model("adam", tables)).wrap().train_until(4)
    checkpoint = from_first(loop.save)
    loop.train_until(6)
    tables.close()
    with connect(store, timeout_s=60) as later:
        yield Loop(Model("adam", later)), checkpoint


@scenario
def training_equals_that_of_local_embeddings(store, tables):
    untrained = Model("sgd", tables).state_dict()
    for kind in OPTIMIZERS:
        model = Model(kind, tables)
        model.load_state_dict(untrained)
        # The second rank's time expires rows that the first has read.
        assert_equals_local_run(Loop(model, rank_lag_s=STEP_S - 1).wrap().train_until(STEPS))
        dist.barrier()


@scenario
def all_ranks_accumulate_the_same_rows_in_the_same_order(store, tables):
    module = Embedding(DIM, table=tables["sgd_tag"])
    module.set_time(FIRST_S)
    module.assign(range(10), torch.ones(10, DIM))
    wrapper = DistributedDataParallel(module)

    for ids in ([7, 2, 5], [9, 2]) if is_first() else ([5, 8, 1], [0, 7, 3]):
        (wrapper(ids) * torch.tensor(ids)[:, None]).sum().backward()

    grad = module.handle.grad
    assert torch.equal(grad, from_first(lambda: grad))
    assert sorted(grad[:, 0].tolist()) == [0, 0.5, 1.5, 2, 4, 4.5, 5, 7]


@scenario
def all_ranks_save_the_same_state(store, tables):
    loop = Loop(Model("sgd", tables)).wrap().train_until(2)
    mark = loop.wrapper.state_dict()["module.user.mark"]
    assert torch.equal(mark, from_first(lambda: mark))


@scenario
def all_ranks_load_before_wrapping(store, tables):
    with resumed_later(store, tables) as (loop, checkpoint):
        assert_equals_local_run(loop.load(checkpoint).wrap().train_until(8))


@scenario
def all_ranks_load_after_wrapping(store, tables):
    with resumed_later(store, tables) as (loop, checkpoint):
        assert_equals_local_run(loop.wrap().load(checkpoint).train_until(8))


@scenario
def the_first_rank_alone_loads_before_wrapping(store, tables):
    with resumed_later(store, tables) as (loop, checkpoint):
        if is_first():
            loop.load(checkpoint)
        loop.step, optimizer_state = from_first(lambda: (loop.step, loop.optimizer.state_dict()))
        loop.optimizer.load_state_dict(optimizer_state)
        assert_equals_local_run(loop.wrap().train_until(8))


@scenario
def the_first_rank_alone_cannot_load_after_wrapping(store, tables):
    loop = Loop(Model("sgd", tables)).wrap().train_until(2)
    state = loop.model.state_dict()
    loop.train_until(3)
    if is_first():
        loop.model.load_state_dict(state)
    with pytest.raises(SpecError, match="load a checkpoint on every rank or before you wrap"):
        loop.train_until(4)


@scenario
def a_read_that_fails_on_one_rank_raises_on_all(store, tables):
    loop = Loop(Model("adam", tables)).wrap().train_until(3)
    checkpoint = from_first(loop.save)
    loop.train_until(5)

    # The tables change after the first rank has read them, and before the second does.
    if is_first():
        output = loop.wrapper(["user-1"], [[1]])
        roll_back(store, first_mark(store))
    dist.barrier()
    if not is_first():
        output = loop.wrapper(["user-1"], [[1]])
        assert output.isnan().all()
    with pytest.raises(ResumeError):
        output.sum().backward()

    assert_equals_local_run(loop.load(checkpoint).train_until(7))


@scenario
def a_push_that_fails_raises_on_all_ranks(store, tables):
    loop = Loop(Model("sgd", tables)).wrap()
    loop.backward()
    with pytest.raises(SpecError, match=r"tables\.sgd\.optimizer\.kind"):
        torch.optim.Adagrad(loop.model.parameters()).step()
    assert_equals_local_run(loop.train_until(2))


@scenario
def a_read_that_fails_after_the_backward_pass_prevents_the_push(store, tables):
    loop = Loop(Model("sgd", tables)).wrap().train_until(1)
    loop.backward()
    if not is_first():
        tables.session.failure = ResumeError("the read has failed")
    with pytest.raises(ResumeError, match="the read has failed"):
        loop.optimizer.step()
    assert_equals_local_run(loop.train_until(2))


@scenario
def a_rank_may_read_until_it_steps(store, tables):
    loop = Loop(Model("sgd", tables)).wrap().train_until(1)
    loop.backward()
    if not is_first():
        weights = [loop.model.weights() for _ in range(20)]
        np.testing.assert_array_equal(weights[0], weights[-1])
    loop.optimizer.step()


@scenario
def all_ranks_assign_before_and_after_wrapping(store, tables):
    module = Embedding(DIM, table=tables["sgd_tag"])
    module.set_time(FIRST_S)
    module.assign([1], torch.ones(1, DIM))
    if not is_first():
        with pytest.raises(SpecError, match="wrap the model"):
            module([1])

    wrapper = DistributedDataParallel(module)
    module.assign([2], torch.full((1, DIM), 2.0))
    assert wrapper([1, 2])[:, 0].tolist() == [1.0, 2.0]


@scenario
def ranks_without_a_wrapper_cannot_step(store, tables):
    loop = Loop(Model("sgd", tables))
    with pytest.warns(UserWarning, match="not synchronized"):
        loop.backward()
    with pytest.raises(SpecError, match="wrap its model in DistributedDataParallel"):
        loop.optimizer.step()


@scenario
def the_ranks_must_agree_on_the_place_of_a_table(store, tables):
    with pytest.raises(SpecError, match="'on shards' on rank 0, but 'in this process' on rank 1"):
        DistributedDataParallel(Model("sgd", tables if is_first() else None))


# The parts of a run on a cluster. They meet the test through files beside the store.


def wait_for_test(store, point):
    """Tell the test that the loop has reached a point, and wait until it may continue."""
    if is_first():
        Path(store).with_name(f"{point}.reached").touch()
        until(Path(store).with_name(f"{point}.passed").exists, f"the test to pass {point}")


def train_through_a_kill_and_a_reshard_and_die(store):
    loop = Loop(Model("adam", connect(store))).wrap().train_until(3)
    wait_for_test(store, "kill")
    loop.train_until(6)
    wait_for_test(store, "reshard")
    loop.train_until(9)
    wait_for_test(store, "checkpoint")
    loop.train_until(10)

    if is_first():
        Path(store).with_name("checkpoint.pt").write_bytes(loop.save())
    loop.train_until(13)
    dist.barrier()
    os.kill(os.getpid(), signal.SIGKILL)


def resume_and_save_the_weights(store):
    with connect(store) as tables:
        checkpoint = Path(store).with_name("checkpoint.pt").read_bytes()
        loop = Loop(Model("adam", tables)).wrap().load(checkpoint).train_until(STEPS)
        np.save(Path(store).with_name(f"weights-{dist.get_rank()}.npy"), loop.model.weights())
