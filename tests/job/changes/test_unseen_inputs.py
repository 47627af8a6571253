"""Edits that change the values of features are found from the job keys."""

import pytest

from trilith.job.changes.unseen_inputs import describe_edited_inputs
from trilith.job.recipe.provenance import Provenance
from trilith.job.schema.features import make_feature_section
from trilith.model.features import KINDS

# An edit of these feature keys needs a reset, or leaves the values of valid records as they are.
RESET_KEYS = {
    *("kind", "slot", "table", "column", "weights", "pooling", "of", "by", "utc_offset_hours"),
    *("boundaries", "buckets", "mean", "scale", "size", "unit_length"),
    *("encoder", "revision", "prompt", "max_tokens"),
}
HARMLESS_KEYS = {"name", "ttl", "admission", "learning_rate", "keep_names", "ignore_invalid"}
# The effect of these keys depends on their values, so they have their own cases.
LENGTH_KEYS = {"last", "max_values", "truncate"}


def provenance(keys, base_paths=(None, None)):
    return Provenance(keys, {}, "cpython-311", [*base_paths])


def feature(**keys):
    return {"features": [{"name": "seen", **keys}]}


def computed(function):
    return {"computed": {"price": {"function": function}}}


def timed(kind, **event_time):
    return {**feature(kind=kind), "event_time": event_time}


def bucketed(*boundaries):
    return {"pairs": {"boundaries": {"price": [*boundaries]}}}


def explode(**columns):
    return {"explode": {"columns": columns}}


@pytest.mark.parametrize(
    ("stored", "job", "is_reported"),
    [
        (feature(last=2), feature(last=8), True),
        (feature(last=8), feature(last=2), False),
        (feature(), feature(in_requests=0), True),
        (feature(), feature(ttl="1d"), False),
        (feature(max_values=8), feature(max_values=2, truncate=True), True),
        (feature(max_values=8), feature(max_values=16), False),
        (timed("hour_of_day", column="shown"), timed("hour_of_day", column="logged"), True),
        (timed("day_of_week", column="ts"), timed("day_of_week", column="ts", zone="CET"), True),
        (timed("hour_of_day", column="ts"), timed("hour_of_day", column="ts", unit="s"), False),
        (timed("categorical", column="shown"), timed("categorical", column="logged"), False),
        (feature(column="price"), feature(column="price") | computed("shop:net"), True),
        (feature(column="price") | computed("shop:net"), feature(column="price"), True),
        (feature(), feature() | computed("shop:net"), False),
        (bucketed(5, 20), bucketed(1, 5, 20), True),
        ({"pairs": "auto"}, bucketed(5, 20), True),
        ({"pairs": "off"}, bucketed(5, 20), False),
        ({}, {"missing": ["0"]}, True),
        (computed("shop:net"), computed("shop:gross"), True),
        ({}, computed("shop:net"), False),
        (explode(item="shown"), explode(item="clicked"), True),
        (explode(item="shown"), explode(item="shown", price="prices"), False),
    ],
)
def test_only_edits_of_existing_values_are_reported(stored, job, is_reported) -> None:
    assert any(describe_edited_inputs(provenance(stored), provenance(job))) == is_reported


@pytest.mark.parametrize("kind", KINDS)
def test_every_feature_key_that_changes_values_without_a_reset_is_reported(kind) -> None:
    fields = make_feature_section(KINDS[kind]).model_fields
    stored = provenance(feature())

    for key in fields.keys() - RESET_KEYS - HARMLESS_KEYS - LENGTH_KEYS:
        edited = provenance(feature(**{key: "edited"}))
        assert any(describe_edited_inputs(stored, edited)), key
        assert not any(describe_edited_inputs(stored, edited, ignored=["seen"])), key

        spelled_out = provenance(feature(**{key: fields[key].default}))
        assert not any(describe_edited_inputs(stored, spelled_out)), key


def test_a_checkpoint_that_did_not_record_containers_shows_no_edit_of_them() -> None:
    def stored(**containers):
        return Provenance.decode(Provenance({}, {"f": "1"}, "cpython-311", [], containers).encode())

    assert stored(f="2").edited_code(stored(f="3")) == {"f"}
    assert not stored().edited_code(stored(f="3"))


def test_a_base_model_stays_the_same_if_the_folder_moves_or_its_path_is_respelled() -> None:
    def with_base(absolute, spelled):
        return provenance({"base": {"job": absolute}}, (spelled, None))

    stored = with_base("/shop/daily.yaml", "daily.yaml")
    assert stored.has_same_base(with_base("/moved/daily.yaml", "daily.yaml"))
    assert stored.has_same_base(with_base("/shop/daily.yaml", "../daily.yaml"))
    assert not stored.has_same_base(with_base("/shop/weekly.yaml", "weekly.yaml"))
