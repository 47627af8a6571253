"""A job that init writes for an export loads its items with the right attributes."""

from __future__ import annotations

from pathlib import Path

import numpy as np
import pyarrow as pa
import pytest

from trilith.cli.init import init
from trilith.ingest.errors import SourceError
from trilith.job import load_job
from trilith.job.opening.catalog import read_catalog
from trilith.job.planner import resolve_plan
from trilith.model.features import MultiValued, Numeric
from trilith.model.features.rows import InputRows
from trilith.tools.init.attributes import infer_attribute
from trilith.tools.init.columns import ColumnProfile
from trilith.tools.init.draft import draft_job
from trilith.tools.init.drafter import Options
from trilith.tools.init.errors import InitError

pytestmark = pytest.mark.system

SHOP = """Handle,Tags,Size,Variant Inventory Qty,Variant Price,Status
coat,"warm, on sale",S,0,20.5,active
coat,,M,4,30.5,
hat,warm,S,0,ask us,active
cape,on sale,S,0,9.50 USD,draft
cape,,M,7,9.50 USD,
"""
LOG = "user,item_id,time\n" + "".join(f"u{n % 7},{n % 5},{n + 13}/01/2024\n" for n in range(18))


@pytest.fixture(autouse=True)
def _in_an_empty_folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


def job_for(text, **options):
    Path("data.csv").write_text(text)
    init("data.csv", online=True, **options)
    return load_job("job.yaml")


def items_of(job):
    return [row for batch in read_catalog(job, Path("data.csv")) for row in batch.to_pylist()]


def history_of(job):
    return resolve_plan(job, follow=True).source.stage_source("history")


def rows_of(values):
    return InputRows(pa.RecordBatch.from_pydict({"x": values}), np.zeros(len(values), np.int64))


@pytest.mark.parametrize("distinct", [5, 60])
def test_an_amount_with_a_unit_is_a_numeric_attribute(distinct):
    job = job_for(
        "sku,brand,protein\n" + "".join(f"p{n},b{n % 3},{n % distinct}g\n" for n in range(60))
    )
    [feature] = [
        section.to_feature() for section in job.settings.features if section.name == "protein"
    ]
    assert (feature.kind, feature.number_format) == ("numeric", "#,###.#g")
    assert items_of(job)[4]["protein"] == "4g"


def test_variants_become_one_item_that_no_attribute_drops(caplog):
    job = job_for(SHOP)
    names = "Handle", "Tags", "Size", "Variant Inventory Qty", "Variant Price"
    expected = [
        ("coat", "warm,on sale", "S|M", "4", "20.5"),
        ("hat", "warm", "S", "0", None),
        ("cape", "on sale", "S|M", "0", "9.50 USD"),
    ]
    assert [tuple(map(row.get, names)) for row in items_of(job)] == expected
    assert "'ask us' of hat is not a number" in caplog.text
    history = history_of(job)
    for begin, first in (0, 0), (1, 0), (2, 1), (4, 2):
        [chunk] = history.read(*history.partitions(), begin)
        assert [tuple(map(row.get, names)) for row in chunk.columns.to_pylist()] == expected[first:]
        assert len(chunk.offsets) + chunk.skipped == 5 - begin


def test_variants_join_the_parent_that_they_name():
    job = job_for("ID,SKU,In stock?,Price,Parent\n1,a,0,,\n2,b,0,,\n3,c,1,5.5,a\n4,d,0,6.5,id:2\n")
    assert [[*row.values()] for row in items_of(job)] == [["1", "1", "5.5"], ["2", "0", "6.5"]]


@pytest.mark.parametrize(("title", "comma"), [("", ", "), ("# Exported today\n", ",")])
def test_a_catalog_has_no_label_and_keeps_its_attributes(title, comma):
    rows = [("show_id", "title", "rating", "year", "added", "studio", "in_stock")]
    rows += [
        (
            f"s{n}",
            f"T{n}",
            n % 5 + 0.5,
            2000 + n % 3,
            f"19{40 + n}-03-01",
            (n % 30 - 15) * 10**17 + 1,
            "yes",
        )
        for n in range(60)
    ]
    job = job_for(title + "".join(comma.join(map(str, row)) + "\n" for row in rows))
    numeric = [feature.name for feature in job.settings.features if feature.kind == "numeric"]
    assert numeric == ["rating", "year", "added"]
    assert job.settings.serve.recommend.available == "in_stock"
    assert items_of(job)[0] == {k: str(v) for k, v in zip(*rows[:2], strict=True) if k != "title"}


def test_printed_lists_are_united_and_a_poster_is_no_id():
    job = job_for("handle,sizes\na,['S']\na,['M' 'S']\nb,['L']\n")
    assert [row["sizes"] for row in items_of(job)] == ["S|M", "L"]
    job = job_for("Poster_Link,Film_Title,year\nx,Up,2009\ny,Big,1988\n", force=True)
    assert (job.settings.model.item, job.settings.model.catalog_only) == ("Film_Title", True)


def test_a_spreadsheet_has_serial_dates_and_a_total():
    job = job_for("sku,added,price\na,25570,1.5\nb,25571,2.5\nTotal,,4\n")
    dates = rows_of([row["added"] for row in items_of(job)])
    feature = Numeric("x", "x", date_format=job.settings.features[2].date_format)
    assert feature.numbers(dates).values.tolist() == [86_400, 172_800]


def test_a_catalog_is_read_before_and_after_its_log():
    Path("export").mkdir()
    Path("export/log.csv").write_text(LOG)
    Path("export/items.csv").write_text("id,genre\n" + "".join(f"{n},g{n % 2}\n" for n in range(9)))
    Path("export/pages.csv").write_text("user,page\n" + "ann,home\nbob,help\n" * 50)
    init("export", online=True)
    history = history_of(load_job("job.yaml"))
    before, log, after = (next(history.read(name, 0)).columns for name in history.partitions())
    assert [len(before), len(log), len(after)] == [9, 18, 9]
    assert [part["time"][0].as_py() for part in (before, after)] == ["13/01/2024", "30/01/2024"]
    assert after.select(["item_id", "genre"]).to_pylist()[8] == {"item_id": "8", "genre": "g0"}


def test_a_history_may_lack_a_new_attribute(caplog):
    job_for(LOG)
    added = "features:\n  - {name: sold, kind: categorical, attribute_of: item_id}"
    Path("job.yaml").write_text(Path("job.yaml").read_text().replace("features:", added))
    assert history_of(load_job("job.yaml")).partitions()
    assert "has no column sold" in caplog.text


def test_a_restart_names_a_changed_catalog(caplog):
    job = job_for(SHOP)
    offsets = dict.fromkeys(history_of(job).partitions(), 5)
    for added in "", "belt,,S,1,2.5,active\n":
        Path("data.csv").write_text(SHOP + added)
        resolve_plan(job, follow=True).source.resume(offsets, 0)
        assert ("trilith items sync job.yaml" in caplog.text) == bool(added)


def test_training_a_new_feed_points_to_serve():
    job = job_for(SHOP, event="action", weight=["share=2"])
    assert (job.settings.model.weights["dislike"], job.settings.model.weights["share"]) == (-1, 2)
    with pytest.raises(SourceError, match="trilith serve"):
        resolve_plan(job)


def test_another_type_of_event_is_no_repeat():
    emoji = "\N{HEAVY BLACK HEART}\N{ZERO WIDTH JOINER}\N{FIRE}"
    rows = "".join(f"u{n},a,view\nu{n},b,view\nu{n},a,{emoji}\n" for n in range(9))
    model = job_for("user,item,event\n" + rows).settings.model
    assert (model.repeats, [*model.weights]) == (False, ["view", emoji])


def test_dates_are_seconds_and_long_lists_are_truncated():
    dates = rows_of(["02/01/1970", "1969-12-31", "1971", "1700000000"])
    seconds = Numeric("x", "x", date_format="%d/%m/%Y").numbers(dates).values
    assert seconds.tolist() == [86_400, -86_400, 365 * 86_400, 1_700_000_000]
    words = MultiValued("x", "x", 1, " ", attribute_of="item", max_values=2, truncate=True)
    texts = rows_of(["a b c", "['cut", "a"])
    assert (words.extract(texts, {}).lengths.tolist(), texts.rejections) == ([2, 0, 1], {})


@pytest.mark.parametrize("header", ["transaction_id,price,is_fraud", "id,age,survived"])
def test_examples_with_distinct_ids_are_no_catalog(header):
    job = job_for(header + "".join(f"\n{n},{n % 7},{n % 2}" for n in range(200)) + "\n")
    assert job.settings.model.kind != "recommender"


def test_a_negated_flag_is_no_stock():
    Path("data.csv").write_text("sku,sold_out\na,true\nb,false\n")
    with pytest.raises(InitError, match="for which it is false"):
        draft_job("data.csv", Options(online=True, available="sold_out"))


def test_private_posts_are_withdrawn():
    job = job_for("id,post_status\n1,publish\n2,private\n3,trash\n")
    rows = InputRows(pa.RecordBatch.from_pylist(items_of(job)), np.zeros(3, np.int64))
    _, is_withdrawn = resolve_plan(job, follow=True).examples.availability.read(rows)
    assert (is_withdrawn.tolist(), [*rows.notes]) == ([False, True, True], [])


def test_a_row_with_a_placeholder_id_is_skipped(caplog):
    job = job_for("id,genre\na,x\nundefined,y\nb,y\n")
    assert [row["id"] for row in items_of(job)] == ["a", "b"]
    assert "1 rows have no id" in caplog.text


@pytest.mark.parametrize(("name", "is_date"), [("firmware", False), ("added", True)])
def test_a_version_is_no_date(name, is_date):
    job_for(f"id,genre,{name}\n" + "".join(f"{n},g{n % 2},{n % 3 + 12}.3.12\n" for n in range(9)))
    assert ("date_format" in Path("job.yaml").read_text()) == is_date


def test_a_past_event_without_a_user_lists_no_item():
    Path("items.csv").write_text("id,genre\n" + "".join(f"{n},g{n % 2}\n" for n in range(9)))
    history = history_of(job_for(LOG + ",77,30/01/2024\n", catalog="items.csv"))
    [chunk] = history.read(history.partitions()[1], 0)
    assert (chunk.offsets.tolist(), chunk.skipped) == ([*range(18)], 1)


def test_a_database_dump_without_a_log_gives_its_products():
    Path("dump").mkdir()
    tables = {
        "shipments": ("carrier,city", [f"c{n % 3},t{n % 7}" for n in range(300)]),
        "customers": ("id,city", [f"{n},t{n % 7}" for n in range(30)]),
        "suppliers": ("id,city", [f"{n},t{n % 5}" for n in range(30)]),
        "products": ("product_id,category", [f"p{n},c{n % 4}" for n in range(20)]),
    }
    for name, (header, rows) in tables.items():
        Path(f"dump/{name}.csv").write_text("\n".join([header, *rows, ""]))
    draft = draft_job("dump", Options(online=True))
    assert (draft.data, draft.item) == ("dump/products.csv", "product_id")


def draft_of(header, rows):
    Path("data.csv").write_text("\n".join([header, *rows, ""]))
    return draft_job("data.csv", Options(online=True))


def test_most_rows_may_be_shorter_than_the_header():
    job = job_for("ID,Price,Meta: a\n1,1.5\n2,2.5\n3,3.5\n4,4.5,x\n")
    assert items_of(job) == [{"ID": f"{n}", "Price": f"{n}.5"} for n in range(1, 5)]


@pytest.mark.parametrize("item", ["Référence", "Artikelnummer", "id_producto"])
def test_a_catalog_may_have_names_in_another_language(item):
    rows = (f"n{n},{n * 37},{n}.5,{'oui' if n % 3 else 'non'}" for n in range(20))
    draft = draft_of(f"Nom,{item},Prix HT,Nouveauté", rows)
    assert (draft.is_catalog, draft.item) == (True, item)


@pytest.mark.parametrize(
    "ids", ["receipt_id,article_number", "u,i", "id_cliente,Código de producto"]
)
def test_a_log_without_times_is_no_catalog(ids):
    rows = (f"{n // 3},{n % 7},{n % 7}.5,{'view' if n % 4 else 'dismiss'}" for n in range(60))
    model = draft_of(f"{ids},price,event", rows).sections["model"]
    assert [model["user"], model["item"]] == ids.split(",")
    assert model["weights"] == {"view": 1, "dismiss": -1}


def test_a_guessed_label_comes_with_the_option_for_a_feed():
    draft = draft_of("user,item,rating", (f"{n // 3},{n % 7},{n % 5 + 1}" for n in range(60)))
    assert "--model recommender" in draft.notes[-1].text


def test_a_comma_in_a_few_names_makes_no_list():
    names = ["Ash, Inc.", "Elm, Inc.", "Oak, Inc.", *(f"Press{n}" for n in range(20))]
    rows = (f'T{n},{n * 37},"{name}",{n % 4 + 2}' for n, name in enumerate(names * 2))
    draft = draft_of("Title,ISBN Valid,Publisher,max_players", rows)
    kinds = {feature.entry["name"]: feature.entry["kind"] for feature in draft.features}
    assert (draft.item, kinds["Publisher"], kinds["max_players"]) == (
        "Title",
        "categorical",
        "numeric",
    )


def test_a_price_shows_that_dots_separate_thousands():
    job = job_for("sku;price;pages\na;1.471,75;1.152\nb;2,50;90\nc;3,50;80\n")
    assert items_of(job)[0] == {"sku": "a", "price": "1471.75", "pages": "1152"}


def test_logins_do_not_hide_the_event_types():
    rows = (f"{n // 3},{n % 7},cart" if n % 2 else f"{n // 3},,login" for n in range(60))
    assert draft_of("user,item,kind", rows).sections["model"]["weights"]["cart"] == 3


def test_only_variants_that_need_stock_sell_out():
    job = job_for(
        "Handle,Variant Inventory Qty,Variant Inventory Policy,Variant Inventory Tracker,Status\n"
        "mixed,0,deny,shopify,active\nmixed,-2,continue,shopify,\n"
        "sold,0,deny,shopify,active\nsold,,,,\n"
        "untracked,0,deny,,active\nstocked,5,continue,shopify,active\ndraft,0,continue,shopify,draft\n"
    )
    stock = {item["Handle"]: int(item["Variant Inventory Qty"]) for item in items_of(job)}
    assert stock == {"mixed": 1, "sold": 0, "untracked": 1, "stocked": 5, "draft": 0}


def test_short_titles_are_split_into_words():
    rows = (f"s{n},{('Blue', 'Red')[n % 2]} mug{n},Acme {n % 3},{n}.5" for n in range(40))
    draft = draft_of("sku,name,brand name,price", rows)
    separators = {feature.column: feature.entry.get("separator") for feature in draft.features}
    assert (separators["name"], separators["brand name"]) == (" ", None)


@pytest.mark.parametrize(
    ("form", "separator"),
    [
        ("{0},000+", None),
        ("{0},000,000+ installs", None),
        ("${0},000-${1},500", None),
        ("Rs. {0},00,000 onwards", None),
        ("{0},{1}00", None),
        ("{0},{1} kg", None),
        ("{0},000+|{1},000+", "|"),
        ("{0},{1},{0}00", ","),
        ("{0}00,{1}00", ","),
        ("a{0},b{1}", ","),
    ],
)
def test_commas_inside_numbers_do_not_separate_a_list(form, separator):
    values = [form.format(first, second) for first in range(1, 8) for second in range(1, 8)]
    column = ColumnProfile("reach", pa.array([*values, "Varies", "Free"] * 3))
    assert infer_attribute(column, None).entry.get("separator") == separator
    assert column.separator == separator


def test_a_feed_without_an_item_column_is_first_advised_to_name_it():
    rows = (f"{n % 7}.5,{n % 5}.5\n" for n in range(50))
    Path("data.csv").write_text("fat,salt\n" + "".join(rows))
    with pytest.raises(
        InitError, match=r"^no column identifies an item; for a list of items, give --item"
    ):
        draft_job("data.csv", Options(online=True))


@pytest.mark.parametrize(
    ("name", "values", "is_noted"), [("key", 6, False), ("key", 120, True), ("barcode", 120, False)]
)
def test_repeated_items_get_a_note_only_if_a_column_may_name_users(name, values, is_noted):
    others = np.random.default_rng(0).integers(values, size=600)
    rows = (f"{n % 200},Lamp {n % 200},{n % 200}.5,k{others[n]}\n" for n in range(600))
    Path("data.csv").write_text(f"item_id,title,price,{name}\n" + "".join(rows))
    draft = draft_job("data.csv", Options(online=True))
    assert draft.is_catalog
    assert any(f"give --user {name}" in note.text for note in draft.notes) == is_noted


@pytest.mark.parametrize(("name", "is_noted"), [("reviews", False), ("key", True)])
def test_a_count_that_differs_between_copies_of_an_item_is_not_taken_for_a_user(name, is_noted):
    numbers = np.random.default_rng(0).integers(120, size=600)
    rows = (f"{n % 200},Lamp {n % 200},{n % 200}.5,{numbers[n]}\n" for n in range(600))
    Path("data.csv").write_text(f"item_id,title,price,{name}\n" + "".join(rows))
    draft = draft_job("data.csv", Options(online=True))
    assert any("give --user" in note.text for note in draft.notes) == is_noted
