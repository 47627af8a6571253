"""Optimizers of different kinds may take turns on one embedding, and each keeps its state."""

from __future__ import annotations

import copy
import itertools
from functools import partial

import pytest

torch = pytest.importorskip("torch")

from torch import optim  # noqa: E402

from tests.torch.test_embedding import SGD, N, Pair, plain_step, train  # noqa: E402
from trilith.torch import Embedding  # noqa: E402

pytestmark = pytest.mark.filterwarnings("ignore:Sparse invariant checks")

ADAGRAD = partial(optim.Adagrad, lr=0.1, lr_decay=0.1, initial_accumulator_value=0.3)


def check_turns(pair, kinds, **options):
    turns = {
        module: itertools.cycle([make(module.parameters()) for make in kinds])
        for _, module, _ in pair.sides
    }
    pair.check(lambda loss, module, _: plain_step(loss, module, next(turns[module])), **options)


def test_sparse_optimizers_in_turn_match_pytorch():
    check_turns(Pair(), [partial(optim.SparseAdam, lr=0.1), SGD, ADAGRAD], steps=15)


def test_optimizers_with_weight_decay_in_turn_match_pytorch():
    kinds = [partial(optim.AdamW, lr=0.1), partial(SGD, momentum=0.9, weight_decay=0.1), ADAGRAD]
    check_turns(Pair(sparse=False), kinds, steps=9, rows=lambda: torch.randperm(N))


@pytest.mark.parametrize("cause", ["expiry", "assign"])
def test_a_new_row_inherits_the_state_of_no_optimizer(cause):
    module = Embedding(1, init_std=0, ttl_steps=2)
    adagrad, sgd = optim.Adagrad(module.parameters(), lr=1.0), SGD(module.parameters(), lr=0.0)
    train(module, [1], [1], optimizer=adagrad)
    if cause == "expiry":
        train(module, [2], [2], [2], optimizer=sgd)
    else:
        train(module, [2], optimizer=sgd)
        module.assign([1], [[0.0]])
    train(module, [1], optimizer=sgd)
    train(module, [1], optimizer=adagrad)
    assert module(1).item() == pytest.approx(-1.0)


def test_turns_resume_bit_identically_and_free_the_state_of_expired_ids():
    def run(module, steps):
        optimizers = [optim.Adam(module.parameters(), lr=0.1), ADAGRAD(module.parameters())]
        for step in steps:
            ids = [str(one) for one in (step, step, step - 1, step - 2)]
            train(module, ids, optimizer=optimizers[step % 2])

    module = Embedding(2, min_count=2, filter_size=1024, ttl_steps=3)
    resumed = copy.deepcopy(module)
    run(module, range(7))
    resumed.load_state_dict(module.state_dict())
    for one in (module, resumed):
        run(one, range(7, 128))
    torch.testing.assert_close(resumed.state_dict(), module.state_dict(), atol=0, rtol=0)
    (spare,) = module._storage.spares.values()
    assert 0 < len(spare.table) <= len(module._storage.table) < 20
