"""The sample of recent examples is bounded, fits any layout, and keeps no stale or deleted value."""

from dataclasses import replace

import numpy as np
import pytest
from numpy.testing import assert_array_equal

from trilith.base.errors import CorruptFileError
from trilith.model.batch import FidColumn
from trilith.model.features.layout import FeatureLayout, FidField
from trilith.model.fids import make_fid
from trilith.model.recent_examples import MOST_BYTES, MOST_EXAMPLES, LabelColumn, RecentExamples
from trilith.ps.features import FeatureDescription
from trilith.ps.labels import LabelTarget
from trilith.ps.store.description import ModelDescription
from trilith.ps.store.formats.envelope import FileKind, encode_record

USER = FeatureDescription("user", "categorical", (("column", "uid"),), "default", 1)
TAGS = FeatureDescription("tags", "multi_valued", (("column", "tags"),), "default", 2)
PRICE = FeatureDescription("price", "numeric", (("column", "price"),))
CLICK = LabelTarget("click", None, "logistic", None)


def sample_of(users, tags_each=3):
    """Return examples whose time, price and label equal their user. Each slate has two examples."""
    users = np.array(users, np.int64)
    floats = users.astype(np.float32)
    tags = np.arange(len(users) * tags_each, dtype=np.uint64)
    offsets = np.arange(len(users) + 1) * tags_each
    return RecentExamples(
        event_ts_us=users,
        weights=floats + 1,
        slates=np.arange(len(users)) // 2,
        ids={
            "user": FidColumn(users.astype(np.uint64) | np.uint64(make_fid(1, 0))),
            "tags": FidColumn(tags, offsets, tags.astype(np.float32)),
        },
        numbers={"price": floats[:, None]},
        label_columns={"click": LabelColumn(CLICK, floats, floats / 2)},
        features=(USER, TAGS, PRICE),
    )


def model_of(*features, **labels):
    return ModelDescription(
        0, {}, {}, features, labels=(*labels,), label_targets=(*labels.values(),)
    )


def stored(sample):
    return RecentExamples.decode(sample.encode())


def test_a_stored_sample_fits_another_layout():
    sample = stored(sample_of([4, 6]))
    fields = (
        FidField("reader", 7, "default"),
        FidField("tags", 8, "default", "sum", longest=2, weighted=True),
        FidField("price", 9, "default"),
        FidField("user", 10, "default", "sum"),
    )
    layout = FeatureLayout(
        fields, ("cost", "learned", "look", "1\tlook"), ("learned",), vectors=("look",)
    )
    batch = sample.batch(layout, {"reader": "user", "cost": "price", "look": "price"})

    assert batch.columns["reader"].fids.tolist() == [make_fid(7, 4), make_fid(7, 6)]
    assert batch.columns["tags"].fids.tolist() == [make_fid(8, tag) for tag in (0, 1, 3, 4)]
    assert batch.columns["tags"].weights.tolist() == [0, 1, 3, 4]
    assert batch.columns["price"].fids.tolist() == [make_fid(9, None)] * 2
    assert batch.columns["user"].lengths.tolist() == [0, 0]
    assert_array_equal(batch.dense, [[4, np.nan, 0, 0], [6, np.nan, 0, 0]])
    assert sample.predictions("click").tolist() == [2, 3]
    assert sample.weights.tolist() == [5, 7]
    assert stored(RecentExamples()).tail(5).batch(layout).size == 0


def test_the_newest_examples_stay_within_both_limits():
    sample = sample_of(range(MOST_EXAMPLES)).extended([sample_of([7, 8, 9, 10])])
    assert sample.labels("click").tolist() == [*range(4, MOST_EXAMPLES), 7, 8, 9, 10]
    assert set(np.unique(sample.slates, return_counts=True)[1]) == {2}

    long = RecentExamples().extended([sample_of(range(500), tags_each=1_000)])
    tags = long.ids["tags"]
    assert 0.98 * MOST_BYTES < tags.fids.nbytes + tags.weights.nbytes <= MOST_BYTES
    assert long.event_ts_us[-1] == 499


def test_renaming_keeps_values_and_redefining_drops_them():
    sample = stored(sample_of([4, 6]))
    renamed = sample.named_as(model_of(replace(USER, name="reader"), PRICE, tap=CLICK))
    assert [*renamed.ids, *renamed.numbers] == ["reader", "price"]
    assert renamed.labels("tap").tolist() == [4, 6]

    price = replace(PRICE, settings=(("column", "cents"),))
    redefined = model_of(USER, TAGS, price, click=CLICK._replace(positive_if="> 3"))
    continued = sample.named_as(redefined).extended([sample_of([8])])
    assert_array_equal(continued.numbers["price"].ravel(), [np.nan, np.nan, 8])
    assert_array_equal(continued.labels("click"), [np.nan, np.nan, 8])


def test_a_deletion_also_removes_the_examples_that_predate_its_feature():
    anonymous = sample_of([1, 2]).named_as(model_of(PRICE, click=CLICK))
    sample = stored(anonymous.extended([sample_of([3, 4])]))
    assert sample.without_deleted({"uid": np.uint64([3])}).event_ts_us.tolist() == [4]


def test_a_deletion_in_an_unknown_column_empties_the_sample_only_once():
    deleted = {"guest": np.uint64([9])}
    later = stored(sample_of([1, 2]).without_deleted(deleted).extended([sample_of([3])]))
    assert later.without_deleted(deleted).event_ts_us.tolist() == [3]
    assert later.without_deleted({"guest": np.uint64([9, 10])}).size == 0


def test_damage_is_reported_as_a_corrupt_file():
    sample = sample_of([1, 2])
    uneven = replace(sample, weights=sample.weights[:1]).encode()
    uncompressed = encode_record(FileKind.RECENT_EXAMPLES, [5, b"plain"])
    for data in (b"", sample.encode()[:-1], uneven, uncompressed):
        with pytest.raises(CorruptFileError):
            RecentExamples.decode(data)
