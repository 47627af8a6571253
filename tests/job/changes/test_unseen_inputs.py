"""Edits that change the values of features are found from the job keys."""

import pytest

from trilith.base.code_digest import SCHEME
from trilith.job.changes.keys import comparable_keys, with_new_names
from trilith.job.changes.unseen_inputs import InputComparer
from trilith.job.recipe.provenance import Provenance

JOB = {
    "job": "shop",
    "source": {"format": "parquet", "path": "data"},
    "label": {"column": "click"},
    "features": [{"name": "price", "kind": "numeric"}],
    "model": {"kind": "fm"},
}
# An edit is either shown by the new values of some features, or by nothing.
PRICE, SEEN, EXAMPLES, NOTHING, NO_EDIT = [{"price"}], [{"seen"}], [set()], [None], []


def feature(kind, **keys):
    return {"features": [{"name": "seen", "kind": kind, **keys}]}


def computed(function, *arguments, column="price"):
    return {"computed": {column: {"function": function, "of": dict.fromkeys(arguments, "number")}}}


def timed(keys, **event_time):
    return {**keys, "event_time": event_time}


def bucketed(*boundaries):
    return {"pairs": {"boundaries": {"price": [*boundaries]}}}


def explode(columns, **keys):
    return {"explode": {"columns": columns, **keys}}


HOUR = feature("hour_of_day")
EXPIRING = feature("categorical", ttl="1d")


@pytest.mark.parametrize(
    ("stored", "job", "shown_by"),
    [
        (feature("sequence", last=2), feature("sequence", last=8), SEEN),
        (feature("sequence"), feature("sequence", last=2), EXAMPLES),
        (feature("sequence"), feature("sequence", last=100), NO_EDIT),
        (feature("numeric"), feature("numeric", in_requests=0), NOTHING),
        (feature("categorical"), EXPIRING, NO_EDIT),
        (feature("multi_valued"), feature("multi_valued", max_values=2, truncate=True), SEEN),
        (feature("multi_valued"), feature("multi_valued", max_values=64), NO_EDIT),
        (timed(HOUR, column="shown"), timed(HOUR, column="logged"), SEEN),
        (timed(HOUR, column="ts", unit="s"), timed(HOUR, column="ts", unit="ms"), SEEN),
        (timed(HOUR, column="ts"), timed(HOUR, column="ts", unit="auto"), NO_EDIT),
        (timed(EXPIRING, column="shown"), timed(EXPIRING, column="logged"), EXAMPLES),
        (timed({}, column="shown"), timed({}, column="logged"), NO_EDIT),
        ({}, computed("shop:net", "a"), PRICE),
        (computed("shop:net", "a"), {}, PRICE),
        (computed("shop:net", "a"), computed("shop:gross", "a"), PRICE),
        (computed("shop:net", "a", "b"), computed("shop:net", "b", "a"), PRICE),
        ({}, computed("shop:net", "a", column="unused"), NO_EDIT),
        ({}, computed("shop:net", "a", column="click"), NOTHING),
        (bucketed(5, 20), bucketed(1, 5, 20), NOTHING),
        ({"pairs": "auto"}, bucketed(5, 20), NOTHING),
        ({"pairs": "off"}, bucketed(5, 20), NO_EDIT),
        ({}, {"missing": ["0"]}, PRICE),
        (explode({"item": "shown"}), explode({"item": "clicked"}), NOTHING),
        (explode(["item", "price"]), explode(["price", "item"]), NOTHING),
        (explode(["item"]), explode({"item": "item", "price": "prices"}), PRICE),
        (explode(["item"]), explode(["item", "unused"]), NO_EDIT),
        (explode(["item"]), explode(["item"], first_place=1), NOTHING),
        (explode(["item"]), explode(["item"], max_items=5), NO_EDIT),
    ],
)
def test_only_edits_of_existing_values_are_reported(stored, job, shown_by) -> None:
    comparer = InputComparer(*comparable_keys(JOB | stored, JOB | job))
    assert [edit.features for edit in comparer.edits()] == shown_by


def test_a_rename_hides_no_edit_of_the_same_feature() -> None:
    stored = {"features": [{"name": "old", "kind": "categorical", "in_requests": "a"}]}
    stored_keys, job_keys = comparable_keys(JOB | stored, JOB | feature("categorical"))
    [edit] = InputComparer(with_new_names(stored_keys, {"seen": "old"}), job_keys).edits()
    assert "`in_requests`" in edit.description


def with_code(digest=None, *, scheme=SCHEME):
    containers = {} if digest is None else {"shop:net": digest}
    keys = computed("shop:net", "a")
    provenance = Provenance(keys, {"shop:net": "1"}, scheme, [], containers)
    return Provenance.decode(provenance.encode())


@pytest.mark.parametrize(
    ("stored", "digest", "is_edited", "is_unverified"),
    [
        (with_code("2"), "2", False, False),
        (with_code("2"), "3", True, False),
        (with_code(), "3", True, False),
        (with_code("2"), None, True, False),
        # Earlier releases stored only the interpreter, and had other digests for the same code.
        (with_code("2", scheme=SCHEME.partition("/")[0]), "3", False, True),
        (with_code("2", scheme="cpython-399/2"), "3", False, True),
    ],
)
def test_only_comparable_digests_prove_an_edit(stored, digest, is_edited, is_unverified) -> None:
    assert bool(stored.edited_code(with_code(digest))) == is_edited
    assert bool(stored.unverified_code(with_code(digest))) == is_unverified


def test_a_base_model_stays_the_same_if_the_folder_moves_or_its_path_is_respelled() -> None:
    def with_base(absolute, spelled):
        return Provenance({"base": {"job": absolute}}, {}, "cpython-311", [spelled, None])

    stored = with_base("/shop/daily.yaml", "daily.yaml")
    assert stored.has_same_base(with_base("/moved/daily.yaml", "daily.yaml"))
    assert stored.has_same_base(with_base("/shop/daily.yaml", "../daily.yaml"))
    assert not stored.has_same_base(with_base("/shop/weekly.yaml", "weekly.yaml"))
