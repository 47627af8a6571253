"""`trilith init` tries its job, and says what is wrong with it."""

import json
import operator
import re
from pathlib import Path

import numpy as np
import pyarrow as pa
import pyarrow.csv
import pyarrow.parquet as pq
import pytest
import yaml

from tests.cli.test_init import run
from trilith.job import load_job
from trilith.job.planner import resolve_plan
from trilith.model.features.rows import InputRows

pytestmark = pytest.mark.system

ROWS = 2_000
RNG = np.random.default_rng(0)
ADS = RNG.integers(10, size=ROWS)
CLICKS = RNG.random(ROWS) < np.where(ADS % 2, 0.8, 0.2)


@pytest.fixture(autouse=True)
def _in_a_new_folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


def init(columns, *options, code=0):
    pq.write_table(pa.table({"ad_id": ADS, "click": CLICKS} | columns), "log.parquet")
    return json.loads(run("init", "log.parquet", "--json", *options, code=code).stdout)


def test_held_out_loss_is_that_of_the_true_probabilities_even_if_the_file_is_sorted():
    order = np.argsort(CLICKS, kind="stable")
    report = init({"ad_id": ADS[order], "click": CLICKS[order]})
    losses = [*map(float, re.findall(r"0\.\d+", report["reasons"]["trial"]))]
    assert losses == pytest.approx([0.5, 0.693], abs=0.06)
    assert report["notes"] == []


def test_latest_records_are_scored_by_a_frozen_model():
    times = np.random.default_rng(1).permutation(ROWS)
    report = init({"ts": 1_700_000_000 + 60 * times, "click": CLICKS ^ (times >= 0.8 * ROWS)})
    [note] = report["notes"]
    assert (
        "worse than a constant. Likely cause: it gains only while it trains on the latest" in note
    )


def test_a_shift_of_the_held_out_labels_is_named_as_the_cause():
    at = np.arange(ROWS)
    # The ads that were clicked most get no clicks at the end, and the others keep their rate.
    clicks = CLICKS & ((at < 0.8 * ROWS) | (ADS % 2 == 0))
    [note] = init({"ts": 1_700_000_000 + 60 * at, "click": clicks})["notes"]
    assert re.search(r"the mean label changes from 0\.[45]\d* to 0\.[01]\d* in the held-out", note)


def test_a_trial_on_noise_blames_the_features():
    [note] = init({"click": np.random.default_rng(4).random(ROWS) < 0.5})["notes"]
    assert "Likely cause: the features carry little signal" in note


def test_a_trial_with_too_few_positives_gives_no_warning():
    report = init({"click": np.random.default_rng(4).random(ROWS) < 0.01})
    assert report["notes"] == []
    assert "because there are too few positives" in report["reasons"]["trial"]


def test_an_amount_that_is_mostly_zero_is_no_slate():
    rng = np.random.default_rng(5)
    points = np.where(CLICKS & (rng.random(ROWS) < 0.2), 1 + rng.permutation(ROWS), 0)
    points[np.flatnonzero(~CLICKS)[:20]] = ROWS + 1 + np.arange(20)
    report = init({"points": points})
    assert "it identifies a slate" not in [entry["reason"] for entry in report["left_out"]]


def test_the_strongest_feature_of_an_easy_libsvm_file_is_kept_without_a_warning():
    # The first one-hot field gives the label in all but 1% of the lines.
    labels = (ADS % 2) ^ (np.arange(ROWS) % 100 == 0)
    fields = 1 + np.column_stack([ADS, *(10 * k + np.arange(ROWS) % (4 + k) for k in range(1, 6))])
    lines = (f"{labels[at]} {':1 '.join(map(str, row))}:1\n" for at, row in enumerate(fields))
    Path("easy.svm").write_text("".join(lines))
    report = json.loads(run("init", "easy.svm", "--json").stdout)
    assert report["left_out"] == []
    assert report["notes"] == []
    assert "the task is easy or a feature leaks" in report["reasons"]["trial"]


def test_a_libsvm_flag_that_occurs_only_in_positives_is_kept():
    lines = (f"{ad % 2} {1 + ad}:1 {11 + at % 7}:1\n" for at, ad in enumerate(ADS))
    Path("easy.svm").write_text("".join(lines))
    assert json.loads(run("init", "easy.svm", "--json").stdout)["left_out"] == []


def test_an_unnamed_index_is_listed_as_left_out():
    lines = (f"{at},a{ad},{int(CLICKS[at])}\n" for at, ad in enumerate(ADS))
    Path("log.csv").write_text(",ad,label\n" + "".join(lines))
    report = json.loads(run("init", "log.csv", "--json").stdout)
    assert report["notes"] == []
    assert [entry["reason"] for entry in report["left_out"]] == ["it has no name"]


def test_each_mostly_rejected_feature_is_named_and_no_job_is_written():
    words = [f"w{ad}" for ad in ADS]
    report = init({"a": words, "b": words}, "--kind=a=numeric", "--kind=b=numeric", code=2)
    assert report["message"].endswith("--drop a --drop b")
    assert not Path("job.yaml").exists()


def test_many_broken_lines_need_keep_going():
    lines = (f"a{n % 9},{n % 2}{',x' * (n > 300 and n % 3 == 0)}\n" for n in range(900))
    Path("log.csv").write_text("ad,label\n" + "".join(lines))
    assert "--keep-going" in run("init", "log.csv", code=5).output
    run("init", "log.csv", "--keep-going")
    run("job", "validate", "job.yaml")


def test_features_that_never_recur_or_give_away_the_label_are_reported():
    rng = np.random.default_rng(2)
    tags = rng.integers(30, size=(ROWS, 3))
    leaks = {
        "one_hot": [*np.eye(4)[2 * CLICKS + rng.integers(2, size=ROWS)]],
        "component": [*np.column_stack([rng.random((ROWS, 40)), CLICKS])],
        "entry": [*np.column_stack([tags, np.where(CLICKS, 99, tags[:, 0])])],
        "length": [row[: 2 + click] for row, click in zip(tags, CLICKS, strict=True)],
    }
    honest = {"tags": [*tags], "picture": [*rng.random((ROWS, 40)) + ADS[:, None] % 2]}
    notes = init(leaks | honest | {"tokens": [*rng.integers(2**40, size=(ROWS, 2))]})["notes"]
    row_ids, leaking = notes
    assert row_ids.endswith("give --drop tokens")
    assert {*re.findall(r"\w+", leaking)} & {*leaks, *honest} == {*leaks}


@pytest.mark.parametrize("rows", [300, ROWS])
def test_leaks_by_position_weight_or_history_are_reported_in_small_files_too(rows):
    rng = np.random.default_rng(3)
    items = np.char.add("i", rng.integers(300, size=(ROWS, 9)).astype(str))
    tags = np.char.add("t", rng.integers(30, size=(ROWS, 3)).astype(str))
    some = CLICKS & (rng.random(ROWS) < 0.5)
    history = np.column_stack([items[:, 1:4], np.where(CLICKS, items[:, 0], items[:, 4])])
    leaks = {
        "tag_weights": rng.random((ROWS, 3)) + CLICKS[:, None],
        "flags": np.eye(2, dtype=int)[CLICKS * 1],
        "history": rng.permuted(history, axis=1),
        "entry": np.column_stack([tags, np.where(some, "bought", tags[:, 0])]),
        "component": np.column_stack([rng.random((ROWS, 5)), some]),
    }
    honest = {
        "ad_id": ADS,
        "click": CLICKS,
        "item_id": items[:, 0],
        "seen": items[:, 5:],
        "tags": tags,
    }
    report = init({name: column[:rows].tolist() for name, column in (honest | leaks).items()})
    notes = " ".join(note for note in report["notes"] if "may leak" in note)
    assert {*re.findall(r"\w+", notes)} & {*honest, *leaks} == {*leaks}


def test_missing_labels_do_not_excuse_features_that_reject_records_together():
    columns = {
        own: ["x" if n % 6 == at else "5" for n in range(ROWS)] for at, own in enumerate("ab")
    }
    columns["click"] = pa.array(CLICKS, mask=np.arange(ROWS) < 200)
    kinds = "--kind=a=numeric", "--kind=b=numeric"
    assert "reject 33%" in init(columns, *kinds, code=2)["message"]
    assert any("reject 33%" in note for note in init(columns, *kinds, "--keep-going")["notes"])


@pytest.mark.parametrize(("kept", "first_label"), [(600, 0), (5_000, 100)])
def test_broken_lines_count_late_in_a_long_file_and_beside_missing_labels(
    monkeypatch, kept, first_label
):
    monkeypatch.setattr("trilith.tools.init.sample._KEPT_RECORDS", kept)
    lines = (
        f"a{n % 9},{n % 2 if n >= first_label else ''}{',x' * (n >= 1_500)}\n" for n in range(3_000)
    )
    Path("log.csv").write_text("ad,label\n" + "".join(lines))
    total = min(kept, 3_000)
    assert f"{total // 2:,} of {total:,} records" in run("init", "log.csv", code=5).output


def test_trial_leaves_out_text_and_unlabeled_records_and_tests_no_weightless_ones():
    at = np.arange(ROWS)
    columns = {"ts": 1_700_000_000 + 60 * at, "click": pa.array(CLICKS, mask=at < 1_000)}
    columns |= {"title": [f"ad {ad}" for ad in ADS], "w": 1.5 * (at < 1_800)}
    assert init(columns, "--kind=title=text", "--weight=w")["reasons"]["trial"] == (
        "without text features, trained on 800 examples; too few remain for a test"
    )


def test_trial_does_not_claim_that_the_catalog_lacks_its_items(caplog):
    events = (f"u{n % 17},i{n % 30},{1_700_000_000 + 60 * n}\n" for n in range(200))
    Path("log.csv").write_text("user_id,item_id,ts\n" + "".join(events))
    Path("items.csv").write_text("item_id,brand\n" + "".join(f"i{n},b{n % 3}\n" for n in range(30)))
    output = run("init", "log.csv", "--online", "--catalog=items.csv").output
    assert "is not in the catalog" not in output + caplog.text


def init_with_catalog(header, row, *options, code=0):
    """Draft a feed for a log of numbered items and a catalog of 360 rows, and return the output."""
    events = (
        f"u{n % 17},{n % 400},{('view', 'purchase')[n % 3 == 0]},{1_700_000_000 + 60 * n}"
        for n in range(800)
    )
    Path("log.csv").write_text("\n".join(["user_id,item_id,type,ts", *events]))
    Path("items.csv").write_text("\n".join([header, *map(row, range(360))]))
    return run("init", "log.csv", "--online", "--catalog=items.csv", *options, code=code).output


@pytest.mark.parametrize(
    ("header", "row", "options", "id_column", "is_noted"),
    [
        ("stock,legacy", lambda n: f"{n % 5},{n}", [], "legacy", False),
        ("stock,item_id", lambda n: f"{n % 5},{n // 6}", [], "item_id", False),
        ("stock,sku,family", lambda n: f"{n % 100},v{n},{n // 6}", [], "family", True),
        ("family,sku,weight", lambda n: f"{n % 60},v{n},{n % 100}", [], "family", True),
        (
            "left,sku,family",
            lambda n: f"{n % 7},v{n},{n // 6}",
            ["--available=left"],
            "family",
            True,
        ),
        ("size,sku,family", lambda n: f"{n % 7},v{n},{n // 6}", [], "size", True),
        ("size,sku,family", lambda n: f"{n % 7},v{n},{n // 6}", ["--drop=size"], "family", True),
    ],
    ids=["distinct", "named", "adjacent", "scattered", "available", "chance", "dropped"],
)
def test_a_catalog_id_that_only_its_repeated_numbers_suggest_gets_a_note(
    header, row, options, id_column, is_noted
):
    output = init_with_catalog(header, row, *options)
    stages = yaml.safe_load(Path("job.yaml").read_text())["stages"]
    assert stages["catalog_rows"].get("id", "item_id") == id_column
    assert (f"give --drop {id_column}" in output) == is_noted


def test_a_stock_is_not_taken_for_the_numbered_items_of_a_log():
    output = init_with_catalog("stock,sku", lambda n: f"{n % 5},v{n}", code=2)
    assert "has the IDs of item_id" in output


def test_a_kind_that_applies_to_the_catalog_is_not_reported_as_ignored_by_the_log():
    output = init_with_catalog(
        "item_id,type", lambda n: f"{n},a|b{n % 3}", "--kind=type=multi_valued"
    )
    assert "remove its --kind" not in output
    assert yaml.safe_load(Path("job.yaml").read_text())["features"][-1]["kind"] == "multi_valued"


@pytest.mark.parametrize("tag", ["red, dark", "red|dark", "red|dark;\tmatte"])
@pytest.mark.parametrize("logged", ["other", "tags"])
def test_the_lists_of_a_parquet_catalog_are_not_split_beside_a_csv_log(tag, logged):
    events = (f"u{n % 17},{n % 400},t{n % 400 % 3},{1_700_000_000 + n}" for n in range(1200))
    Path("log.csv").write_text("\n".join([f"user_id,item_id,{logged},ts", *events]))
    tags = [[f"t{n % 3}", f"{tag} {n % 4}"] for n in range(400)]
    pq.write_table(pa.table({"item_id": range(400), "tags": tags}), "items.parquet")
    run("init", "log.csv", "--online", "--catalog=items.parquet")

    feature = resolve_plan(load_job("job.yaml"), follow=True).examples.features.features[-1]
    rows = InputRows(pa.record_batch({"tags": tags[:1]}), np.zeros(1, np.int64))
    assert feature.fids_and_values(rows)[1].to_pylist() == tags[0]


def init_with_tags_in_both_tables(tags, to_text, log_format, *options):
    """Draft a job from a catalog with lists of tags, and a log with their text. Return the output."""
    pq.write_table(pa.table({"item_id": range(len(tags)), "tags": tags}), "items.parquet")
    items = [n % len(tags) for n in range(600)]
    events = {
        "user_id": [f"u{n % 17}" for n in range(600)],
        "item_id": items,
        "tags": [to_text(tags[item]) for item in items],
        "ts": range(1_700_000_000, 1_700_000_600),
    }
    write = {"csv": pyarrow.csv.write_csv, "parquet": pq.write_table}[log_format]
    write(pa.table(events), f"log.{log_format}")
    return run("init", f"log.{log_format}", "--online", "--catalog=items.parquet", *options).output


@pytest.mark.parametrize("log_format", ["csv", "parquet"])
@pytest.mark.parametrize("joiner", ["|", ";", ", "])
def test_a_list_in_both_a_log_and_its_catalog_keeps_the_separator_of_the_log(joiner, log_format):
    tags = [[f"genre {n % 3}", f"shade {n % 4}"] for n in range(60)]
    output = init_with_tags_in_both_tables(tags, joiner.join, log_format)

    feature = yaml.safe_load(Path("job.yaml").read_text())["features"][-1]
    assert feature["separator"] == joiner.strip()
    assert "also splits" not in output


@pytest.mark.parametrize("log_format", ["csv", "parquet"])
@pytest.mark.parametrize(
    ("tag", "to_text"), [("AC|DC", json.dumps), ("Action, Adventure", operator.itemgetter(0))]
)
def test_a_character_within_an_element_is_not_the_separator_of_the_log(tag, to_text, log_format):
    tags = [[tag if n % 3 == 0 else f"t{n % 3}", f"shade{n % 4}"] for n in range(60)]
    output = init_with_tags_in_both_tables(tags, to_text, log_format)

    feature = resolve_plan(load_job("job.yaml"), follow=True).examples.features.features[-1]
    for value, expected in ((tags[0], tags[0]), (json.dumps(tags[0]), tags[0]), (tag, [tag])):
        rows = InputRows(pa.record_batch({"tags": [value]}), np.zeros(1, np.int64))
        assert feature.fids_and_values(rows)[1].to_pylist() == expected
    assert "also splits" not in output


def test_a_stray_comma_in_the_catalog_does_not_hide_the_separator_of_the_log():
    tags = [[f"t{n % 3}", f"shade{n % 4}"] for n in range(60)]
    tags[0].append(",")
    output = init_with_tags_in_both_tables(tags, lambda names: ",".join(names[:2]), "csv")
    assert yaml.safe_load(Path("job.yaml").read_text())["features"][-1]["separator"] == ","
    assert "also splits" in output


def test_a_column_that_both_tables_drop_is_listed_once():
    tags = [[f"t{n % 3}", f"shade{n % 4}"] for n in range(60)]
    output = init_with_tags_in_both_tables(tags, "|".join, "csv", "--drop=tags")
    assert re.search(r"left out +tags: as given", output)


def test_a_separator_of_the_log_that_splits_an_element_of_the_catalog_gets_a_note():
    tags = [[f"t{n % 3}", f"shade{n % 4}", "red|blue"] for n in range(60)]
    output = init_with_tags_in_both_tables(tags, "|".join, "csv")
    assert "also splits elements of the catalog's lists, such as 'red|blue'" in output


def test_training_does_not_repeat_a_warning_about_baskets(caplog):
    rng = np.random.default_rng(0)
    baskets = ("|".join(map(str, rng.integers(40, size=1 + n % 3))) for n in range(600))
    events = (f"u{n % 17},{basket},{1_700_000_000 + 60 * n}" for n, basket in enumerate(baskets))
    Path("log.csv").write_text("\n".join(["user_id,item_id,ts", *events]))
    assert "lists of items" in run("init", "log.csv").output
    assert "lists of items" not in run("train", "job.yaml").output + caplog.text


def test_a_bad_row_of_a_catalog_gets_one_warning_for_all_its_features(caplog):
    def row(n):
        return f"{n},{n % 7}.5,{n % 9}.5,{n % 11}.5" if n else "Item,Price,Fat,Salt"

    output = init_with_catalog("item_id,price,fat,salt", row) + caplog.text
    [warning] = {
        line.partition("catalog: ")[2] for line in output.splitlines() if "is left out" in line
    }
    assert "'Price' of Item" in warning
    assert "fat (1 item), salt (1 item)" in warning


def test_no_job_is_written_if_only_unlabeled_records_have_a_time():
    at = np.arange(ROWS)
    times, labels = pa.array(1_700_000_000 + at, mask=at < 100), pa.array(CLICKS, mask=at >= 100)
    assert "--time none" in init({"ts": times, "click": labels}, "--time=ts", code=2)["message"]


def test_unknown_loss_is_reported():
    assert "poisson" in init({"click": ADS}, "--loss=huber", "--keep=ad_id", code=2)["message"]


@pytest.mark.parametrize("options", [[], ["--drop=f3"]])
def test_libsvm_index_that_is_left_out_is_in_no_list(options):
    lines = (f"{y:d} 3:{y / 2} {10 + n % 50}:1\n" for n, y in enumerate(CLICKS))
    Path("log.svm").write_text("".join(lines))
    report = json.loads(run("init", "log.svm", "--json", *options).stdout)
    assert "ids_10-59" in report["reasons"]["features"]
    assert float(re.search(r"log loss (\S+)", report["reasons"]["trial"])[1]) > 0.65


def test_speed_of_a_wide_job_is_reported(monkeypatch):
    monkeypatch.setattr("trilith.tools.init.trial._WIDE", 1)
    assert "per second" in init({})["reasons"]["trial"]


def test_a_job_without_a_trial_says_so():
    report = init({"title": [f"ad {ad}" for ad in ADS]}, "--kind=title=text", "--drop=ad_id")
    assert "trial" not in report["reasons"]
    assert any("was not tried" in note for note in report["notes"])
