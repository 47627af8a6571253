"""The job file and the first records decide whether a model has slates."""

import pytest

import trilith
from tests.conditions import until
from tests.e2e.modeling.test_recipe import LOOP, MODEL
from tests.e2e.shop import USER, records, shop_job
from trilith.job import load_job
from trilith.job.errors import JobFileError
from trilith.job.model_spec import TrainedModel
from trilith.job.planner import resolve_plan
from trilith.ps.store.description import describe_model

pytestmark = pytest.mark.system

BY_PAGE = {"train": {"metrics": {"impression": "page"}}}
SINGLES, TRIPLES = [*range(300)], [at // 3 for at in range(300)]


def plan_of(folder, pages, **changes):
    pairs = zip(records(len(pages)), pages, strict=True)
    log = [{**record, "page": page, "user": page % 12} for record, page in pairs]
    return resolve_plan(load_job(shop_job(folder, log, **MODEL | changes)))


def names(plan):
    return plan.examples.features.statistics.names


@pytest.mark.parametrize("pages", [SINGLES, [0] * 9 + SINGLES], ids=["all", "most"])
def test_single_record_slates_give_the_same_model_as_no_slates(tmp_path, pages):
    plain, plan = plan_of(tmp_path, pages), plan_of(tmp_path, pages, **BY_PAGE)
    assert (names(plan), plan.mode) == (names(plain), plain.mode)
    assert plan.examples.features.slate_columns == ("page",)


def test_slates_without_an_item_feature_keep_all_statistics(tmp_path):
    plain, plan = (plan_of(tmp_path, TRIPLES, features=[USER], **keys) for keys in ({}, BY_PAGE))
    assert names(plan) == (*names(plain), "view count size")


def test_stored_slate_setting_changes_only_explicitly_and_not_by_new_data(tmp_path):
    plain, slates = (plan_of(tmp_path, pages, **BY_PAGE) for pages in (SINGLES, TRIPLES))
    assert names(plain) != names(slates)
    for first, pages, key, other in (
        (plain, TRIPLES, {"items": ["item"]}, slates),
        (slates, SINGLES, "off", plain),
    ):
        stored = TrainedModel(describe_model(first.shards))
        assert plan_of(tmp_path, pages, **BY_PAGE).with_stored_model(stored).recipe == first.recipe
        changed = plan_of(tmp_path, pages, **BY_PAGE, slates=key).with_stored_model(stored)
        assert {*names(changed)} == {*names(other)}


@pytest.mark.parametrize(
    ("slates", "message"),
    [({}, "set slates.column"), ({"column": "page", "items": ["itm"]}, "did you mean item")],
)
def test_invalid_slates_are_rejected(tmp_path, slates, message):
    with pytest.raises(JobFileError, match=message):
        plan_of(tmp_path, TRIPLES, slates=slates)


def test_closed_loop_ranks_slates_and_warns_if_most_have_one_candidate(tmp_path, caplog):
    def is_ranked():
        response = loop.predict({"user": 1}, [{"item": "i1"}, {"item": "i2"}], timeout_s=60.0)
        loop.feedback(response, "i1")
        return loop.progress.ranking.get("gauc") is not None

    with trilith.Job(shop_job(tmp_path, [], **MODEL | LOOP)).serve() as loop:
        for _ in range(200):
            loop.predict({"user": 1}, [{"item": "i1"}], timeout_s=60.0)
        until(lambda: "set slates: off" in caplog.text, "the server warns")
        until(is_ranked, "a slate is ranked")
