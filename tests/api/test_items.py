"""The item calls of Model, for each kind of model that recommends."""

from copy import deepcopy

import numpy as np
import pytest

import trilith
from trilith.base.errors import SpecError
from trilith.cluster.admin.offline import OfflineStore
from trilith.ps.withdrawals import Cause, WithdrawalChange

pytestmark = pytest.mark.system


ITEMS = {f"i{n}" for n in range(12)}
ATTRIBUTES = [
    {"name": name, "kind": kind, "attribute_of": "item"}
    for name, kind in {"price": "numeric", "stock": "categorical", "tags": "multi_valued"}.items()
]


def trained(kind="feed", **recommend):
    log = [
        {
            "user": f"u{n % 7}",
            "item": f"i{n % 12}",
            "price": n % 12 + 0.5,
            "stock": "yes",
            "tags": ["a", f"t{n % 2}"],
        }
        | ({"click": n % 5 == 0, "at": 1_700_000_000 + n} if kind == "fm" else {})
        for n in range(48)
    ]
    keys = {"serve": {"recommend": {"item": "item", "available": "stock", **recommend}}}
    keys |= {} if kind == "recommender" else {"label": "click"}
    if kind == "fm":
        return trilith.Model("fm", time="at", features=["user", "item", *ATTRIBUTES], **keys).fit(
            log
        )
    return trilith.Model("recommender", user="user", item="item", features=ATTRIBUTES, **keys).fit(
        log
    )


@pytest.fixture(params=["recommender", "feed", "fm"])
def model(request):
    return trained(request.param)


def offered(model, **options):
    return set(model.recommend("new", 50, **options).items)


def test_a_withdrawn_item_returns_only_when_it_is_restored(model):
    model.withdraw_items(["i1", "later"])
    model.update_items([{"item": "i1", "stock": "yes"}, {"item": "later"}])
    assert offered(model) == offered(deepcopy(model)) == ITEMS - {"i1"}
    assert set(model.similar("i2", 50).items) == ITEMS - {"i1", "i2"}
    assert len(model.similar("i1", 50).items) == 11
    model.restore_items(["i1", "later"])
    assert offered(model) == ITEMS | {"later"}


@pytest.mark.parametrize(("lead_us", "unavailable"), [(-1, {"1"}), (0, {"1", "2"}), (1, {"2"})])
def test_the_later_of_the_stored_list_and_the_model_decides_availability(
    tmp_path, lead_us, unavailable
):
    model, time_s = trained("fm"), 1_700_000_100
    for item, stock in (1, "no"), (2, "yes"):
        model.learn_one({"item": item, "stock": stock, "at": time_s})
    model.save(tmp_path)
    keys, time_us = Cause.UNAVAILABLE.keys(np.array([1, 2])), time_s * 10**6 + lead_us
    opposite = WithdrawalChange(keys, np.array([False, True]), time_us)
    OfflineStore.open(str(tmp_path / "store")).change_withdrawals(opposite)
    model = trilith.load(tmp_path)
    assert offered(model) == (ITEMS | {"1", "2"}) - unavailable
    model.update_items([{"item": 1, "stock": "no"}, {"item": 2, "stock": "yes"}])
    model.save(tmp_path)
    assert offered(trilith.load(tmp_path)) == ITEMS | {"2"}


def test_updates_change_keep_and_clear_attributes(model):
    model.update_items(
        [
            {"item": "i0", "price": None, "tags": None, "stock": None},
            {"item": "i1", "price": 7, "stock": False},
            {"item": "new", "tags": ["b"]},
        ]
    )
    empty = {"price": None, "stock": None, "tags": []}
    assert model.get_items(["i0", "i1", "new", "other"]) == [
        trilith.Item("i0", "available", empty),
        trilith.Item("i1", "unavailable", {"price": 7, "stock": "false", "tags": ["a", "t1"]}),
        trilith.Item("new", "available", empty | {"tags": ["b"]}),
        trilith.Item("other", "unknown", empty),
    ]
    assert offered(model) == ITEMS - {"i1"} | {"new"}
    for where in {"price": trilith.Between(at_most=99)}, {"tags": "a"}, {"stock": "yes"}:
        assert offered(model, where=where) == ITEMS - {"i0", "i1"}
    model.update_items({"item": "i0", "price": 0.5})
    assert offered(model, where={"price": trilith.Between(at_most=1)}) == {"i0"}


@pytest.mark.parametrize(
    ("record", "message"),
    [
        ({"item": "x", "prize": 1}, "no field 'prize', did you mean 'price'"),
        ({"item": "x", "user": "u1"}, "no field 'user'"),
        ({"item": "x", "": 0, "prize": 1}, "no field ''"),
        ({"price": 1}, "item is None at index 1"),
        ({"item": "undefined"}, "send an item's ID"),
        ({"item": "x", "price": "cheap"}, "item 'x'.*cheap"),
    ],
)
def test_one_invalid_record_rejects_the_whole_update(record, message):
    model = trained()
    with pytest.raises(trilith.RecordsError, match=message):
        model.update_items([{"item": "valid"}, record])
    assert offered(model) == ITEMS


def test_a_filter_on_the_item_ranks_only_the_given_items(model):
    model.withdraw_items("i5")
    where = {"item": ["i3", "i5", "i8", "unknown"]}
    assert offered(model, where=where) == {"i3", "i8"}
    assert offered(model, where=where | {"tags": "t0"}) == {"i8"}
    assert set(model.similar("i0", where=where).items) == {"i3", "i8"}
    assert offered(model, where={"item": trilith.Not("i3")}) == ITEMS - {"i3", "i5"}


def test_an_empty_page_has_no_next_page(model):
    pages = [model.recommend("new", 5)]
    while pages[-1].next_page and len(pages) < 9:
        pages.append(model.recommend("new", 5, page=pages[-1].next_page))
    assert [len(page.items) for page in pages] == [5, 5, 2, 0]


@pytest.mark.parametrize(
    ("setting", "word"),
    [("auto", "Out of Stock"), ("auto", "SOLD_OUT"), ("auto", "f"), (["leer"], "leer")],
)
def test_the_setting_unavailable_adds_words(setting, word):
    model = trained(unavailable=setting)
    model.update_items([{"item": "i0", "stock": word}, {"item": "i1", "stock": "In stock"}])
    assert offered(model) == ITEMS - {"i0"}


def test_an_unknown_word_counts_as_available_with_a_warning():
    model = trained()
    with pytest.warns(trilith.DataWarning, match="serve.recommend.unavailable"):
        model.learn_one({"item": "i0", "stock": "out of stock"})
    assert offered(model) == ITEMS


def test_a_save_ends_only_the_withdrawals_that_the_model_has_restored(tmp_path):
    model = trained()
    model.withdraw_items(["i0", "i1"])
    model.save(tmp_path)
    other = trilith.load(tmp_path)
    other.withdraw_items("i2")
    other.save(tmp_path)
    model.restore_items("i0")
    model.save(tmp_path)
    assert offered(trilith.load(tmp_path)) == ITEMS - {"i1", "i2"}


def test_an_update_accepts_arrays_and_nested_objects():
    features = [ATTRIBUTES[0] | {"column": "offer.price"}, ATTRIBUTES[2]]
    model = trilith.Model("recommender", user="user", item="item", features=features)
    model.update_items({"item": "i0", "offer": {"price": 2}, "tags": np.array(["a", "b"])})
    assert model.get_items("i0")[0].attributes == {"offer.price": 2, "tags": ["a", "b"]}
    model.update_items({"item": "i0", "offer": {"price": None}})
    assert model.get_items("i0")[0].attributes == {"offer.price": None, "tags": ["a", "b"]}


def test_a_computed_attribute_changes_only_with_all_its_inputs():
    computed = {
        "price": {"function": "numpy:add", "of": {"net": "number", "tax": "number"}},
        "stock": {"function": "numpy:isfinite", "of": {"count": "number"}},
    }
    model = trilith.Model(
        "recommender", user="user", item="item", features=ATTRIBUTES[:2], computed=computed
    )
    item = {"item": "i0", "count": 1}
    model.update_items([item | {"net": 5, "tax": 1}, item])
    for record, omitted in (item | {"net": 7}, "tax"), ({"item": "i0"}, "count"):
        with pytest.raises(trilith.RecordsError, match=f"computed without {omitted}"):
            model.update_items(record)
    assert model.get_items("i0")[0].attributes == {"price": 6, "stock": "true"}
    model.update_items(item | {"net": None, "tax": None})
    assert model.get_items("i0")[0].attributes == {"price": None, "stock": "true"}


def lowercase(texts):
    return [text.lower() for text in texts]


@pytest.mark.parametrize("kind", ["fm", {"kind": "recommender", "user": "user", "item": "item"}])
def test_an_update_needs_no_input_of_a_computed_user_feature(kind):
    log = [{"user": n, "item": "a", "town": f"T{n}", "price": 1, "click": n} for n in (0, 1)]
    city = {"name": "city", "kind": "categorical", "attribute_of": None}
    model = trilith.Model(
        kind,
        label="click",
        event_time={"records_per_s": 1},
        features=["user", "item", city, ATTRIBUTES[0]],
        computed={"city": {"function": f"{__name__}:lowercase", "of": {"town": "text"}}},
        serve={"recommend": {"item": "item"}},
    ).fit(log)
    model.update_items({"item": "b", "price": 2})
    assert model.get_items("b") == [trilith.Item("b", "available", {"price": 2})]
    with pytest.raises(trilith.RecordsError, match="cheap"):
        model.learn_one({"item": "b", "price": "cheap"})


def test_forget_rejects_the_item_and_its_attributes(model, tmp_path):
    model.save(tmp_path)
    for feature in "item", "stock":
        with pytest.raises(SpecError, match="withdraw an item instead"):
            OfflineStore.open(str(tmp_path / "store")).forget(feature, ["x"])
