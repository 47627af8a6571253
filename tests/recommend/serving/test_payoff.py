"""A feed explores as much as its own views and clicks justify."""

import numpy as np
import pytest

import trilith
from trilith.recommend.model.exposure import Outcomes
from trilith.recommend.serving.payoff import Payoff, rate_dispersion

ITEMS = 60
FULL = trilith.Explore()
GREEDY = trilith.Explore(trilith.EpsilonGreedy(0.0))


def new_feed(**selection):
    serve = {"recommend": {"item": "item", "selection": selection}}
    model = trilith.Model("recommender", label="click", serve=serve)
    return model.fit({"item": range(2 * ITEMS)})


def show(model, clicks, views=20):
    """Show each item to `views` users. Item i gets clicks[i] clicks."""
    users, items = np.divmod(np.random.default_rng(0).permutation(views * len(clicks)), len(clicks))
    labels = (users < np.array(clicks)[items]).astype(int)
    return model.partial_fit({"user": users, "item": items, "position": 0 * items, "click": labels})


def bonus(model, explore=None, exclude=()):
    """Return the bonus of a slate's first item, in its standard deviations."""
    top = model.recommend("ada", 10, explore=explore, exclude=exclude, request_id="r")
    chances = np.array([top.slate.scores[0], top.probabilities[0]])
    bound, logit = np.log(chances / (1 - chances))
    return pytest.approx((bound - logit) / top.deviations[0], abs=0.002)


@pytest.mark.parametrize("spread", [0, 0.5, 0.9])
@pytest.mark.parametrize("views", [200, 20_000])
def test_dispersion_excludes_chance(spread, views):
    rates = 0.002 * np.tile([1 - spread, 1 + spread], 20_000)
    counts = np.column_stack([views + 0 * rates, np.random.default_rng(0).binomial(views, rates)])
    rows = np.vstack([counts, counts.sum(axis=0)])[..., None]
    assert rate_dispersion(Outcomes(rows)) == pytest.approx(spread**2, abs=0.12)


@pytest.mark.system
def test_the_default_bonus_falls_while_items_are_alike_and_returns_once_they_differ():
    model = new_feed()
    assert bonus(model) == 0.85
    show(model, [6] * ITEMS)
    assert bonus(model) == 0.034
    assert bonus(model, FULL) == 0.85
    show(model, [40, 0, 0] * (ITEMS // 3), views=40)
    assert bonus(model) == 0.85


@pytest.mark.system
@pytest.mark.parametrize(
    ("has_history", "clicks", "expected"), [(True, 1, 0.034), (True, 20, 0.85), (False, 1, 0.85)]
)
def test_a_feed_with_a_history_explores_only_if_clicked_items_earn_more_clicks(
    has_history, clicks, expected
):
    model = new_feed()
    if has_history:
        model.partial_fit({"user": range(100, 100 + ITEMS), "item": range(ITEMS)})
    show(model, [clicks] * 10 + [0] * (ITEMS - 10))
    assert bonus(model) == expected


@pytest.mark.slow
@pytest.mark.parametrize(("share", "expected"), [(None, 0.45), (0.1, 1)])
def test_only_the_default_share_of_trials_falls(share, expected):
    model = show(new_feed(trial_share=share), [6] * ITEMS)
    model.partial_fit({"item": range(2 * ITEMS, 160)})  # fills the newest page of arrivals
    slates = [model.recommend("ada", 10, explore=GREEDY, request_id=n).slate for n in range(200)]
    has_trial = [slate.propensities[-1] < 1 for slate in slates]
    assert np.mean(has_trial) == pytest.approx(expected, abs=0.1)


@pytest.mark.system
@pytest.mark.parametrize(("days", "old", "young"), [(5, 0.85, 0.85), (30, 0.425, 1.275)])
def test_outside_events_move_the_bonus_from_old_items_to_young_ones(days, old, young):
    model = trilith.Model("recommender", label="click", time="time")
    times_s = 1_700_000_000 + np.linspace(0, days * 86_400, 24).astype(int)
    model.fit({"user": range(24), "item": ["old"] * 24, "time": times_s})
    shown = {"item": "young", "time": int(times_s[-1]), "position": 0, "click": 1}
    model.partial_fit([{"user": "bo", **shown}])
    assert bonus(model, exclude=["young"]) == old
    assert bonus(model, exclude=["old"]) == young
    assert bonus(model, FULL, exclude=["young"]) == 0.85


@pytest.mark.system
@pytest.mark.parametrize("age_days", [1, 10])
@pytest.mark.parametrize(("views", "success"), [(0, 1), (10, 1 / 2), (90, 1 / 10)])
def test_young_items_lose_their_larger_bonus_if_earlier_new_items_failed(age_days, views, success):
    model = trilith.Model("recommender", label="click", time="time")
    times_s = 1_700_000_000 + 86_400 * np.arange(32)
    log = [{"user": day, "item": "old", "time": int(time)} for day, time in enumerate(times_s)]
    log.insert(-age_days, log[-age_days - 1] | {"user": None, "item": "weak"})
    model.fit([*log, log[-1] | {"user": None, "item": "young"}])
    # The smoothed overall click rate is 0.1, and the old item gets all clicks.
    order = np.random.default_rng(0).permutation(900)
    items = np.where(order < 900 - views, "old", "weak")
    shown = {"user": range(100, 1_000), "item": items, "click": order < 99}
    model.partial_fit(shown | {"time": [times_s[-1]] * 900, "position": [0] * 900})
    assert bonus(model, exclude=["young", "weak"]) == 0.425
    assert bonus(model, exclude=["old", "weak"]) == 0.425 * 3**success


@pytest.mark.parametrize(("success", "factor"), [(1, 1), (0.25, 0.5), (0, 0.2**0.5)])
def test_trials_shrink_but_continue_if_new_items_fail(success, factor):
    assert Payoff(success=success).trial_factor == pytest.approx(factor)
