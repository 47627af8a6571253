"""Drafting features from lists and maps."""

from __future__ import annotations

import json

import numpy as np
import pyarrow as pa
import pytest
from pyarrow.csv import write_csv

from tests.tools.init.test_draft import N, Y, draft_and_validate, draft_from_columns
from trilith.job.data_notes.notes import collect_data_warnings
from trilith.job.opening.file import JobDataFile
from trilith.job.planner import resolve_plan
from trilith.job.schema.job_file import parse_job
from trilith.model.features import IdSequence, MultiValued
from trilith.model.features.rows import InputRows
from trilith.tools.init import job_text
from trilith.tools.init.closed_loop import make_closed_loop
from trilith.tools.init.drafter import Options
from trilith.tools.init.exploration import add_exploration

pytestmark = pytest.mark.system

RNG = np.random.default_rng(7)
IDS = [(RNG.choice(60, RNG.integers(2, 7), replace=False) + 1).tolist() for _ in range(N)]
COUNTS = [RNG.geometric(0.2, len(row)).tolist() for row in IDS]
CODES = [RNG.integers(1, 500, len(row)).tolist() for row in IDS]
ITEMS = RNG.integers(1, 61, N)
MAP = pa.map_(pa.string(), pa.float32())


def paired(form, numbers=COUNTS):
    return [[*map(form.format, *rows, strict=True)] for rows in zip(IDS, numbers, strict=True)]


def joined(lists, separator="|"):
    return [separator.join(map(str, row)) for row in lists]


def padded(lists, value=0):
    return [row + [value] * (12 - len(row)) for row in lists]


def entries(folder, columns, **options):
    draft, _ = draft_from_columns(folder, columns, **options)
    return {feature.entry["name"]: feature.entry for feature in draft.features}


def extract(feature, column):
    rows = InputRows(pa.record_batch({"x": column}), np.zeros(len(column), np.int64))
    return feature.extract(rows, {}), rows.rejections


MAPS = [dict(zip(*rows, strict=True)) for rows in zip(paired("t{}"), COUNTS, strict=True)]
WEIGHTED = {
    "counts": joined(paired("t{}:{}")),
    "control character": joined(paired("t{}:{}.0"), "\x1d"),
    "typed": paired("t{}:{}"),
    "map": pa.array(MAPS, MAP),
    "json": [*map(json.dumps, MAPS)],
    "compact": ["{}"] + [json.dumps(row, separators=",:") for row in MAPS[1:]],
    "python": [*map(str, MAPS)],
}


@pytest.mark.parametrize("form", WEIGHTED)
def test_every_form_of_weighted_ids_is_the_same_feature(tmp_path, form):
    entry = entries(tmp_path, {"x": WEIGHTED[form]})["x"]
    feature = MultiValued("x", "x", 1, entry.get("separator"), weights=entry["weights"])
    column, rejections = extract(feature, WEIGHTED[form][1:])
    plain, _ = extract(MultiValued("x", "x", 1), paired("t{}")[1:])
    assert not rejections
    assert column.fids.tolist() == plain.fids.tolist()
    assert column.offsets.tolist() == plain.offsets.tolist()
    assert column.weights.tolist() == np.concatenate(COUNTS[1:]).tolist()


@pytest.mark.parametrize("prefix", ["t", "a, b|"])
def test_a_csv_cell_may_hold_a_map(tmp_path, prefix):
    cells = [text.replace("t", prefix) for text in WEIGHTED["json"]]
    write_csv(pa.table({"x": cells, "click": Y}), tmp_path / "log.csv")
    draft, facts = draft_and_validate(tmp_path / "log.csv")
    assert (draft.features[0].entry["weights"], facts.usable) == ("x", N)


def test_only_malformed_maps_are_rejected():
    texts = [None, "", '{"a:b": 2, "c": null}', '{"a": "b"}', '{"a": 1, "b": 2', '{"a": [1]}']
    column, rejections = extract(MultiValued("x", "x", 1, weights="x"), texts)
    assert column.lengths[:3].tolist() == [0, 0, 1]
    assert {*rejections} == {3, 4, 5}


def test_a_colon_alone_makes_no_weights(tmp_path):
    columns = {
        "codes": joined(paired("t{}:{}", CODES)),
        "categories": joined([[f"t{n}:{n % 5}" for n in row] for row in IDS]),
        "clocks": joined([[f"{n % 24}:0{n % 7}" for n in row] for row in CODES]),
        "fields": [f"os:{row[0]}|site:{row[1]}" for row in COUNTS],
    }
    found = entries(tmp_path, columns)
    assert not any("weights" in found[name] for name in columns)


def test_kind_overrides_the_guess_about_pairs(tmp_path):
    columns = {"a": WEIGHTED["counts"], "b": joined(paired("t{}:{}", CODES))}
    found = entries(tmp_path, columns, kinds={"a": "multi_valued", "b": "weights"})
    assert [found[name].get("weights") for name in "ab"] == [None, "b"]


def test_other_objects_are_left_out(tmp_path):
    assert "x" not in entries(tmp_path, {"x": [json.dumps({"a": "b", "c": row}) for row in IDS]})


def test_a_list_of_lists_is_rejected_as_such():
    _, rejections = extract(IdSequence("x", "x", 1), [[[1, 2], [3, 4]]])
    assert "list of lists" in rejections[0].problem


def test_declared_padding_is_no_placeholder(tmp_path):
    draft, _ = draft_from_columns(tmp_path, {"x": padded(IDS)}, kinds={"x": "multi_valued"})
    text = job_text.render_job_file(draft, "j", "job.yaml")
    for kind, is_reported in ("sequence", True), ("sequence, padding: 0", False):
        job = parse_job(text.replace("multi_valued", kind), folder=tmp_path)
        plan = resolve_plan(job)
        warnings = collect_data_warnings(job, plan.examples, plan.source)
        assert ("placeholders" in " ".join(warnings)) == is_reported


def test_a_closed_loop_keeps_the_weights(tmp_path):
    draft, _ = draft_from_columns(tmp_path, {"item": ITEMS, "x": WEIGHTED["map"]}, online=True)
    draft = add_exploration(make_closed_loop(draft, "j", "1m", 2 * 10**15), Options(), 3)
    text = job_text.render_job_file(draft, "j", "job.yaml")
    assert "weights: x" in text
    assert parse_job(text, folder=tmp_path).settings.bandit is None


def test_a_map_in_json_lines_is_one_feature(tmp_path):
    records = [
        {"x": x, "page": {"n": len(x) / 4}, "click": int(y)} for x, y in zip(MAPS, Y, strict=True)
    ]
    (path := tmp_path / "log.jsonl").write_text("".join(json.dumps(r) + "\n" for r in records))
    draft, _ = draft_and_validate(path)
    assert {f.column: f.entry.get("weights") for f in draft.features} == {"x": "x", "page.n": None}
    job = parse_job(job_text.render_job_file(draft, "j", "job.yaml"), folder=tmp_path)
    assert JobDataFile(job, str(path), None).has_column("x")


@pytest.mark.parametrize(
    ("history", "keys"),
    [
        (IDS, {}),
        (joined(padded(IDS)), {"separator": "|", "padding": "0"}),
        ([row[::-1] for row in padded(IDS, -1)], {"padding": "-1", "oldest_first": True}),
        (joined(padded(IDS, "<pad>"), " "), {"separator": " ", "padding": "<pad>"}),
        (padded(paired("{}:{}"), "0:0"), {"padding": "0", "weights": "seen"}),
    ],
)
def test_a_history_is_a_sequence_of_the_item(tmp_path, history, keys):
    columns = {"item_id": ITEMS, "shop_id": ITEMS % 30, "seen": history}
    expected = {"name": "seen", "kind": "sequence", "of": "item_id"}
    assert entries(tmp_path, columns)["seen"] == expected | keys


def test_small_integers_need_more_evidence_than_overlap(tmp_path):
    small = [[n % 9 for n in row] for row in IDS]
    columns = {
        "item_id": ITEMS,
        "cate_id": ITEMS % 9,
        "seen": IDS,
        "hist_cate": small,
        "tags": small,
    }
    found = entries(tmp_path, columns)
    assert [found[name].get("of") for name in ("seen", "hist_cate", "tags")] == [
        "item_id",
        "cate_id",
        None,
    ]
    kinds = {"seen": "multi_valued", "tags": "sequence"}
    found = entries(tmp_path, columns, kinds=kinds)
    assert {name: found[name]["kind"] for name in kinds} == kinds


@pytest.mark.parametrize(
    ("ids", "second", "is_weight"),
    [
        (IDS, COUNTS, True),
        (joined(IDS), joined(COUNTS), True),
        (padded(IDS), np.divide(padded(COUNTS), 8).tolist(), True),
        (padded(IDS), RNG.random((N, 12)).tolist(), False),
        (IDS, CODES, False),
        (IDS, [[n % 5 for n in row] for row in IDS], False),
        (IDS, [[1_700_000_000 + n for n in row] for row in COUNTS], False),
    ],
)
def test_a_parallel_list_is_weights_only_if_it_counts_or_scores(tmp_path, ids, second, is_weight):
    for kinds in {}, {"b": "multi_valued" if is_weight else "weights"}:
        found = entries(tmp_path, {"a": ids, "b": second}, kinds=kinds)
        expected = ("b", False) if is_weight != bool(kinds) else (None, True)
        assert (found["a"].get("weights"), "b" in found) == expected
