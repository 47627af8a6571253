"""`init` and `train` find the same problems in the data, and their advice is safe to follow."""

from __future__ import annotations

import gzip
import json
import re

import numpy as np
import pyarrow as pa
import pytest
from pyarrow import csv
from typer.testing import CliRunner

from tests.tools.init.test_draft import BASE, N, Y, draft_from_columns, kinds, random
from trilith.cli.app import app
from trilith.job import load_job
from trilith.job.data_notes.label_leakage import find_leak
from trilith.job.data_notes.times import DATE_PATTERNS, guess_formats
from trilith.job.planner import resolve_plan
from trilith.tools.init.sample import sample_data
from trilith.tools.init.text_format import FormatOptions

pytestmark = pytest.mark.system

SOME = random(20).random(N) < 0.4
WORDS = random(21).choice(["a", "b", "c"], N)


def notes_and_warnings(folder, columns, *options):
    """Return the notes of `init`, and the warnings of `train` for its job without the comments."""
    log, job = folder / "log.csv", folder / "job.yaml"
    csv.write_csv(pa.table(BASE | columns), log)
    command = ["init", str(log), "--label", "clicked", "-o", str(job), "--json", *options]
    result = CliRunner().invoke(app, command)
    assert result.exit_code == 0, result.output
    bare = folder / "bare.yaml"
    bare.write_text(re.sub("(?m)^#.*", "", job.read_text()))
    return json.loads(result.stdout)["notes"], warnings_of_train(bare)


def warnings_of_train(job):
    plan = resolve_plan(load_job(job), only_trains=True)
    return [*plan.warnings, *plan.data_notes(plan.source)]


@pytest.mark.parametrize("step", [1, -1])
def test_train_gives_no_warning_that_init_did_not_give(tmp_path, step):
    columns = {
        "ts": BASE["ts"][::step],
        "user": np.where(SOME, " u1", BASE["user"]),
        "shop": np.where(SOME, "a\u200b", WORDS),
        "copy": Y,
    }
    notes, warnings = notes_and_warnings(tmp_path, columns, "--keep", "copy")
    assert {warning.split()[0] for warning in warnings} == {*columns} - {"ts"}
    assert all(sum(note.startswith(warning) for note in notes) == 1 for warning in warnings)


def test_train_repeats_no_warning_of_init_but_reports_a_new_one(tmp_path):
    [note], _ = notes_and_warnings(tmp_path, {"copy": Y}, "--keep", "copy")
    assert note.startswith("copy may leak")
    assert warnings_of_train(tmp_path / "job.yaml") == []

    changed = {"copy": Y, "user": np.where(SOME, " u1", BASE["user"])}
    csv.write_csv(pa.table(BASE | changed), tmp_path / "log.csv")
    [warning] = warnings_of_train(tmp_path / "job.yaml")
    assert warning.startswith("user has spaces")


def test_a_reported_placeholder_hides_no_other_placeholder(tmp_path):
    def lists_with(placeholder):
        return np.char.add(np.where(SOME, f"{placeholder}|", ""), BASE["user"])

    columns = {"tags": lists_with("-1"), "topics": lists_with("unknown")}
    options = ["--kind", "tags=multi_valued", "--kind", "topics=multi_valued"]
    (tags, topics), _ = notes_and_warnings(tmp_path, columns, *options)
    assert tags.startswith("tags seems to have placeholders: '-1'")
    assert topics.startswith("topics seems to have placeholders: 'unknown'")
    assert warnings_of_train(tmp_path / "job.yaml") == []

    changed = columns | {"tags": lists_with("guest")}
    csv.write_csv(pa.table(BASE | changed), tmp_path / "log.csv")
    [warning] = warnings_of_train(tmp_path / "job.yaml")
    assert warning.startswith("tags seems to have placeholders: 'guest'")


def test_a_frequent_placeholder_hides_no_rarer_one(tmp_path):
    def lists_with(frequent, rare):
        prefixes = np.where(SOME, f"{frequent}|", np.where(WORDS == "a", f"{rare}|", ""))
        return np.char.add(prefixes, BASE["user"])

    def warnings_with(tags):
        csv.write_csv(pa.table(BASE | columns | {"tags": tags}), tmp_path / "log.csv")
        return warnings_of_train(tmp_path / "job.yaml")

    columns = {
        "tags": lists_with("undefined", "${tag}"),
        "topics": lists_with("undefined", "${id}"),
    }
    options = ["--kind", "tags=multi_valued", "--kind", "topics=multi_valued"]
    notes, _ = notes_and_warnings(tmp_path, columns, *options)
    assert any(
        note.startswith("topics seems to have placeholders: 'undefined', '${id}'") for note in notes
    )

    assert warnings_with(lists_with("${tag}", "undefined")) == []
    [warning] = warnings_with(lists_with("undefined", "${id}"))
    assert warning.startswith("tags seems to have placeholders: 'undefined', '${id}'")


@pytest.mark.parametrize(
    ("placeholder", "negative", "is_safe"),
    [("0", "0", False), ("-1", "-1", False), ("unknown", "unknown", False), ("guest", "0", True)],
)
def test_missing_is_not_advised_for_a_value_of_the_label(tmp_path, placeholder, negative, is_safe):
    columns = {"tags": np.char.add(np.where(SOME, f"{placeholder}|", ""), BASE["user"])}
    columns["clicked"] = np.where(Y, "yes" if negative.isalpha() else "1", negative)
    _, [warning] = notes_and_warnings(tmp_path, columns, "--kind", "tags=multi_valued")
    assert ("under `missing`" in warning) == is_safe


def test_markers_of_missing_numbers_cost_no_records(tmp_path):
    price = np.where(SOME, random(22).choice(["?", "NA"], N), BASE["price"].astype(str))
    assert draft_from_columns(tmp_path, {"price": price})[1].usable == N
    columns = {"price": np.where(SOME, "none", price), "clicked": np.where(Y, "click", "none")}
    _, facts = draft_from_columns(tmp_path, columns)
    assert (facts.usable, facts.positives) == (N, Y.sum())


def test_one_sided_columns_are_reported_whatever_their_name(tmp_path):
    certain = {"a": ~(SOME & (Y == 1)), "not_clicked": SOME & (Y == 0)}
    suspicious = {
        "c": np.where(SOME & (Y == 1), "d", WORDS),
        "e": [f"s{code}" for code in 2 * random(23).integers(40, size=N) + Y],
    }
    # A condition such as "out of stock" rules out a positive label honestly.
    honest = {"b": SOME & (Y == 0), "d": np.where(SOME & (Y == 0), "d", WORDS)}
    draft, facts = draft_from_columns(tmp_path, certain | suspicious | honest, label="clicked")
    assert {entry.column for entry in draft.left_out if entry.is_leak} == {*certain}
    assert {note.column for note in draft.notes} == {*suspicious}
    [note] = facts.notes
    assert note.startswith("c may leak")
    assert note.endswith("the same problem: e")


def test_leaks_of_a_numeric_label_are_reported(tmp_path):
    price = BASE["price"]
    columns = {"clicked": None, "a": np.exp(price / 9), "b": price + random(24).normal(0, 3, N)}
    draft, facts = draft_from_columns(tmp_path, columns, label="price")
    assert {*kinds(draft)} == {"user", "b"}
    assert [note.split()[0] for note in facts.notes] == ["b"]


def test_unrelated_columns_are_not_reported():
    rng = random(25)
    for _ in range(300):
        values = rng.zipf(rng.uniform(1.1, 4), N).astype(float)
        for labels in (1.0 * (rng.random(N) < rng.random()), rng.pareto(0.5, N)):
            assert find_leak(values, labels, is_number=rng.random() < 0.5) is None


@pytest.mark.parametrize(
    ("written", "formats"),
    [
        ("5/{}/2026", ["%m/%d/%Y"]),
        ("{}/5/2026", ["%d/%m/%Y"]),
        ("0{}-11-26 10:30", ["%d-%m-%y %H:%M"]),
        ("{}/1/2026", ["%d/%m/%Y", "%m/%d/%Y"]),  # the first days of months are as likely
    ],
)
def test_the_span_of_dates_tells_the_day_from_the_month(written, formats):
    dates = pa.array([written.format(day) for day in random(26).integers(2, 10, 50)])
    assert guess_formats(dates, DATE_PATTERNS, are_numbers=False) == formats


def test_a_truncated_file_is_sampled_up_to_the_damage(tmp_path):
    data = gzip.compress(b"a,b\n" + b"".join(b"%d,1\n" % number for number in range(60_000)))
    (tmp_path / "log.csv.gz").write_bytes(data[:-1_000])
    sample = sample_data(str(tmp_path / "log.csv.gz"), FormatOptions())
    assert len(sample.records) > 50_000
    assert len(sample.notes) == 1


def test_a_closed_loop_gets_the_warnings_about_its_log(tmp_path):
    columns = {"paid": [f"{9 * y + at / N:.3f} kr" for at, y in enumerate(Y)]}
    _, [warning] = notes_and_warnings(tmp_path, columns, "--keep", "paid")
    assert warning.startswith("paid may leak")
    command = ["init", str(tmp_path / "log.csv"), "-o", str(tmp_path / "loop.yaml"), "--json"]
    result = CliRunner().invoke(app, [*command, "--online", "--keep", "paid"])
    assert f"{warning} with --drop paid" in json.loads(result.stdout)["notes"]


@pytest.mark.parametrize(
    ("of_negatives", "reason"),
    [
        (np.nan, "it is set only for positives"),
        (7.0, "only positives differ from the negatives' usual value"),
        (
            np.resize([7.0, np.nan, np.nan], 200),
            "only positives differ from the negatives' usual value",
        ),
    ],
)
def test_the_reason_for_a_leak_says_whether_negatives_have_a_value(of_negatives, reason):
    labels = np.arange(200) % 2 * 1.0
    values = np.where(labels == 1, 3.0, of_negatives)
    assert find_leak(values, labels, is_number=False).reason == reason
