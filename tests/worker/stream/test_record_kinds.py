"""Each record gets one kind, which decides whether it trains and which state it updates."""

from dataclasses import replace

import numpy as np
import pyarrow as pa
import pytest

from tests.e2e.jobs import job_text
from trilith.job.schema.job_file import parse_job
from trilith.job.spec_builder import build_spec
from trilith.model.record_kinds import Effect, Kind
from trilith.worker.learning.enrichment import drop_examples
from trilith.worker.outcomes import Outcome
from trilith.worker.stream.micro_batch import MicroBatch
from trilith.worker.stream.preparation import prepare_batches

FEATURES = [
    {"name": "user", "kind": "categorical"},
    {"name": "item", "kind": "categorical"},
    {"name": "topic", "kind": "categorical", "attribute_of": "item"},
]
SHOWN = {"user": "u", "item": "i", "click": 0}
CLOSED_LOOP = {
    "source": {"format": "log", "path": "events/examples"},
    "event_time": {"column": "event_ts_us", "unit": "us"},
    "events": {"path": "events"},
    "serve": {"impressions": {"item": "item"}},
    "join": {"labels": {"click": {"window": "1m"}}},
}
RECOMMENDER = {"kind": "recommender", "user": "user", "item": "item"}


def prepare(records, **keys):
    keys = {"features": FEATURES, "label": {"column": "click"}, "model": {"kind": "fm"}} | keys
    examples = build_spec(parse_job(job_text(**keys))).examples
    names = dict.fromkeys(["user", "item", "topic", "click", *(n for r in records for n in r)])
    columns = pa.record_batch({name: [record.get(name) for record in records] for name in names})
    places = np.arange(len(records))
    raw = MicroBatch(0, len(records), ("p",), (0,), None, places, columns, places)
    [prepared] = prepare_batches([raw], examples)
    return prepared


def kinds_of(batch):
    return [Kind(kind) for kind in batch.record_kinds]


def test_a_joiners_views_and_actions_are_counted_and_only_its_examples_train():
    records = [
        SHOWN | {"tally": "shown"},
        {"item": "i", "topic": "t", "tally": "outside"},
        SHOWN | {"click": 1, "tally": "acted"},
        {"user": "u", "item": "i", "tally": "outside"},
        SHOWN | {"click": 1, "tally": "not"},
        {"user": "u", "item": "i"},
    ]
    prepared = prepare(records, statistics="auto", **CLOSED_LOOP)
    seen = prepared.seen
    assert kinds_of(prepared.batch) == [Kind.JOINED]
    assert prepared.batch.has_effect(Effect.IS_EXAMPLE).all()
    assert kinds_of(seen.batch) == [Kind.VIEW, Kind.CATALOG_UPDATE, Kind.ACTION]
    assert not seen.batch.has_effect(Effect.IS_EXAMPLE).any()
    assert seen.batch.has_effect(Effect.COUNTS_VIEW).tolist() == [True, False, False]
    assert seen.stores_attributes.tolist() == [True, True, False]
    assert seen.training_rows.tolist() == [-1]
    # The feed's event is skipped. The same record without the joiner's mark lacks its label.
    assert (prepared.records.skipped, [r.offset for r in prepared.records.rejected]) == (1, [5])


def test_a_feed_tells_impressions_events_listings_and_profiles_apart():
    features = [*FEATURES, {"name": "age", "kind": "categorical", "attribute_of": "user"}]
    records = [SHOWN, {"user": "u", "item": "i"}, {"item": "j"}, {"user": "u", "age": "young"}]
    prepared = prepare(records, features=features, model=RECOMMENDER)
    assert kinds_of(prepared.batch) == [Kind.EXAMPLE, Kind.EVENT, Kind.LISTING]
    assert kinds_of(prepared.seen.batch) == [*kinds_of(prepared.batch), Kind.CATALOG_UPDATE]


def test_a_feed_quarantines_an_invalid_event_that_its_joiner_passed_on():
    records = [{"user": "u", "item": item, "tally": "outside"} for item in ("i", None)]
    prepared = prepare(records, model=RECOMMENDER)
    assert kinds_of(prepared.batch) == [Kind.EVENT]
    assert (prepared.records.skipped, [r.offset for r in prepared.records.rejected]) == (0, [1])


@pytest.mark.parametrize(
    ("positive_if", "kind"), [("== yes", Kind.CATALOG_UPDATE), ('!= ""', Kind.EXAMPLE)]
)
def test_a_record_is_no_catalog_update_if_an_empty_label_is_valid(positive_if, kind):
    label = {"column": "click", "positive_if": positive_if}
    prepared = prepare([{"item": "i", "topic": "t"}], label=label)
    assert kinds_of(prepared.seen.batch) == [kind]


def test_a_record_with_a_valid_empty_label_is_a_catalog_update_if_it_lacks_its_weight():
    label = {"column": "click", "positive_if": '!= ""'}
    records = [SHOWN | {"click": "yes", "w": 2}, {"item": "i", "topic": "t"}]
    prepared = prepare(records, label=label, weight={"column": "w"})
    assert kinds_of(prepared.seen.batch) == [Kind.EXAMPLE, Kind.CATALOG_UPDATE]
    assert not prepared.records.rejected


def is_long(seconds):
    return pa.array(seconds > 10, mask=np.isnan(seconds))


def test_a_record_with_a_computed_label_is_a_catalog_update_only_if_that_label_is_missing():
    computed = {"long": {"function": f"{__name__}:is_long", "of": {"seconds": "number"}}}
    records = [{"item": "i", "topic": "t", "seconds": seconds} for seconds in (30, None)]
    prepared = prepare(records, label={"column": "long"}, computed=computed)
    assert kinds_of(prepared.seen.batch) == [Kind.EXAMPLE, Kind.CATALOG_UPDATE]


def test_a_job_without_state_does_not_read_a_joiners_final_labels():
    records = [SHOWN | {"tally": "not"}, SHOWN | {"click": 7, "tally": "labeled"}]
    prepared = prepare(records, features=FEATURES[:2])
    assert (prepared.batch.size, prepared.seen, prepared.records.rejected) == (1, None, [])


def test_dropping_a_duplicate_keeps_a_row_for_each_replayed_example():
    prepared = prepare([SHOWN] * 3)
    batch = prepare([SHOWN] * 5).batch
    replayed = replace(prepared, batch=batch, replayed=2).mark_already_trained(3)
    kept = drop_examples(replayed, np.array([1]), Outcome.DUPLICATE)
    assert (kept.batch.size, kept.seen.training_rows.tolist()) == (4, [0, 1, -1, -1])
