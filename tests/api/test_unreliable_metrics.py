"""A Model warns once if its metrics are inflated."""

import pytest

import trilith
from tests.e2e.modeling.test_label_delay import clicks
from tests.properties.test_no_interface_succeeds_on_random_labels import noise

pytestmark = pytest.mark.system


def test_training_on_overlapping_tables_warns_once():
    table = noise("random").drop_columns("w")
    model = trilith.Model(label="click").fit(table)
    with pytest.warns(trilith.DataWarning, match="already trained on"):
        model.partial_fit(table[100:])
    model.partial_fit(table[200:])


def test_learn_one_warns_about_sorted_records():
    model, records = trilith.Model(label="click"), noise("sorted").drop_columns("w").to_pylist()
    with pytest.warns(trilith.DataWarning, match="shuffle"):
        list(map(model.learn_one, records))


def test_table_spanning_less_than_the_label_delay_causes_a_warning():
    log = clicks(600).drop_columns("known")
    model = trilith.Model(label="click", time="ts", delay="5m").fit(log[:300])
    model.partial_fit(log[300:590])
    with pytest.warns(trilith.DataWarning, match="delay ends with each call"):
        model.partial_fit(log[590:])
