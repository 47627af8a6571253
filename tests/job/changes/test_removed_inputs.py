"""A model remembers the request columns that its job has removed, through any number of runs."""

from __future__ import annotations

import json
from dataclasses import replace

import pytest

from tests.e2e.jobs import job_text
from trilith.ingest.errors import RecordsError
from trilith.ingest.events_service.item_records import ItemRecords
from trilith.job import parse_job
from trilith.job.model_spec import TrainedModel
from trilith.job.recipe.removed_inputs import accepted_inputs, with_earlier_inputs
from trilith.job.spec_builder import build_spec
from trilith.ps.store.description import describe_model

USER = {"name": "user", "kind": "categorical", "column": "user_id"}
ITEM = {"name": "item", "kind": "categorical", "column": "item_id"}
DEVICE = {"name": "device", "kind": "categorical"}
PRICE = {"name": "price", "kind": "numeric", "column": "cents"}


def spec_of(*features, after=None, **sections):
    """Return the spec of a job with these features that resumes the model `after`, a spec or a description."""
    spec = build_spec(parse_job(job_text(features=list(features), **sections)))
    if after is None:
        return spec
    stored = describe_model(after.shards) if hasattr(after, "shards") else after
    return spec.with_stored_model(TrainedModel(stored))


def removed(spec) -> tuple[str, ...]:
    return spec.examples.features.removed_inputs


@pytest.mark.parametrize(
    ("feature", "columns"),
    [
        (DEVICE, ("device",)),
        (PRICE, ("cents",)),
        ({"name": "tags", "kind": "multi_valued", "weights": "shares"}, ("shares", "tags")),
        ({"name": "seen", "kind": "history", "of": "item", "by": "user"}, ("seen",)),
        ({"name": "both", "kind": "cross", "of": ["user", "item"]}, ()),
        ({"name": "again", "kind": "categorical", "column": "user_id"}, ()),
        ({"name": "c{1..2}", "kind": "categorical"}, ("c1", "c2")),
    ],
)
def test_the_columns_of_a_removed_feature_are_remembered(feature, columns):
    first = spec_of(USER, ITEM, feature)
    assert removed(spec_of(USER, ITEM, feature, after=first)) == ()
    assert removed(spec_of(USER, ITEM, after=first)) == columns


def test_removed_columns_outlast_restarts_and_deploys_until_they_return():
    second = spec_of(USER, ITEM, PRICE, after=spec_of(USER, ITEM, PRICE, DEVICE))
    restarted = spec_of(USER, ITEM, PRICE, after=second)
    third = spec_of(USER, ITEM, after=restarted)
    assert (restarted.shards, removed(restarted)) == (second.shards, ("device",))
    assert removed(third) == ("cents", "device")
    assert removed(spec_of(USER, ITEM, DEVICE, after=third)) == ("cents",)


def test_a_new_model_keeps_accepting_the_inputs_of_the_model_that_it_replaces():
    old = spec_of(USER, ITEM, PRICE, after=spec_of(USER, ITEM, PRICE, DEVICE))
    fresh = spec_of(USER, ITEM)
    new = with_earlier_inputs(fresh, accepted_inputs(old))
    assert removed(new) == removed(spec_of(USER, ITEM, after=new)) == ("cents", "device")
    assert (new.shards[0].model, new.mode) == (fresh.shards[0].model, fresh.mode)


def test_the_old_name_of_a_renamed_column_is_remembered():
    assert removed(spec_of({**USER, "column": "uid"}, ITEM, after=spec_of(USER, ITEM))) == (
        "user_id",
    )


def test_the_inputs_of_a_computed_column_are_remembered():
    computed = {"band": {"function": "numpy:maximum", "of": {"low": "number", "high": "number"}}}
    first = spec_of(USER, ITEM, {"name": "band", "kind": "categorical"}, computed=computed)
    assert removed(spec_of(USER, ITEM, after=first)) == ("high", "low")


def test_the_statistics_of_a_removed_feature_are_remembered():
    first = spec_of(USER, ITEM, statistics={"of": ["user", "item"]})
    second = spec_of(USER, ITEM, statistics={"of": ["item"]}, after=first)
    counted = [set(spec.examples.features.counted_feature_names) for spec in (first, second)]
    assert set(removed(second)) == counted[0] - counted[1] != set()


@pytest.mark.parametrize("has_definition", [True, False])
def test_a_checkpoint_of_an_earlier_release_gives_its_columns(has_definition):
    stored = describe_model(spec_of(USER, ITEM, DEVICE, PRICE).shards)
    recipe = json.loads(stored.recipe)
    del recipe["removed_inputs"]
    definition = stored.definition if has_definition else b""
    earlier = replace(stored, recipe=json.dumps(recipe), definition=definition)
    assert removed(spec_of(USER, ITEM, after=earlier)) == ("cents", "device")


def test_a_catalog_update_may_have_a_removed_attribute():
    shop = {"name": "shop", "kind": "categorical", "attribute_of": "item"}
    color = {"name": "color", "kind": "categorical", "attribute_of": "item"}
    sections = {"model": {"kind": "fm"}, "serve": {"recommend": {"item": "item"}}}
    first = spec_of(USER, ITEM, shop, color, **sections)
    items = ItemRecords(spec_of(USER, ITEM, shop, after=first, **sections).examples)

    update = {"item_id": "a", "shop": "b"}
    assert repr(items.to_updates([update | {"color": "red"}])) == repr(items.to_updates([update]))
    with pytest.raises(RecordsError, match="no field 'size'"):
        items.to_updates([update | {"size": "s"}])
