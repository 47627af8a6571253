"""Drafting a job from its data: formats, labels, times, feature kinds and leaks."""

from __future__ import annotations

import gzip
import json

import numpy as np
import pyarrow as pa
import pyarrow.parquet as pq
import pytest

from trilith.job.data_notes.data_facts import profile_data
from trilith.job.planner import resolve_plan
from trilith.job.schema.job_file import parse_job
from trilith.model.columns.values import as_strings
from trilith.tools.init import job_text, sample, text_format
from trilith.tools.init.columns import ColumnProfile
from trilith.tools.init.draft import add_pair_counts, draft_job
from trilith.tools.init.drafter import Options
from trilith.tools.init.errors import InitError, NoLabelError
from trilith.tools.init.event_time import parse_times

pytestmark = pytest.mark.system

N = 600
START = 1_700_000_000


def random(seed):
    return np.random.default_rng(seed)


Y = (random(0).random(N) < 0.3).astype(int)
BASE = {
    "ts": START + 600 * np.arange(N),
    "user": [f"u{number}" for number in random(1).integers(40, size=N)],
    "price": random(2).uniform(1, 50, N).round(2),
    "clicked": Y,
}
ROWS = [[str(value) for value in row] for row in zip(*BASE.values(), strict=True)]


def text(delimiter=",", header=tuple(BASE), rows=ROWS):
    return "".join(delimiter.join(row) + "\n" for row in ([header] if header else []) + rows)


def draft_and_validate(path, **options):
    """Return the draft, and the facts that validation finds with its job file."""
    draft = job_text.add_paths(
        draft_job(str(path), Options(**options)), str(path), path.parent, "j"
    )
    job = parse_job(job_text.render_job_file(draft, "j", "job.yaml"), folder=path.parent)
    facts = profile_data(resolve_plan(job))
    assert facts.rejection is None
    return draft, facts


def draft_from_columns(folder, columns, **options):
    path = folder / "log.parquet"
    pq.write_table(pa.table({k: v for k, v in (BASE | columns).items() if v is not None}), path)
    return draft_and_validate(path, **options)


def kinds(draft):
    return {feature.entry["name"]: feature.entry["kind"] for feature in draft.features}


def only_if(is_set, values):
    return [value if flag else None for flag, value in zip(is_set, values, strict=True)]


FILES = {
    "plain.csv": text().encode(),
    "tabs.txt.gz": gzip.compress(text("\t").encode()),
    "colons.dat": text("::").encode(),
    "headerless.csv": text(header=()).encode(),
    "row-names.tsv": text("\t", rows=[[str(at), *row] for at, row in enumerate(ROWS)]).encode(),
    "trailing-delimiter.csv": text(rows=[[*row, ""] for row in ROWS]).encode(),
    "typed.inter": text("\t", [f"{name}:token" for name in BASE]).encode(),
    "german.csv": text(";").replace(".", ",").replace("u1", "ü1").encode("cp1252"),
    "wide.csv": text("\t").encode("utf-16"),
    "titled.csv": ("Report,,,\n\n" + text()).encode(),
    "spaced.csv": text(", ").encode(),
    "multiline.csv": text().replace(",u1,", ',"u\n1",').encode(),
    "stray-quote.tsv": text("\t").replace("\tu1\t", '\t"u1\t').encode(),
    "records.log": "".join(
        json.dumps(
            {"ts": int(ts), "user": {"id": user}, "price": float(price), "clicked": y == "1"}
        )
        + "\n"
        for ts, user, price, y in ROWS
    ).encode(),
}


@pytest.mark.parametrize("name", FILES)
def test_every_format_gives_the_same_examples(tmp_path, name):
    (tmp_path / name).write_bytes(FILES[name])
    draft, facts = draft_and_validate(tmp_path / name)
    assert (facts.examples, facts.positives, facts.first_us) == (N, Y.sum(), START * 10**6)
    assert list(kinds(draft).values()) == ["categorical", "numeric"]
    assert facts.columns[1].most == pytest.approx(BASE["price"].max())


@pytest.mark.parametrize("name", ["row-names.tsv", "trailing-delimiter.csv"])
def test_a_header_with_one_field_less_names_the_columns(tmp_path, name):
    (tmp_path / name).write_bytes(FILES[name])
    draft, facts = draft_and_validate(tmp_path / name, label="price")
    assert (draft.sections["label"]["column"], facts.examples) == ("price", N)
    assert draft.sections["event_time"] == {"column": "ts"}


@pytest.mark.parametrize(("label", "is_noted"), [("price", True), ("4", False), ("c4", False)])
def test_a_label_that_is_guessed_for_lack_of_a_header_is_noted(tmp_path, label, is_noted):
    (tmp_path / "log.csv").write_bytes(FILES["headerless.csv"])
    draft, _ = draft_and_validate(tmp_path / "log.csv", label=label)
    assert any("c4 is only a guess" in note.text for note in draft.notes) == is_noted


@pytest.mark.parametrize(("user", "is_valid"), [('"u\n1"', True), ('"u1', False)])
def test_a_line_break_in_a_value_is_found_beyond_the_start_of_a_file(
    tmp_path, monkeypatch, user, is_valid
):
    monkeypatch.setattr(text_format, "_DECODED_BYTES", 2_000)
    rows = [[row[0], user, *row[2:]] if at == 500 else row for at, row in enumerate(ROWS)]
    (tmp_path / "log.csv").write_text(text(rows=rows))
    draft, facts = draft_and_validate(tmp_path / "log.csv")
    assert draft.sections["source"].get("newlines_in_values", False) is is_valid
    assert facts.examples == (N if is_valid else N - 1)
    assert any("invalid records" in note.text for note in draft.notes) is not is_valid


@pytest.mark.parametrize("inspected_bytes", [2_000, 1 << 20])
def test_two_stray_quotes_cost_one_record(tmp_path, monkeypatch, inspected_bytes):
    monkeypatch.setattr(text_format, "_DECODED_BYTES", inspected_bytes)
    users = {3: '"u3"', 4: '"u4"', 500: '"Best of', 520: 'vinyl 12"'}
    rows = [[row[0], users.get(at, row[1]), *row[2:]] for at, row in enumerate(ROWS)]
    (tmp_path / "log.csv").write_text(text(rows=rows))
    _, facts = draft_and_validate(tmp_path / "log.csv")
    assert facts.examples == N - 1


@pytest.mark.parametrize("delimiter", ["\t", ";", "|", " "])
@pytest.mark.parametrize("form", ["[{}]", "({})", "{{{}}}", "[[{}],[1,2]]"])
def test_commas_in_lists_are_no_delimiter(tmp_path, delimiter, form):
    rows = [[str(n), form.format(f"{n},2,3,4"), form.format("0,1,0,0")] for n in range(20)]
    (tmp_path / "log.txt").write_text(text(delimiter, header=(), rows=rows))
    records = sample.sample_data(str(tmp_path / "log.txt"), sample.FormatOptions()).records
    assert [[*row.values()] for row in records.to_pylist()] == rows


def test_tabs_separate_columns_of_lists_without_brackets(tmp_path):
    (tmp_path / "log.txt").write_text("7\t1,2,3,4\t0,1,0,0\n" * 20)
    found = sample.sample_data(str(tmp_path / "log.txt"), sample.FormatOptions())
    assert (found.source["format"], found.records.num_columns) == ("tsv", 3)


@pytest.mark.parametrize("line", ["7,[1, 2, 3],[0, 1, 0]", "7 [1, 2, 3] [0, 1, 0]", "(1,2,0)"])
def test_a_delimiter_that_would_split_lists_is_rejected(tmp_path, line):
    (tmp_path / "log.txt").write_text(f"{line}\n" * 20)
    with pytest.raises(InitError, match="inside of brackets"):
        sample.sample_data(str(tmp_path / "log.txt"), sample.FormatOptions())


@pytest.mark.parametrize("name", ['size "EU"', "a\\b", "a\tb", "a\x1bb"])
def test_a_json_member_may_have_any_name(tmp_path, name):
    records = ({name: user, "clicked": int(y)} for _, user, _, y in ROWS)
    (tmp_path / "log.jsonl").write_text("".join(json.dumps(record) + "\n" for record in records))
    draft, facts = draft_and_validate(tmp_path / "log.jsonl")
    assert [feature.column for feature in draft.features] == [name]
    assert (len(draft.sample.columns[name].values), facts.usable) == (40, N)


def test_a_reaction_that_excludes_a_click_is_left_out_or_noted(tmp_path):
    names = "ad_closed", "was_dismissed", "ad_reported", "discontinued", "out_of_stock"
    columns = {name: (Y == 0) & (random(30 + n).random(N) < 0.2) for n, name in enumerate(names)}
    columns["store_closed"] = random(40).random(N) < 0.2
    draft, _ = draft_from_columns(tmp_path, columns, label="clicked")
    assert {entry.column for entry in draft.left_out} == {"ad_closed", "was_dismissed"}
    assert {note.column for note in draft.notes} == {"ad_reported"}


def test_a_folder_has_its_hive_partitions_as_columns(tmp_path):
    for country, rows in (("DE", ROWS[:300]), ("FR", ROWS[300:])):
        (tmp_path / "log" / f"country={country}").mkdir(parents=True)
        (tmp_path / "log" / f"country={country}" / "part.csv").write_text(text(rows=rows))
    (tmp_path / "log" / "README.md").write_text("Two countries.\n")
    draft, facts = draft_and_validate(tmp_path / "log")
    assert (kinds(draft)["country"], facts.examples) == ("categorical", N)


@pytest.mark.parametrize("name", ["log.csv", "log.parquet"])
def test_a_large_file_is_sampled_beyond_its_start(tmp_path, monkeypatch, name):
    monkeypatch.setattr(sample, "_KEPT_RECORDS", 10_000)
    numbers = np.arange(90_000)
    if name == "log.csv":
        (tmp_path / name).write_text("n,m\n" + "".join(f"{number},1\n" for number in numbers))
    else:
        pq.write_table(pa.table({"n": numbers}), tmp_path / name)
    found = sample.sample_data(str(tmp_path / name), sample.FormatOptions())
    assert not found.is_complete
    assert len(found.records) < 20_000
    assert int(found.records["n"][-1].as_py()) > 45_000


LABELS = {
    "booleans": Y == 1,
    "signs": 2 * Y - 1,
    "one and two": Y + 1,
    "words": np.where(Y, random(3).choice(["Yes", "yes"], N), "No"),
    "events": np.where(Y, random(3).choice(["cart", "purchase"], N), "view"),
    "unknown words": np.where(Y, "spam", "ham"),
    "stars": np.where(Y, random(3).integers(4, 6, N), random(3).integers(1, 4, N)),
    "amounts": Y * random(3).uniform(1, 90, N),
    "times": only_if(Y, ["2024-01-03 10:00"] * N),
}


@pytest.mark.parametrize("name", LABELS)
def test_every_label_encoding_gives_the_same_positives(tmp_path, name):
    _, facts = draft_from_columns(tmp_path, {"clicked": LABELS[name]}, label="clicked")
    assert (facts.examples, facts.positives) == (N, Y.sum())


def test_numeric_label_is_inferred_as_regression(tmp_path):
    _, facts = draft_from_columns(tmp_path, {"clicked": None}, label="price")
    assert facts.mean_label == pytest.approx(BASE["price"].mean())


@pytest.mark.parametrize(("values", "is_hinted"), [(3, True), (10, True), (50, False)])
def test_a_label_of_few_integers_shows_how_to_predict_a_class(tmp_path, values, is_hinted):
    codes = 1 + random(1).integers(values, size=N)
    draft, _ = draft_from_columns(tmp_path, {"clicked": None, "y": codes}, label="y")
    hint = f"are classes, give a rule such as --positive-if '== {values}'"
    assert (hint in draft.label.reason) == is_hinted


def test_invalid_records_are_noted_with_their_file_and_a_remedy(tmp_path):
    rows = [*ROWS[:4], [*ROWS[4], "surplus"], *ROWS[5:]]
    (tmp_path / "log.csv").write_text(text(rows=rows))
    draft, _ = draft_and_validate(tmp_path / "log.csv")
    [note] = [note.text for note in draft.notes if "invalid" in note.text]
    assert "the first is record 5 of log.csv. Correct them, or set source.delimiter" in note


@pytest.mark.parametrize(("name", "is_noted"), [("birthDate", False), ("orderDate", True)])
def test_unreadable_dates_of_birth_are_not_suggested_as_the_event_time(tmp_path, name, is_noted):
    path = tmp_path / "log.parquet"
    dates = [f"10/07/{year}" for year in random(2).integers(1930, 2000, size=N)]
    pq.write_table(pa.table({name: dates, "price": BASE["price"], "clicked": Y}), path)
    draft, _ = draft_and_validate(path)
    assert any(f"--time {name}" in note.text for note in draft.notes) == is_noted


SHOWN = [random(row).choice(90, 3 + row % 2, replace=False).tolist() for row in range(N)]
SLATES = {
    "lists": {"shown": SHOWN, "clicked": [slate[1:2] for slate in SHOWN]},
    "one item": {"shown": SHOWN, "clicked": [slate[1] for slate in SHOWN]},
    "flags": {"shown": SHOWN, "clicked": [[0, 1, 0, 0][: len(slate)] for slate in SHOWN]},
    "strings": {
        "shown": ["|".join(map(str, slate)) for slate in SHOWN],
        "clicked": [str(slate[1]) for slate in SHOWN],
    },
    "printed": {"shown": list(map(str, SHOWN)), "clicked": [str(slate[1:2]) for slate in SHOWN]},
    "suffixes": {
        "clicked": [" ".join(f"N{n}-{int(n == slate[1])}" for n in slate) for slate in SHOWN]
    },
}


@pytest.mark.parametrize("name", SLATES)
def test_slates_become_one_example_for_each_item(tmp_path, name):
    draft, facts = draft_from_columns(tmp_path, SLATES[name] | {"next_read_time": BASE["price"]})
    assert (facts.examples, facts.positives) == (3.5 * N, N)
    assert set(kinds(draft)) == {"user", "price", "item"}


def test_a_log_without_a_label_is_explained(tmp_path):
    with pytest.raises(NoLabelError, match="give --user and --item"):
        draft_from_columns(tmp_path, {"clicked": None})
    with pytest.raises(NoLabelError, match="holds IDs"):
        draft_from_columns(
            tmp_path,
            {"clicked": None, "click_article_id": random(3).integers(99, size=N)},
            model="fm",
        )
    with pytest.raises(InitError, match="did you mean clicked"):
        draft_from_columns(tmp_path, {}, label="clickd")
    with pytest.raises(InitError, match="such as clicked, liked"):
        draft_from_columns(tmp_path, {"liked": Y[::-1]})
    with pytest.raises(InitError, match="same label"):
        draft_from_columns(tmp_path, {"clicked": np.ones(N)}, label="clicked")


HOURS = (1_704_067_200 + 3_600 * np.arange(N)).astype("M8[s]").tolist()


@pytest.mark.parametrize(
    "pattern", ["%Y-%m-%dT%H:%M:%SZ", "%d/%m/%Y %H:%M", "%m/%d/%Y %I:%M %p", "%y%m%d%H", "%Y%m%d%H"]
)
def test_every_time_format_gives_the_same_timestamps(tmp_path, pattern):
    draft, facts = draft_from_columns(
        tmp_path, {"ts": [hour.strftime(pattern) for hour in HOURS[::-1]]}
    )
    assert (facts.first_us, facts.last_us) == (1_704_067_200e6, (1_704_067_200 + 599 * 3_600) * 1e6)
    assert draft.sections["source"]["order_by"] == "ts"


def test_ambiguous_dates_need_a_format(tmp_path):
    dates = {"ts": [f"0{1 + row % 5}/0{1 + row % 7}/2024" for row in range(N)]}
    with pytest.raises(InitError, match="--time-format '%d/%m/%Y' or"):
        draft_from_columns(tmp_path, dates)
    assert draft_from_columns(tmp_path, dates, time_format="%m/%d/%Y")[1].usable == N


def test_other_time_columns_are_not_chosen_as_event_time(tmp_path):
    signup = START - random(4).integers(10**7, size=N)
    draft, _ = draft_from_columns(
        tmp_path, {"signup_date": signup, "settled_at": BASE["ts"] + 3_600}
    )
    assert draft.sections["event_time"] == {"column": "ts"}
    assert "order_by" not in draft.sections["source"]
    assert {entry.column: entry.is_leak for entry in draft.left_out} == {
        "signup_date": False,
        "settled_at": True,
    }
    assert (
        "event_time"
        not in draft_from_columns(tmp_path, {"ts": None, "signup_date": signup})[0].sections
    )


def test_feature_kinds_are_inferred(tmp_path):
    words = [f"word{number}" for number in range(80)]
    columns = {
        "row": np.arange(N),
        "token": [f"{number:x}" for number in random(4).integers(2**60, size=N)],
        "constant": ["a"] * N,
        "empty": [""] * N,
        "shopId": random(5).integers(200, size=N),
        "n_visits": random(6).poisson(4, N),
        "height": [
            str(number) if number > 150 else "?" for number in random(7).integers(145, 200, N)
        ],
        "tags": ["|".join(random(row).choice(words[:9], 2)) for row in range(N)],
        "title": [" ".join(random(row).choice(words, 5)) for row in range(N)],
        "picture": random(8).random((N, 3)).tolist(),
        "values": [[0.5] * min(1 + row % 50, 3) for row in range(N)],
        "genres": [np.arange(row % 5.0) for row in range(N)],
        "jpeg": [random(row).bytes(3) for row in range(N)],
        "C7": 1_000 + random(10).integers(200, size=N),
        "no: {1..3}": random(9).choice(["a", "b"], N),
    }
    draft, facts = draft_from_columns(tmp_path, columns)
    assert facts.usable == N
    assert {entry.column for entry in draft.left_out} == {
        "row",
        "token",
        "constant",
        "empty",
        "values",
        "jpeg",
    }
    assert kinds(draft) == {
        **dict.fromkeys(["user", "shopId", "C7", "no_1_3", "n_visits"], "categorical"),
        **dict.fromkeys(["price", "height"], "numeric"),
        **dict.fromkeys(["tags", "title", "genres"], "multi_valued"),
        "picture": "vector",
    }


LEAKS = {
    "copy": Y,
    "status_code": np.where(Y, random(3).choice(["a", "b"], N), random(3).choice(["c", "d"], N)),
    "noisy": 5 * Y + random(4).random(N),
    "handled_at": only_if(Y, BASE["ts"] + 60),
    "basket": Y * (random(5).random(N) < 0.2) * BASE["price"],
    "skip_reason": only_if(1 - Y, random(6).choice(["a", "b"], N)),
    "dwell_s": random(7).exponential(3 + 9 * Y),
    "is_purchase": random(8).random(N) < 0.02 + 0.1 * Y,
    "comment_stay_time": (random(15).random(N) < 0.02 + 0.08 * Y) * random(16).integers(1, 99, N),
    "is_positive": random(17).random(N) < 0.05 + 0.6 * Y,
}
HONEST = {
    "affinity": 3 * Y + random(9).normal(size=N),
    "segment": np.where(random(10).random(N) < 0.05 + 0.9 * Y, "fan", "other"),
    "in_stock": Y | (random(11).random(N) < 0.5),
    "avg_dwell_s": random(12).exponential(3 + 9 * Y),
    "read_time": random(13).integers(1, 9, N),
    "coupon": only_if(random(14).random(N) < 0.05 + 0.5 * Y, ["c"] * N),
}


def test_leaking_features_are_excluded_and_strong_features_are_kept(tmp_path):
    draft, _ = draft_from_columns(tmp_path, LEAKS | HONEST, label="clicked")
    assert {entry.column for entry in draft.left_out if entry.is_leak} == set(LEAKS)
    assert set(kinds(draft)) == {"user", "price", *HONEST}
    assert any(note.text.startswith("affinity may leak") for note in draft.notes)


def test_rating_and_its_thresholded_label_are_detected_as_leaks(tmp_path):
    stars = random(3).integers(1, 6, N)
    columns = {"clicked": None, "grade": stars, "good": stars >= 3}
    for label, other in (("grade", "good"), ("good", "grade")):
        draft, _ = draft_from_columns(tmp_path, columns, label=label)
        assert [(entry.column, entry.is_leak) for entry in draft.left_out] == [(other, True)]


def test_ratings_of_aspects_get_a_note_beside_the_overall_rating(tmp_path):
    rating = random(3).integers(1, 6, N)

    def similar_rating(seed):
        return np.clip(rating + random(seed).integers(-2, 3, N), 1, 5)

    columns = {
        "clicked": None,
        "rating": rating,
        "food_rating": similar_rating(4),
        "last_rating": similar_rating(5),
        "age_rating": random(6).integers(1, 6, N),
    }
    draft, _ = draft_from_columns(tmp_path, columns, label="rating")
    [note] = [note.text for note in draft.notes if "may leak" in note.text]
    assert note.startswith("food_rating may leak")
    assert "given together with rating" in note


def test_options_override_inferred_settings(tmp_path):
    draft, _ = draft_from_columns(
        tmp_path,
        {"copy": Y},
        time="none",
        keep=["copy"],
        drop=["user"],
        kinds={"price": "categorical"},
        model="dcn",
    )
    assert kinds(draft) == {"price": "categorical", "copy": "categorical"}
    assert "event_time" not in draft.sections
    assert draft.sections["model"] == {"kind": "dcn"}


def daily_counts(days=7, zeros=False):
    """Return the columns of a GROUP BY over ads, sites, days and outcomes, without the day."""
    rng = random(0)
    ad, site, _ = np.indices((20, 5, days)).reshape(3, -1)
    views = np.ceil(rng.lognormal(3, 2, len(ad))).astype(int)
    clicks = rng.binomial(views, 1 / (1 + np.exp(3.5 - rng.normal(0, 0.7, 20)[ad])))
    counts = np.stack([views - clicks, clicks], axis=1).ravel()
    columns = {"ad": ad.repeat(2), "site": site.repeat(2), "clicked": np.arange(len(counts)) % 2}
    rows = (counts > 0) | zeros
    return dict.fromkeys(BASE) | {k: v[rows] for k, v in columns.items()}, counts[rows]


@pytest.mark.parametrize(
    ("name", "days", "zeros", "kind"),
    [("count", 7, False, int), ("n", 1, True, float), ("num_impressions", 30, False, int)],
)
def test_count_column_of_an_aggregated_log_becomes_the_weight(tmp_path, name, days, zeros, kind):
    columns, counts = daily_counts(days, zeros)
    columns[name] = counts.astype(kind)
    draft, _ = draft_from_columns(tmp_path, columns)
    assert draft.sections["weight"] == {"column": name, "counts": True}
    assert {*kinds(draft)} == {"ad", "site"}
    assert "pairs" not in add_pair_counts(draft).sections
    assert "weight" not in draft_from_columns(tmp_path, columns, keep=[name])[0].sections


def test_other_columns_are_weights_only_if_given(tmp_path):
    columns = {"count": random(5).integers(1, 50, N) + 20 * Y}
    draft, _ = draft_from_columns(tmp_path, columns)
    assert "count" in kinds(draft)
    assert any("--weight count" in note.text for note in draft.notes)
    draft, _ = draft_from_columns(tmp_path, columns, weight="price")
    assert draft.sections["weight"] == {"column": "price"}
    assert "price" not in kinds(draft)
    for options in ({"weight": "user"}, {"weight": "clicked"}, {"weight": "price", "online": True}):
        with pytest.raises(InitError, match="--weight"):
            draft_from_columns(tmp_path, columns, **options)


@pytest.mark.parametrize("parsed", [20_000_000, 60_000])
def test_rare_class_at_the_end_of_a_sorted_file_is_sampled(tmp_path, monkeypatch, parsed):
    monkeypatch.setattr(sample, "_KEPT_RECORDS", 10_000)
    monkeypatch.setattr(sample, "_PARSED_VALUES", parsed)
    rows = [[f"a{n % 7}", f"s{n // 40_000}", "no" if n < 89_900 else "yes"] for n in range(90_000)]
    (tmp_path / "log.csv").write_text(text(header=("ad", "site", "label"), rows=rows))
    draft = draft_job(str(tmp_path / "log.csv"), Options())
    assert draft.sections["label"]["positive_if"] == "== yes"
    assert {*draft.sample.records["site"].to_pylist()} == {"s0", "s1", "s2"}


def test_hashes_are_ids_whatever_their_name(tmp_path):
    rng = random(5)
    bits = {"i_brand_l2": 32, "age_level": 48, "price_bucket": 63}
    columns = {name: rng.choice(rng.integers(2**size, size=99), N) for name, size in bits.items()}
    columns["views_bucket"] = columns["price_bucket"] * (rng.random(N) < 0.3)
    amounts = {"I1": rng.poisson(30, N), "i_price": rng.lognormal(20 + Y).astype(int)}
    inferred = kinds(draft_from_columns(tmp_path, columns | amounts)[0])
    assert {inferred[name] for name in columns} == {"categorical"}
    assert {inferred[name] for name in amounts} == {"numeric"}


@pytest.mark.parametrize("largest", [999_999_999.0, 1e10, np.inf])
def test_profile_of_floats_equals_that_of_their_strings(largest):
    floats = pa.array([0.0, -0.0, None, np.nan, 12.0, 0.1, -1 / 3, 12.0, largest])
    typed, written = ColumnProfile("x", floats), ColumnProfile("x", as_strings(floats)[0])
    assert typed.values == written.values
    assert typed.codes.tolist() == written.codes.tolist()


@pytest.mark.parametrize("form", ["{}-{:02}-{:02} {}:00", "{}/{}/{} {}:00:00", "{}-{}-{}T{}:00Z"])
def test_times_without_leading_zeros_are_read(form):
    hours = np.datetime64("2024-01-01T00") + 13 * np.arange(N)
    cells = [form.format(*hour.timetuple()) for hour in hours.tolist()]
    times = parse_times(ColumnProfile("when", pa.array(cells)))
    assert times.us.tolist() == hours.astype("M8[us]").astype(int).tolist()


@pytest.mark.parametrize("other", ["24.2.1", "C137"])
def test_codes_that_are_mostly_numbers_are_not_times(tmp_path, other):
    codes = [str(row % 7) if row % 19 else other for row in range(N)]
    draft, _ = draft_from_columns(tmp_path, {"ts": None, "version": codes})
    assert kinds(draft)["version"] == "categorical"


def test_a_leak_with_a_unit_is_left_out(tmp_path):
    fees = [f"{fee:.2f} kr" for fee in 100 * Y + random(3).uniform(1, 50, N)]
    assert "fee" not in kinds(draft_from_columns(tmp_path, {"fee": fees})[0])


def test_advice_quotes_a_name_with_spaces(tmp_path):
    draft, _ = draft_from_columns(tmp_path, {"daily use": 2 * Y + random(3).normal(size=N)})
    assert any(note.text.endswith("--drop 'daily use'") for note in draft.notes)


@pytest.mark.parametrize(
    ("name", "first", "is_time"),
    [("CLIENTNUM", 7 * 10**8, False), ("c4", 8 * 10**8, True), ("Zeit", START, True)],
)
def test_unsorted_account_numbers_are_not_times(name, first, is_time):
    numbers = pa.array(first + random(5).integers(10**8, size=N))
    assert (parse_times(ColumnProfile(name, numbers)) is not None) == is_time


def test_a_column_with_one_positive_for_each_value_is_the_slate(tmp_path):
    rows = np.arange(N)
    columns = {"chid": rows // 4, "panel": rows // 40, "lead": 90_000 - 7 * rows}
    columns["clicked"] = rows % 4 == random(0).integers(4, size=N)[rows // 4]
    draft, _ = draft_from_columns(tmp_path, columns)
    assert draft.sections["train"]["metrics"]["impression"] == "chid"
    assert {entry.column for entry in draft.left_out} == {"chid", "lead"}


@pytest.mark.parametrize("clicks", [6, 20])
def test_rare_clicks_on_common_values_do_not_make_a_slate(tmp_path, clicks):
    rows = np.arange(6_000)
    # Half of the rows have one of 20 common values, and each click has its own.
    publisher = np.where(rows % 2, 20 + rows // 2 % 1_000, rows // 2 % 20)
    clicked = np.isin(rows, 202 * np.arange(clicks)).astype(int)
    columns = dict.fromkeys(BASE) | {
        "publisher": [f"p{value}" for value in publisher],
        "clicked": clicked,
    }
    draft, _ = draft_from_columns(tmp_path, columns)
    assert [feature.entry["name"] for feature in draft.features] == ["publisher"]


def test_a_history_is_not_the_item_of_a_recommender(tmp_path):
    items = random(0).integers(300, size=(N, 3))
    columns = {"clicked": None, "item_id": items[:, 0] % 50, "prev_item_id": items[:, 1]}
    columns["cart_item_id"] = [*map(str, items.tolist())]
    assert draft_from_columns(tmp_path, columns)[0].item == "item_id"


def test_a_label_that_is_guessed_by_its_position_comes_with_the_alternative(tmp_path):
    rows = np.column_stack([random(0).integers(300, size=(N, 2)), random(1).integers(1, 6, N)])
    np.savetxt(tmp_path / "visits.txt", rows, "%d", "\t")
    draft = draft_job(str(tmp_path / "visits.txt"), Options())
    assert "--model recommender" in draft.reasons["model"]
    assert not draft.notes
