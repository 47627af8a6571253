"""Edits that change the values of features are found from the job keys."""

import pytest

from trilith.job.changes.unseen_inputs import describe_edited_inputs
from trilith.job.recipe.provenance import Provenance


def provenance(keys, base_paths=(None, None)):
    return Provenance(keys, {}, "cpython-311", [*base_paths])


def feature(**keys):
    return {"features": [{"name": "seen", **keys}]}


def computed(function):
    return {"computed": {"price": {"function": function}}}


def explode(**columns):
    return {"explode": {"columns": columns}}


@pytest.mark.parametrize(
    ("stored", "job", "is_reported"),
    [
        (feature(last=2), feature(last=8), True),
        (feature(last=8), feature(last=2), False),
        (feature(), feature(in_requests=0), True),
        (feature(), feature(ttl="1d"), False),
        ({}, {"missing": ["0"]}, True),
        (computed("shop:net"), computed("shop:gross"), True),
        ({}, computed("shop:net"), False),
        (explode(item="shown"), explode(item="clicked"), True),
        (explode(item="shown"), explode(item="shown", price="prices"), False),
    ],
)
def test_only_edits_of_existing_values_are_reported(stored, job, is_reported) -> None:
    assert any(describe_edited_inputs(provenance(stored), provenance(job))) == is_reported


def test_a_base_model_stays_the_same_if_the_folder_moves_or_its_path_is_respelled() -> None:
    def with_base(absolute, spelled):
        return provenance({"base": {"job": absolute}}, (spelled, None))

    stored = with_base("/shop/daily.yaml", "daily.yaml")
    assert stored.has_same_base(with_base("/moved/daily.yaml", "daily.yaml"))
    assert stored.has_same_base(with_base("/shop/daily.yaml", "../daily.yaml"))
    assert not stored.has_same_base(with_base("/shop/weekly.yaml", "weekly.yaml"))
