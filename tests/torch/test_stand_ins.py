"""A gradient changes only the row that produced it."""

from __future__ import annotations

from functools import partial

import pytest

torch = pytest.importorskip("torch")

from torch import nn, optim  # noqa: E402

from tests.torch.test_embedding import SGD, train  # noqa: E402
from trilith.torch import Embedding, EmbeddingBag  # noqa: E402

FILTERED = {"min_count": 2, "filter_size": 64, "seed": 0}


def step(module):
    SGD(module.parameters(), lr=1.0).step()


def stored(**options):
    """Return a module whose ID 1 has the weight 5 since the time 100, and whose other IDs start at 0."""
    module = Embedding(1, init_std=0, **options)
    if "ttl_s" in options:
        module.set_time(100)
    module.assign([1], [[5.0]])
    return module


@pytest.mark.parametrize("make", [SGD, optim.Adagrad, optim.Adam, optim.AdamW])
@pytest.mark.parametrize(
    "kind", [Embedding, *(partial(EmbeddingBag, mode=mode) for mode in ("sum", "mean", "max"))]
)
def test_an_admitted_id_starts_at_its_initial_value(kind, make):
    module = kind(3, padding_idx=0, **FILTERED)
    nn.functional.normalize(module([[1, 0], [1, 2], [0, 0]]), dim=-1).sum().backward()
    make(module.parameters()).step()
    ids, weights = module.export()
    assert ids.tolist() == [1]
    assert torch.equal(weights, Embedding(3, seed=0)([1]))


@pytest.mark.parametrize("factor", [1e12, torch.inf])
def test_clipping_does_not_see_the_gradient_of_an_id_that_is_not_admitted(factor):
    module = Embedding(1, **FILTERED)
    module.assign([1], [[5.0]])
    (module([1, 2])[:, 0] * torch.tensor([2.0, factor])).sum().backward()
    assert nn.utils.clip_grad_norm_(module.parameters(), 10.0) == 2.0
    step(module)
    assert module(1).item() == 3.0


@pytest.mark.parametrize("foreach", [False, True])
def test_only_zero_grad_discards_the_occurrences_of_ids_without_a_gradient(foreach):
    module = Embedding(1, **FILTERED)
    optimizer = SGD(module.parameters(), foreach=foreach)
    module([1, 1]).sum().backward()
    optimizer.zero_grad(set_to_none=False)
    module([2, 2]).sum().backward()
    nn.utils.clip_grad_norm_(module.parameters(), 1.0, foreach=foreach)
    module.handle.grad.sign_()
    optimizer.step()
    assert module.export()[0].tolist() == [2]


def test_zeros_that_are_the_initial_value_do_train():
    module = Embedding(1, init_std=0, **FILTERED)
    module([1, 1]).sum().backward()
    step(module)
    assert module(1).item() == -2.0


def test_an_id_that_is_admitted_after_the_lookup_gets_only_the_gradient_of_its_row():
    module = Embedding(1, **FILTERED)
    early = module(1)
    train(module, [1, 1])
    initial = module(1)
    (1000 * early + initial).backward()
    step(module)
    assert module(1) == initial - 1


def test_an_initial_value_trains_the_row_that_a_step_has_created_from_it():
    module = Embedding(1, init_std=0, ttl_steps=1)
    found = module(1)
    for _ in range(2):
        found.backward(retain_graph=True)
        step(module)
    assert module(1).item() == -2.0


def test_an_initial_value_does_not_train_an_assigned_row():
    module = Embedding(1)
    module(1).backward()
    module.assign([1], [[5.0]])
    step(module)
    assert module(1).item() == 5.0


@pytest.mark.parametrize("passes", [1, 2])
@pytest.mark.parametrize("times", [(110, 111), (111, 110)])
def test_a_row_that_expires_during_accumulation_passes_no_gradient_to_its_successor(times, passes):
    module = stored(ttl_s=10)
    losses = []
    for time in times:
        module.set_time(time)
        losses.append(module(1) * {110: 1000, 111: 1}[time])
        if passes == 2:
            losses.pop().backward()
    if losses:
        sum(losses).backward()
    step(module)
    assert module(1).item() == -1.0


def test_a_row_is_trained_and_renewed_at_the_time_of_its_lookup():
    module = stored(ttl_s=10)
    module.set_time(110)
    module(1).backward()
    module.set_time(111)
    step(module)
    assert module(1).item() == 4.0


def test_a_row_that_steps_have_replaced_gets_no_delayed_gradient():
    module = stored(ttl_steps=1)
    delayed = module(1)
    train(module, [2], [2], [1], optimizer=SGD(module.parameters(), lr=1.0))
    (1000 * delayed).backward()
    step(module)
    assert module(1).item() == -1.0


def test_a_row_that_its_own_step_has_renewed_gets_a_second_gradient():
    module = stored(ttl_steps=1)
    train(module, [2])
    found = module(1)
    for _ in range(2):
        found.backward(retain_graph=True)
        step(module)
    assert module(1).item() == 3.0


@pytest.mark.parametrize("has_gradient", [False, True])
def test_a_row_that_a_loaded_state_lacks_leaves_no_gradient(has_gradient):
    module = stored()
    found = module(1)
    if has_gradient:
        found.backward()
    module.load_state_dict(Embedding(1, init_std=0).state_dict())
    if not has_gradient:
        found.backward()
    step(module)
    assert module(1).item() == 0.0


def test_a_lookup_in_eval_mode_adds_nothing_to_a_step():
    module = stored()
    (1000 * module.eval()([1, 2]).sum() + module.train()(1)).backward()
    step(module)
    assert (len(module), module(1).item()) == (1, 4.0)
