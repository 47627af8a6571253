"""The migrations give the forms that today's code writes, and leave the stored files as they are."""

import json
from dataclasses import replace

import numpy as np
import pytest
from msgspec import structs

from tests.job.test_batch_growth import plan_of
from tests.ps.store.manifests import DESCRIPTION, make_manifest
from trilith.job.model_recipe import Rules
from trilith.job.model_spec import TrainedModel
from trilith.migrations.state_tables import (
    migrate_table,
    migrate_variable,
    pad_rows,
    width_without_sort_keys,
)
from trilith.model.stages.normalized import QUANTILES
from trilith.ps.merge_rules import LATEST
from trilith.ps.optimizers import QuantileSketch
from trilith.ps.state.counters import WindowedCounters
from trilith.ps.state.event_order import ENTRY, ORDER_WORDS
from trilith.ps.store.description import DenseDescription, TableDescription, describe_model
from trilith.ps.store.manifest import decode_manifest, encode_manifest
from trilith.ps.store.names import manifest_name


@pytest.mark.parametrize(
    ("sentence", "rule"),
    [
        ("tally of 2 over 10, 60 s", WindowedCounters(2, (10, 60))),
        (
            r'tally of 3 over 10 s with sums of ["a, b s", "c\"]"]',
            WindowedCounters(3, (10,), ("a, b s", 'c"]')),
        ),
    ],
)
def test_counters_get_the_current_width_and_settings(sentence, rule):
    old_width = rule.width - ORDER_WORDS
    assert migrate_table("@statistics", old_width, sentence) == (rule.width, rule.stored_as)
    assert migrate_table("@statistics", rule.width, rule.stored_as) is None


@pytest.mark.parametrize(("name", "sort_keys"), [("@histories", 4), ("@vectors", 1)])
def test_state_rows_get_room_for_their_sort_keys(name, sort_keys):
    old_width = 4 * ENTRY
    width = old_width + ORDER_WORDS * sort_keys
    assert migrate_table(name, old_width, "sgd") == (width, LATEST)
    assert migrate_table(name, width, LATEST) is None
    assert migrate_table("default", old_width, "sgd") is None
    assert width_without_sort_keys(name, width) == old_width


def test_rows_are_padded_with_zeros_at_the_end():
    assert pad_rows(np.float32([[1, 2], [3, 4]]), 3).tolist() == [[1, 2, 0], [3, 4, 0]]


def test_only_quantiles_without_sketches_get_them():
    sketch = QuantileSketch()
    migrated = migrate_variable(QUANTILES, (2, 16), "running_mean")
    assert migrated == (sketch.state_width(32), sketch.name)
    assert migrate_variable(QUANTILES, (2, 16), sketch.name) is None
    assert migrate_variable("base_rate", (2, 16), "running_mean") is None


def test_a_manifest_is_read_in_the_current_form_and_written_in_that_of_its_files():
    old = replace(
        DESCRIPTION,
        tables={"@vectors": TableDescription(4, 0, "sgd", "zeros", {})},
        dense={QUANTILES: DenseDescription((2, 16), 0, "running_mean")},
    )
    manifest = replace(make_manifest(1), description=old)
    data = encode_manifest(manifest)

    read = decode_manifest(data, manifest_name(manifest.at))
    assert read.description.tables["@vectors"].width == 4 + ORDER_WORDS
    assert read.description.dense[QUANTILES].optimizer == QuantileSketch.name
    assert encode_manifest(read) == data


@pytest.mark.parametrize("recipe", [None, '{"version": 1}'])
def test_the_rules_of_the_first_releases_survive_every_save(recipe):
    plan = plan_of()
    assert plan.recipe.rules == Rules()

    first = plan.with_stored_model(
        TrainedModel(replace(describe_model(plan.shards), recipe=recipe))
    )
    rules = first.recipe.rules
    # This also shows that the migration spells each rule correctly.
    current = structs.asdict(Rules())
    assert all(value != current[name] for name, value in structs.asdict(rules).items())

    saved = describe_model(first.shards)
    assert json.loads(saved.recipe)["version"] == plan.recipe.version
    for use in ({}, {"is_loaded": True}, {"is_other": True}):
        assert plan.with_stored_model(TrainedModel(saved, **use)).recipe.rules == rules
