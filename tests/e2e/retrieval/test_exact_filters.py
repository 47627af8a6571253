"""Filters compare the original numbers of the records, regardless of the model's transforms."""

from __future__ import annotations

from decimal import Decimal

import msgspec
import numpy as np
import pyarrow as pa
import pytest

from tests.e2e.retrieval.test_recommend import SERVE, make_recommender
from tests.e2e.shop import FIRST_S, ITEM, USER, shop_job, train
from trilith import Between, Not
from trilith.model.columns.missing import USUAL_MISSING
from trilith.model.features import Numeric
from trilith.model.features.exact_numbers import read_exact_numbers
from trilith.model.features.rows import InputRows
from trilith.serving.server.http_api import _to_recommend_proto
from trilith.serving.server.json_messages import RecommendRequest

SMALL = [None, 0, 19.98, 19.99, 5994.99, 5995, 24999.99, 25000, 20260301, 20260302]
LARGE = [2**53, 2**53 + 1, 2**53 + 2, 2**63 - 1, 2**63 + 1, 2**64 - 2, 2**64 - 1, -(2**62) - 1]
NUMBERS = {
    "plain": ({}, SMALL + LARGE),
    "logged": ({"transform": "log1p", "missing": 0}, SMALL + LARGE),
    "scaled": ({"transform": "sqrt", "mean": 50, "scale": 7, "missing": 20}, SMALL + SMALL[:8]),
}
FEATURES = [
    {"name": name, "kind": "numeric", "attribute_of": "item", **settings}
    for name, (settings, _) in NUMBERS.items()
]
ITEMS = [
    {"item": f"i{at}", **{name: values[at] for name, (_, values) in NUMBERS.items()}}
    for at in range(len(SMALL + LARGE))
]


def job_of(folder, items, **changes):
    shown = [
        {"ts": FIRST_S + 10 * at, "user": 1, "click": at % 2, **item}
        for at, item in enumerate(items)
    ]
    return shop_job(folder, shown, features=[USER, ITEM, *FEATURES], **changes)


@pytest.mark.system
def test_exactly_the_items_within_the_bounds_pass(tmp_path) -> None:
    before = [{**item, "plain": item["plain"] and item["plain"] + 1} for item in ITEMS]
    after = [{"item": item["item"]} for item in ITEMS]
    train_settings = {"batch_size": 5, "shards": 2}
    job = job_of(tmp_path, before + ITEMS + after, serve=SERVE, train=train_settings)
    _, _, recommend = make_recommender(job, shortlist=1)
    for name, (_, values) in NUMBERS.items():
        known = {item["item"]: item[name] for item in ITEMS if item[name] is not None}
        everything = {item["item"] for item in ITEMS}
        for bound in (*known.values(), -5, 10**400):
            equal = {item for item, value in known.items() if value == bound}
            for wanted, expected in (
                (Between(at_least=bound), {item for item in known if known[item] >= bound}),
                (Between(at_most=bound), {item for item in known if known[item] <= bound}),
                (bound, equal),
                (Not(bound), everything - equal),
            ):
                assert {*recommend(1, len(values), {name: wanted})} == expected, (name, wanted)
        assert {*recommend(1, len(values), {name: [None]})} == everything - known.keys()
        assert {*recommend(1, len(values), {name: Not([None])})} == known.keys()
    assert recommend(1, 9, {"plain": Between(np.float32(19.99), Decimal("19.99"))}) == ["i3"]


@pytest.mark.system
def test_a_store_without_exact_values_filters_by_estimates(tmp_path) -> None:
    items = ITEMS[:6]
    train(job_of(tmp_path, items))
    again = [{"item": item["item"]} for item in items]
    _, _, recommend = make_recommender(job_of(tmp_path, items + again, serve=SERVE))
    for name in NUMBERS:
        assert {*recommend(1, 9, {name: Between(at_most=19.99)})} == {"i1", "i2", "i3"}
        assert recommend(1, 9, {name: 5995}) == ["i5"]


@pytest.mark.parametrize("transform", ["none", "log1p", "signed_log1p", "sqrt"])
def test_short_decimals_are_recovered_exactly_from_normalized_values(transform) -> None:
    values = np.append(np.random.default_rng(1).integers(-9_999, 9_999, 500) / 100, [0, -1, 5e6])
    feature = Numeric("x", "x", transform=transform, normalised=True)
    inputs = feature.extract(
        InputRows(pa.record_batch({"x": values}), np.zeros(len(values), np.int64))
    )
    assert feature.estimate_raw_values(inputs).tolist() == values.tolist()


@pytest.mark.parametrize(
    "column",
    [
        pa.array([19.99, 0.123], pa.float32()),
        pa.array([Decimal("19.99"), Decimal("0.123")], pa.decimal128(38, 18)),
        pa.array(["$19.99", "12.3%"]),
    ],
)
def test_exact_number_is_read_as_the_decimal_that_its_column_displays(column) -> None:
    assert read_exact_numbers(column, USUAL_MISSING).tolist() == [19.99, 0.123]


def test_an_integer_bound_over_http_is_exact() -> None:
    body = b'{"where": {"plain": {"at_least": %d, "at_most": %d}}}' % (2**53 + 1, 2**53 + 3)
    [sent] = _to_recommend_proto(msgspec.json.decode(body, type=RecommendRequest)).where
    assert (sent.at_least, sent.at_most) == (2**53, 2**53 + 4)
    assert sent.none_of == [str(2**53), str(2**53 + 4)]
