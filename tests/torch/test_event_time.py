"""With ttl_s, only training expires embeddings, and each ID lives by the times of its own batches."""

from __future__ import annotations

import copy
from contextlib import contextmanager

import numpy as np
import pytest

torch = pytest.importorskip("torch")

from tests.torch.test_embedding import train  # noqa: E402
from trilith.base.errors import SpecError  # noqa: E402
from trilith.torch import Embedding  # noqa: E402

DAY = 86_400
START = 1_700_000_000


def items_of(day):
    return 100 * day + np.arange(100)


def train_days(module, days):
    for day in days:
        module.set_time(START + day * DAY)
        train(module, items_of(day))
    return module


def trained(days=range(10)):
    return train_days(Embedding(2, ttl_s=3 * DAY, seed=0), days)


def stored_days(module):
    return np.unique(module.export()[0] // 100).tolist()


def assert_equal(first, other):
    torch.testing.assert_close(first.state_dict(), other.state_dict(), atol=0, rtol=0)


@contextmanager
def eval_mode(module):
    module.eval()
    yield
    module.train()


@contextmanager
def frozen(module):
    module.requires_grad_(False)
    yield
    module.requires_grad_(True)


@pytest.mark.parametrize(
    "context", [eval_mode, frozen, lambda _: torch.no_grad(), lambda _: torch.inference_mode()]
)
def test_an_evaluation_on_later_days_changes_nothing(context):
    module, control = trained(), trained()
    with context(module):
        for day in range(10, 20):
            module.set_time(START + day * DAY)
            assert torch.equal(module(items_of(6)), control(items_of(6)))
    assert len(module) == 400
    assert_equal(module, control)

    # Training continues at its own time, even if that is not set again.
    for one in (module, control):
        train(one, items_of(6))
    assert_equal(module, control)
    assert_equal(train_days(module, [10]), train_days(control, [10]))


def test_a_time_without_a_step_hides_embeddings_but_removes_none():
    module, control = trained(), trained()
    module.set_time(START + 12 * DAY)
    module(items_of(12)).sum().backward()
    module.zero_grad()
    assert stored_days(module) == [9]
    assert_equal(module, control)

    average = copy.deepcopy(control)
    average.handle.data.copy_(module.handle)
    assert stored_days(average) == stored_days(module.eval()) == [6, 7, 8, 9]
    assert_equal(train_days(module.train(), [10]), train_days(control, [10]))


def test_a_loop_may_set_the_time_only_while_it_evaluates_each_batch():
    module = Embedding(2, ttl_s=3 * DAY, seed=0)
    for day in range(10):
        with eval_mode(module):
            module.set_time(START + day * DAY)
            module(items_of(day))
        train(module, items_of(day))
    assert_equal(module, trained())


def test_assigning_during_an_evaluation_expires_nothing():
    module = trained().eval()
    module.set_time(START + 12 * DAY)
    module.assign([1200], [[1.0, 1.0]])
    assert stored_days(module) == [6, 7, 8, 9, 12]


@pytest.mark.filterwarnings("ignore:a batch is over ttl_s older")
@pytest.mark.parametrize("days", [range(10), range(9, -1, -1), [4, 9, 0, 6, 2], range(8)])
def test_a_second_pass_neither_restores_nor_prolongs_an_id(days):
    module = train_days(trained(), days)
    assert stored_days(module) == [6, 7, 8, 9]
    assert stored_days(train_days(module, [11])) == [8, 9, 11]


def test_an_outdated_batch_trains_the_ids_that_are_stored_and_needs_no_capacity():
    module = train_days(Embedding(2, ttl_s=3 * DAY, capacity_rows=400), range(10))
    before = module(600)
    module.set_time(START)
    with pytest.warns(UserWarning, match="over ttl_s older"):
        train(module, [600, *items_of(0)])
    torch.testing.assert_close(module(600), before - 0.1)
    assert len(module) == 400


def test_data_from_before_a_checkpoint_is_reported_once_if_it_adds_no_ids():
    module = Embedding(2, ttl_s=3 * DAY)
    module.load_state_dict(trained(range(20, 30)).state_dict())
    module.set_time(START)
    train(module, items_of(29))  # these IDs are stored, so nothing is lost
    with pytest.warns(UserWarning, match="over ttl_s older") as caught:
        train_days(module, range(5))
    assert len(caught) == 1


@pytest.mark.parametrize("wrong_day", [30, 10_000])
def test_one_batch_with_a_wrong_time_expires_nothing(wrong_day):
    module = trained()
    module.set_time(START + wrong_day * DAY)
    train(module, items_of(9))
    assert stored_days(module) == [6, 7, 8, 9]
    assert stored_days(train_days(module, [10])) == [7, 8, 9, 10]


def test_a_gap_takes_effect_and_is_reported_at_its_second_step_also_after_a_restart():
    module = Embedding(2, ttl_s=3 * DAY)
    module.load_state_dict(trained([*range(10), 30]).state_dict())
    with pytest.warns(UserWarning, match="400 embeddings expire"):
        train_days(module, [31])
    assert stored_days(module) == [30, 31]


@pytest.mark.parametrize(
    ("days", "message"), [([400, 400], "has jumped"), ([-400], "a year before")]
)
def test_times_that_are_off_by_a_year_are_rejected(days, message):
    module = trained()
    with pytest.raises(SpecError, match=message):
        train_days(module, days)
    assert stored_days(module.eval())[:4] == [6, 7, 8, 9]
