"""The candidates of Model.choose: the columns that describe them, and items that are listed twice."""

import copy

import numpy as np
import pyarrow as pa
import pyarrow.parquet as pq
import pytest

import trilith

pytestmark = pytest.mark.system

BANDIT = {"item": "item", "context_size": 8}
STORIES = [{"item": f"s{n}", "topic": f"t{n % 2}", "url": f"/{n}"} for n in range(4)]
POLICIES = [trilith.Optimistic(), trilith.Thompson(), trilith.Ucb(), trilith.EpsilonGreedy(0.5)]


def log(rows):
    """Return visits in which a reader clicks the stories of one topic."""
    pairs = np.random.default_rng(0).integers(2, size=(rows, 2)).tolist()
    return [
        {"likes": f"t{likes}", "item": f"s{n // 4}-{topic}", "topic": f"t{topic}"}
        | {"click": int(likes == topic)}
        for n, (likes, topic) in enumerate(pairs)
    ]


@pytest.mark.parametrize("how", ["choose", "copied context", "learn_one", "log"])
def test_columns_that_describe_the_item_become_attributes(how):
    model, rows = trilith.Model(label="click", bandit=BANDIT), log(200)
    declared = trilith.Model(label="click", bandit=BANDIT | {"attributes": ["topic"]})
    if how == "copied context":
        model.choose(None, [story | {"likes": "t0"} for story in STORIES])
    elif how != "log":
        model.choose({"likes": "t0"}, STORIES)
    for trained in model, declared:
        if how == "learn_one":
            for row in rows:
                trained.learn_one(row)
        else:
            trained.fit(rows if how == "log" else rows[:3]).partial_fit(rows[3:] * (how != "log"))
    assert model.settings["bandit"]["attributes"] == ["topic"]
    assert model.digest() == declared.digest()
    for topic in range(2):
        slate = model.choose({"likes": f"t{topic}"}, STORIES, explore=trilith.Explore(POLICIES[2]))
        assert slate.candidates[0] % 2 == topic


def test_choose_warns_once_if_it_contradicts_the_inferred_attributes():
    model = trilith.Model(label="click", bandit=BANDIT).fit(log(4))
    with pytest.warns(trilith.DataWarning, match="topic .* `attributes`") as warned:
        [model.choose({"likes": "t0"}, STORIES) for _ in range(2)]
    assert len(warned) == 1
    model = trilith.Model(label="click", bandit=BANDIT).fit(log(200))
    with pytest.warns(trilith.DataWarning, match="topic .* `attributes`"):
        model.choose({"likes": "t0", "topic": "t0"}, {"item": ["s0", "s1"]})
    declared = trilith.Model(label="click", bandit=BANDIT | {"attributes": []}).fit(log(200))
    declared.choose({"likes": "t0"}, STORIES)
    assert declared.settings["bandit"]["attributes"] == []


def test_loaded_model_recognizes_repeats_of_the_item_that_impressions_name(tmp_path):
    columns = {"sku": ["a", "b", "a", "a"] * 5, "click": [1, 0, 1, 1] * 5}
    pq.write_table(pa.table(columns), tmp_path / "log.parquet")
    keys = {
        "job": "shop",
        "source": {"format": "parquet", "path": str(tmp_path / "log.parquet")},
        "label": {"column": "click"},
        "features": [{"name": "sku", "kind": "categorical"}],
        "model": {"kind": "logistic"},
        "events": {"path": str(tmp_path / "events")},
        "serve": {"impressions": {"item": "sku"}},
        "store": {"url": str(tmp_path / "store")},
    }
    trilith.Job(keys | {"admin": "off", "status_page": "off"}).train()
    loaded = trilith.load(tmp_path / "store")
    loaded.save(tmp_path / "saved")
    candidates = {"sku": ["a", "a", "b"]}
    for model in (loaded, copy.deepcopy(loaded), trilith.load(tmp_path / "saved")):
        assert model.choose({}, candidates, places=2).candidates.tolist() == [0, 2]


@pytest.mark.parametrize("item", ["sku", "item"])
@pytest.mark.parametrize("share", [{}, {"random_share": 0.5}])
def test_duplicate_candidate_changes_neither_slate_nor_propensities(item, share):
    keys = {"bandit": {"item": item}} if item == "sku" else {"kind": "logistic"}
    serve = share | ({} if item == "sku" else {"uncertainty": True})
    model = trilith.Model(label="click", serve=serve, **keys)
    model.fit({item: ["a", "b", "c", "a"] * 5, "click": [1, 0, 0, 0, 1] * 4})
    listed = ["a", "a", "b", "a", "c", "b"]
    for number, policy in enumerate(POLICIES * 5):
        found, expected = (
            model.choose({}, {item: items}, request_id=number, explore=trilith.Explore(policy, 4))
            for items in (listed, ["a", "b", "c"])
        )
        assert found.candidates.tolist() == [[0, 2, 4][at] for at in expected.candidates]
        assert found.propensities == pytest.approx(expected.propensities)


def test_only_candidates_with_the_same_item_are_duplicates():
    model = trilith.Model("logistic", label="click")
    model.fit({"item": ["a"] * 400, "source": ["x", "y"] * 200, "click": [0, 1] * 200})

    def chosen(context, **candidates):
        return model.choose(context, {"source": ["x", "y"], **candidates}, 2).candidates.tolist()

    assert chosen({}, item=["a", "a"]) == [1]
    assert chosen({"item": "a"}) == chosen({}) == chosen({}, item=[None, ""]) == [1, 0]


def test_single_position_slate_explores_the_variants_of_an_item():
    model = trilith.Model("logistic", label="click")
    model.fit({"item": ["a"] * 400, "image": ["x", "y"] * 200, "click": [0, 1] * 200})
    candidates = {"item": ["a"] * 3, "image": ["x", "y", "y"]}
    explore = trilith.Explore(trilith.EpsilonGreedy(1.0))
    slates = [model.choose({}, candidates, request_id=n, explore=explore) for n in range(20)]
    assert {(slate.candidates[0], slate.propensities[0]) for slate in slates} == {
        (0, 0.5),
        (1, 0.5),
    }


@pytest.mark.parametrize(("attributes", "rows"), [([], 200), (["topic"], 4)])
def test_warm_start_keeps_the_item_attributes_of_the_earlier_bandit(attributes, rows, tmp_path):
    earlier = trilith.Model(label="click", bandit=BANDIT | {"attributes": attributes})
    earlier.fit(log(200)).save(tmp_path)
    start = {"store": str(tmp_path / "store")}
    model = trilith.Model(label="click", bandit=BANDIT, init_from=start).fit(log(rows))
    assert model.settings["bandit"].get("attributes", []) == attributes
