"""A feed with several labels predicts each of them, and ranks by their value."""

import pickle

import numpy as np
import pyarrow as pa
import pytest
import yaml

import trilith
from trilith.job.model_recipe import ModelRecipe
from trilith.model.columns.packed import pack_column, packed_column_name
from trilith.model.features.rows import InputRows
from trilith.recommend.model import label_model
from trilith.recommend.model.label_sums import AddUserLabels, read_user_sums

pytestmark = pytest.mark.system

SIZE = 3_000
RNG = np.random.default_rng(5)
ITEM = RNG.integers(0, 12, SIZE)
# Odd items get half the clicks, but each click is worth far more.
IS_ODD = ITEM % 2 == 1
CLICK = RNG.random(SIZE) < np.where(IS_ODD, 0.3, 0.6)
BUY = CLICK & (RNG.random(SIZE) < np.where(IS_ODD, 0.6, 0.1))
LOG = {"user": np.arange(SIZE) // 30, "item": ITEM, "click": CLICK, "buy": BUY}
BOUGHT = {"column": "buy", "given": "click"}


def feed(value, *labels, **keys):
    serve = {"recommend": {"item": "item", "value": value}}
    keys |= {"label": ["click", *labels], "serve": serve, "batch_size": 250}
    return trilith.Model("recommender", user="user", item="item", **keys)


def best(model, user="new"):
    return model.recommend({"user": user}, 3, request_id="r")


def parities(slate):
    return {int(item) % 2 for item in slate.items}


@pytest.mark.parametrize(("loss", "unit"), [("poisson", 1e-4), ("poisson", 1e6), ("squared", -1e3)])
def test_amount_in_any_unit_follows_a_chain_of_conditions(loss, unit):
    model = feed({"price": 1 / unit}, BOUGHT, {"column": "price", "loss": loss, "given": "buy"})
    slate = best(model.fit(LOG | {"price": unit * BUY * np.where(IS_ODD, 9, 3)}))
    heads = slate.heads
    assert parities(slate) == {1}
    assert heads["buy"] == pytest.approx(0.6, abs=0.15)
    assert heads["price"] == pytest.approx(9 * unit, rel=0.15)
    assert slate.values == pytest.approx(
        heads["click"] * heads["buy"] * heads["price"] / unit, rel=1e-4
    )


def shop(unit):
    """Return a feed that has sold cheap items in heavy-tailed quantities, and has not yet shown items 100 to 102."""
    rng = np.random.default_rng(6)
    prices = unit * np.append(rng.lognormal(1.5, 0.5, 100), [3, 10, 100])
    items = rng.integers(0, 100, SIZE)
    revenue = prices[items] * rng.lognormal(-0.5, 1, SIZE)  # the mean quantity is 1
    label = {"column": "revenue", "loss": "poisson", "given": "click"}
    model = feed({"revenue": 1}, label, features={"price": "numeric"}, repeats=True)
    model.fit(LOG | {"item": items, "price": prices[items], "revenue": CLICK * revenue})
    listed = [{"user": None, "item": item, "price": prices[item]} for item in (100, 101, 102)]
    return model.partial_fit([record | {"click": None} for record in listed])


def revenue_of_new_items(model):
    slate = model.recommend({"user": "new"}, 103, request_id="r")
    return slate.heads["revenue"][[slate.items.index(item) for item in ("100", "101", "102")]]


@pytest.mark.parametrize("unit", [1, 1_000])
def test_revenue_of_a_new_item_is_proportional_to_its_price(unit):
    assert revenue_of_new_items(shop(unit)) / unit == pytest.approx([3, 10, 100], rel=0.4)


def test_stored_feed_keeps_its_plain_numbers(monkeypatch, tmp_path):
    def recipe_as_before(*values, **named):
        named.pop("compresses_numbers", None)
        return ModelRecipe(*values, **named)

    with monkeypatch.context() as patch:
        patch.setattr("trilith.job.recipe.resolve.ModelRecipe", recipe_as_before)
        model = shop(1)
        model.save(tmp_path / "model")
        pickled = pickle.dumps(model)
        before = revenue_of_new_items(model)
    assert before[-1] > 1_000
    for opened in (trilith.load(tmp_path / "model"), pickle.loads(pickled)):  # noqa: S301
        assert revenue_of_new_items(opened) == pytest.approx(before)


def test_new_feed_does_not_take_the_logged_prices_of_an_older_feed_for_logarithms():
    model = feed(None, BOUGHT, features={"price": "numeric"}).fit(LOG | {"price": 1.0 + ITEM})
    reader = model._require_engine("test").spec.examples.impressions
    column = packed_column_name(("feed: next event", "feed: value of price"))
    records = pa.record_batch({column: pack_column(np.float32([[-2, 150]]))})
    values = reader.extract(InputRows(records, np.zeros(1, np.int64)), np.float32(0)).inputs
    assert -2 in values
    assert 150 not in values


def test_purchase_without_a_click_is_reported():
    with pytest.warns(trilith.DataWarning, match="label buy has positive values that are ignored"):
        feed(None, BOUGHT).fit({"user": [1, 2], "item": [1, 2], "click": [1, 0], "buy": [0, 1]})


def test_label_without_a_condition_is_predicted_per_impression():
    slate = best(feed({"buy": 1}, "buy").fit(LOG))
    assert parities(slate) == {1}
    assert slate.heads["buy"][0] == pytest.approx(0.18, abs=0.07)


def test_weights_change_without_retraining(tmp_path):
    model = feed({"buy": 1}, BOUGHT, shards=2).fit(LOG)
    assert best(pickle.loads(pickle.dumps(model))).items == best(model).items  # noqa: S301
    model.save(tmp_path / "model")
    job = yaml.safe_load((file := tmp_path / "model" / "job.yaml").read_text())
    job["serve"]["recommend"]["value"] = value = {"click": 1, "buy": -3}
    file.write_text(yaml.safe_dump(job))
    assert parities(best(model)) == {1}
    assert parities(best(trilith.load(tmp_path / "model"))) == {0}
    assert feed(value, BOUGHT, shards=2).fit(LOG).digest() == model.digest()


def test_clicks_rank_while_only_the_costs_are_known():
    model = feed({"buy": 1, "hide": -1}, BOUGHT, {"column": "hide", "given": "click"})
    model.fit(LOG | {"buy": pa.nulls(SIZE, pa.int8()), "hide": CLICK & (np.arange(SIZE) % 4 == 0)})
    assert parities(best(model)) == {0}


def test_one_absurd_amount_does_not_decide_the_ranking():
    watch = CLICK * np.where(IS_ODD, 90.0, 5)
    watch[np.flatnonzero(CLICK & ~IS_ODD)[300]] = 1e11
    model = feed({"watch": 1}, {"column": "watch", "loss": "poisson", "given": "click"})
    assert parities(best(model.fit(LOG | {"watch": watch}))) == {1}


@pytest.mark.slow
@pytest.mark.parametrize("loss", ["poisson", "squared"])
@pytest.mark.parametrize("first", [[1e11], [5, 1e11], [1e-9]])
def test_an_absurd_first_amount_does_not_spoil_the_means(loss, first):
    model = feed({"watch": 1}, {"column": "watch", "loss": loss, "given": "click"})
    for amount in first:
        model.partial_fit([{"user": 0, "item": 0, "click": True, "watch": float(amount)}])
    slate = best(model.partial_fit(LOG | {"watch": CLICK * np.where(IS_ODD, 90.0, 5)}))
    assert slate.heads["watch"] == pytest.approx(90, rel=0.15)


@pytest.mark.parametrize("own_label", [0, 1])
@pytest.mark.parametrize(("loss", "lift"), [("poisson", np.log(4 / 3)), ("squared", 0.2)])
def test_inputs_of_amounts_do_not_depend_on_the_labels_of_their_batch(
    monkeypatch, loss, lift, own_label
):
    model = feed({"buy": 1}, BOUGHT | {"loss": loss})
    # Item 1 has two labels of 1, which are smoothed toward the overall mean of 0.5 by four more (eight if squared).
    model.fit({"user": range(4), "item": [0, 1, 1, 0], "click": [1] * 4, "buy": [0, 1, 1, 0]})
    item_lifts, pack = [], label_model.pack_examples

    def record_inputs(inputs, *others):
        item_lifts.extend(inputs[:, 0])
        return pack(inputs, *others)

    monkeypatch.setattr(label_model, "pack_examples", record_inputs)
    model.partial_fit([{"user": 9, "item": 1, "click": 1, "buy": own_label}])
    assert item_lifts == pytest.approx([lift])


def test_a_login_moves_the_sums_of_a_guest_once():
    model = feed({"buy": 1}, BOUGHT, guest="cookie")
    bought = {"user": None, "cookie": 5, "item": 1, "click": 1, "buy": 1}
    login = bought | {"user": 7, "buy": 0}
    for batch in ([login | {"cookie": None}, bought], [bought, login], [login | {"click": 0}]):
        model.partial_fit(batch)
    [shard] = model._require_engine("test").shards
    table = shard.table("@user_labels")
    fids = table.export().fids
    sums = dict(zip((fids & 0xFF).tolist(), table.pull(fids)[:, 1:3].tolist(), strict=True))
    assert sums == {5: [0, 0], 7: [4, 2]}


def test_users_get_the_kind_of_item_that_they_buy():
    users = np.arange(SIZE) % 100
    log = LOG | {"user": users, "kind": ITEM % 2, "buy": CLICK & (users % 2 == ITEM % 2)}
    model = feed({"buy": 1}, BOUGHT, features={"kind": "categorical"}, repeats=True).fit(log)
    assert [parities(best(model, user)) for user in (0, 1)] == [{0}, {1}]


def test_new_tag_replaces_the_sums_in_its_cell():
    rows, places = np.zeros((1, 3 * 256), np.float32), np.zeros(3, np.int64)
    AddUserLabels().add(rows, places, np.float32([[20, 1, 5], [21, 1, 2], [21, 1, 3]]))
    AddUserLabels().add(rows, places, np.float32([[20, 1, 1], [276, 1, 7], [21, 1, 1]]))
    assert read_user_sums(rows, places, np.array([20, 21, 276])).tolist() == [
        [0, 0],
        [3, 6],
        [1, 7],
    ]


def test_absent_label_column_is_reported():
    with pytest.warns(trilith.DataWarning, match="no column bought"):
        feed(None, {"column": "bought", "given": "click"}).fit(
            {"user": [1], "item": [1], "click": [1]}
        )


def test_types_of_impressions_are_reported_as_unweighted():
    model = trilith.Model("recommender", label="click", event="type", weights={"view": 1, "buy": 9})
    with pytest.warns(trilith.DataWarning, match="model.weights does not apply to impressions"):
        model.fit({"user": [1], "item": [1], "click": [1], "type": ["buy"]})


def test_amount_as_the_only_label_gets_advice_for_a_feed():
    log = {"user": range(200), "item": ITEM[:200], "watch": 2.5 + ITEM[:200]}
    for keys in ({}, {"loss": "squared"}):
        with pytest.raises(trilith.TrilithError, match="list the amount after it in labels"):
            trilith.Model("recommender", label="watch", **keys).fit(log)
