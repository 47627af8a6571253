"""IDs of several types in one list keep their identity in requests, events, the joiner and lists of records."""

from __future__ import annotations

import json

import numpy as np
import pyarrow as pa
import pytest

from tests.more import extra_cases
from trilith.ingest import events_pb2
from trilith.ingest.arrow import concat_batches
from trilith.ingest.events_service.http_endpoints import _feedback_to_jsonl
from trilith.ingest.events_service.payload import dicts_to_batch, read_records
from trilith.ingest.events_service.python_records import to_plain_record
from trilith.ingest.joiner.keys import compute_join_keys
from trilith.model.assembly.explode import ExplodeSpec
from trilith.model.features import Categorical, FeatureSpec, MultiValued
from trilith.model.fids import make_fid
from trilith.serving.predict.cells import WireRequest
from trilith.serving.predict.fast_path import FastPathReader
from trilith.serving.predict.inputs import input_fields
from trilith.serving.predict.query import QueryRules, read_query
from trilith.serving.requests import packed_request, row_wise_request
from trilith.serving.server.json_requests import PredictDecoder

URL = "https://shop.example/" + "a-long-path/" * 300
# Each ID as a string, with its other spellings.
IDS = {
    "0": [0, 0.0, -0.0],
    "11": [11, 11.0, "11.0"],
    "-7": [-7, -7.0],
    "2.5": [2.5],
    "true": [True],
    "b": [],
    "011": [],
    URL + "1": [],
    URL + "2": [],
    **{str(2**bits): [2**bits, 2.0**bits] for bits in (48, 53, 63, 64)},
    **{
        str(number): [number]
        for number in (2**53 + 1, 2**63 - 1, 2**63 + 3, 2**64 - 2, 3 - 2**62, 10**25)
    },
}
ITEMS = FeatureSpec((Categorical("item", "item", 1),))
TAGS = FeatureSpec((MultiValued("item", "item", 1),))
RULES = QueryRules(input_fields(ITEMS), 100)
SEEDS = [0, *extra_cases(range(1, 30))]


def slates(seed, count=150):
    """Yield distinct IDs as strings, and the same IDs in random spellings."""
    rng = np.random.default_rng(seed)
    for _ in range(count):
        names = [[*IDS][at] for at in rng.permutation(len(IDS))[: rng.integers(1, 5)]]
        yield names, [random_spelling(rng, name) for name in names]


def random_spelling(rng, name):
    spellings = [name, *IDS[name], *IDS[name]]
    return spellings[rng.integers(len(spellings))]


def requests(items):
    candidates = [{"item": item} for item in items]
    yield PredictDecoder(100)(json.dumps({"candidates": candidates}).encode())
    yield row_wise_request({}, candidates)
    yield packed_request({}, {"item": items})
    yield packed_request({}, {"item": [[item] for item in items]})


def fids(spec, columns):
    found = spec.extract(columns, np.zeros(columns.num_rows, np.int64))
    assert not found.rejections
    return found.columns["item"].fids.tolist()


def appended(records):
    """Yield the records as the events service receives them from each kind of client."""
    lines = "\n".join(map(json.dumps, records)).encode()
    yield read_records(events_pb2.AppendRequest(json_lines=lines), 0)
    yield dicts_to_batch([to_plain_record(record) for record in records])
    yield concat_batches([dicts_to_batch([record]) for record in records])


@pytest.mark.parametrize("seed", SEEDS)
def test_click_has_the_same_join_key_as_its_impression(seed) -> None:
    rng, direct = np.random.default_rng(seed), FastPathReader(ITEMS, 100, 1_000)
    for names, items in slates(seed):
        expected = [make_fid(1, name) for name in names]
        keys = compute_join_keys(
            pa.record_batch({"request_id": ["5"] * len(names), "item": names})
        )[0]
        assert len(np.unique(keys, axis=0)) == len(names)
        for request in requests(items):
            shown = read_query(request, RULES, 0).candidates
            assert fids(ITEMS, shown) == expected, items
            shown = shown.append_column("request_id", pa.array(["5"] * len(names)))
            assert compute_join_keys(shown)[0].tolist() == keys.tolist(), items
            wire = direct.decode(request.SerializeToString())
            if isinstance(wire, WireRequest) and (found := direct.extract_features(wire, 0)):
                assert found.ids.of_field(0).tolist() == expected, items
        clicks = [
            {
                "request_id": [5, "5", 5.0, [5]][rng.integers(4)],
                "item": [item, item, [item]][rng.integers(3)],
            }
            for item in (random_spelling(rng, name) for name in names)
        ]
        for actions in appended(clicks):
            assert compute_join_keys(actions)[0].tolist() == keys.tolist(), clicks
        feedback = json.dumps([{"request_id": 5, "item": item} for item in items]).encode()
        posted = events_pb2.AppendRequest(json_lines=_feedback_to_jsonl(feedback, 1))
        assert compute_join_keys(read_records(posted, 0))[0].tolist() == keys.tolist(), items


@pytest.mark.parametrize("seed", SEEDS)
def test_record_lists_preserve_their_ids(seed) -> None:
    rng, explode = (
        np.random.default_rng(seed),
        ExplodeSpec({"item": "item"}, positive_in="clicked"),
    )
    drawn = list(slates(seed))
    for several in zip(drawn[::3], drawn[1::3], drawn[2::3], strict=True):
        expected = [make_fid(1, name) for names, _ in several for name in names]
        labels = [int(name == names[-1]) for names, _ in several for name in names]
        lists = [items for _, items in several]
        for request in (
            row_wise_request({}, [{"item": items} for items in lists]),
            packed_request({}, {"item": lists}),
        ):
            assert fids(TAGS, read_query(request, RULES, 0).candidates) == expected, lists
        for written in (list, json.dumps, str):
            records = [
                {"item": written(items), "clicked": random_spelling(rng, names[-1])}
                for names, items in several
            ]
            for columns in appended(records):
                assert fids(TAGS, columns) == expected, records
                examples = explode.explode(columns).columns
                assert fids(ITEMS, examples) == expected, records
                assert examples["label"].to_pylist() == labels, records


def test_feedback_accepts_every_id_that_a_request_accepts() -> None:
    items = [b"ab", np.uint64(2**63 + 3), np.float32(11), np.str_("b"), np.bytes_(b"c")]
    expected = [make_fid(1, name) for name in ("ab", 2**63 + 3, 11, "b", "c")]
    request = row_wise_request({}, [{"item": item} for item in items])
    assert fids(ITEMS, read_query(request, RULES, 0).candidates) == expected
    assert (
        fids(ITEMS, dicts_to_batch([to_plain_record({"item": item}) for item in items])) == expected
    )
