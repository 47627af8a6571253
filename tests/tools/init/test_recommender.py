"""Drafting a recommender for a log without a label."""

from __future__ import annotations

import numpy as np
import pyarrow as pa
import pyarrow.parquet as pq
import pytest

from tests.tools.init.test_draft import draft_and_validate, kinds
from trilith.tools.init.errors import InitError

pytestmark = pytest.mark.system

N = 600
RNG = np.random.default_rng(0)
USERS, ITEMS = np.divmod(RNG.permutation(90 * 40)[:N], 40)
LOG = {"ts": 1_700_000_000 + 600 * np.arange(N), "user": USERS, "item": ITEMS}
TYPES = RNG.choice(["view", "addToCart", "purchase", "remove_from_cart", "zoom"], N)


def draft_from_columns(folder, columns, **options):
    path = folder / "log.parquet"
    pq.write_table(pa.table({k: v for k, v in (LOG | columns).items() if v is not None}), path)
    draft, facts = draft_and_validate(path, **options)
    assert facts.examples == N
    return draft


@pytest.mark.parametrize(
    ("user", "item", "others"),
    [
        ("visitorid", "itemid", ["transactionid"]),
        ("CustomerID", "StockCode", ["InvoiceNo"]),
        ("user_id", "click_article_id", ["session_id", "session_size"]),
        ("user_id", "product_id", ["user_session", "product_category_id", "user_age"]),
        ("Member_number", "itemDescription", []),
        ("order_id", "product_id", ["product_name"]),
        ("listener", "track", ["artist"]),
        ("customer_unique_id", "productExternalId", ["customer_group_id"]),
        ("user_id_hashed", "item_ref", ["ref"]),
    ],
)
def test_the_user_and_the_item_are_found_by_name(tmp_path, user, item, others):
    columns = dict.fromkeys(others, np.arange(N) % 200) | {"user": None, "item": None}
    columns |= {item: [f"i{item}" for item in ITEMS], user: USERS}
    model = draft_from_columns(tmp_path, columns).sections["model"]
    assert model == {"kind": "recommender", "user": user, "item": item, "repeats": False}


def test_columns_without_names_are_taken_in_order(tmp_path):
    path = tmp_path / "log.csv"
    path.write_text("".join(f"u{a},i{b}\n" for a, b in zip(USERS, ITEMS, strict=True)))
    draft, _ = draft_and_validate(path)
    assert (draft.sections["model"]["user"], draft.item) == ("c1", "c2")
    assert draft.sections["event_time"] == {"records_per_s": 1}
    assert "c1 is the user" in draft.notes[0].text


def test_a_constant_date_does_not_hide_that_the_items_are_sorted(tmp_path):
    order = np.lexsort((USERS, ITEMS))
    columns = {"ts": None, "date": ["2024-01-01"] * N, "user": USERS[order], "item": ITEMS[order]}
    sections = draft_from_columns(tmp_path, columns).sections
    assert sections["event_time"] == {"records_per_s": 1}
    assert sections["source"]["shuffle"] is True


def test_only_columns_that_describe_the_item_are_attributes(tmp_path):
    columns = {
        "brand": [f"b{item % 5}" for item in ITEMS],
        "tags": [[f"t{item % 3}", f"u{item % 7}"] for item in ITEMS],
        "price": ITEMS + RNG.random(N),
        "name": [f"n{item}" for item in ITEMS],
        "country": np.where(USERS % 30, "DE", "FR"),
    }
    draft = draft_from_columns(tmp_path, columns)
    attributes = {"brand": "categorical", "tags": "multi_valued", "price": "numeric"}
    assert kinds(draft) == {"user": "categorical", "item": "categorical"} | attributes
    draft = draft_from_columns(tmp_path, columns, keep=["name"], drop=["brand"])
    assert {entry.column for entry in draft.left_out} == {"brand", "country"}


def test_anonymous_id_column_identifies_guests_if_user_ids_are_missing(tmp_path):
    guests = {"anonymousId": [f"a{user}" for user in USERS]}
    assert "guest" not in draft_from_columns(tmp_path, guests).sections["model"]
    draft = draft_from_columns(tmp_path, guests | {"user": pa.array(USERS, mask=ITEMS % 3 == 0)})
    assert (draft.sections["model"]["guest"], draft.notes) == ("anonymousId", [])


@pytest.mark.parametrize(
    ("marker", "role"), [("NA", "guest"), ("undefined", "guest"), ("0", "user")]
)
def test_a_placeholder_does_not_join_all_guests_into_one_user(tmp_path, marker, role):
    users = [str(user) if user % 2 else marker for user in USERS]
    sections = draft_from_columns(tmp_path, {"user": users, "session_id": USERS}).sections
    assert (sections["model"][role], sections["model"]["repeats"]) == ("session_id", False)
    assert (marker in sections.get("missing", ())) == (role == "guest")


def test_event_types_get_weights(tmp_path):
    draft = draft_from_columns(tmp_path, {"event_type": TYPES})
    usual = {"view": 1, "addToCart": 3, "purchase": 5, "remove_from_cart": 0, "zoom": 1}
    assert draft.sections["model"]["weights"] == usual
    assert "weight 1: zoom" in draft.notes[0].text
    draft = draft_from_columns(tmp_path, {"event_type": TYPES}, weights={"zoom": 2})
    assert (draft.sections["model"]["weights"], draft.notes) == (usual | {"zoom": 2}, [])
    assert (
        "event"
        not in draft_from_columns(tmp_path, {"event_type": TYPES}, event="none").sections["model"]
    )


def test_no_refund_dislike_or_unclear_order_counts_as_a_purchase(tmp_path):
    usual = {"Order Completed": 5, "Product Added to Wishlist": 3, "Order Refunded": 0}
    usual |= {"order_declined": 0, "unsaved": 0, "disliked": -1, "thumbs_down": -1}
    columns = {"event": np.resize([*usual], N), "Menge": np.resize([1, 2, 12, 30, 7, -2], N)}
    draft = draft_from_columns(tmp_path, columns, model="recommender")
    assert draft.sections["model"]["weights"] == usual
    assert "weight 0: order_declined; give --weight" in draft.notes[0].text
    assert "Menge is negative in 100" in draft.notes[1].text


def test_order_fields_are_not_attributes_if_most_users_are_missing(tmp_path):
    columns = {"user": pa.array(USERS, mask=USERS % 3 > 0), "total_price": USERS * 1.5}
    columns["city"] = [f"c{user % 4}" for user in USERS]
    draft = draft_from_columns(tmp_path, columns, model="recommender")
    assert {*kinds(draft)} == {"user", "item"}
    assert "--guest" in draft.notes[0].text


def test_time_of_day_is_not_inferred_as_an_id(tmp_path):
    lines = (f"2024-03-{1 + n // 99:02},9:{n % 60:02}:00,{n // 3},i{n % 7}\n" for n in range(N))
    (tmp_path / "log.csv").write_text("".join(lines))
    draft, _ = draft_and_validate(tmp_path / "log.csv")
    assert (draft.sections["model"]["user"], draft.item) == ("c3", "c4")
    assert draft.sections["event_time"]["column"] == "c1"
    assert "without a time of day" in draft.reasons["event_time"]


@pytest.mark.parametrize(
    "line",
    [
        lambda n: f"i{n % 30},i{n % 29}",
        lambda n: f"{n % 30},{n % 29}" + ",77" * (n % 4 == 3),
        lambda n: f"a{n % 20},b{n % 50},c{n % 70}",
    ],
)
def test_baskets_and_ambiguous_columns_require_user_and_item_options(tmp_path, line):
    (tmp_path / "log.csv").write_text("\n".join(map(line, range(N))))
    with pytest.raises(InitError, match="give --user and --item"):
        draft_and_validate(tmp_path / "log.csv")


def join_baskets(join, items=40):
    """Return a string for each record, which `join` makes from one to three item numbers."""
    rng = np.random.default_rng(1)
    return [join(rng.integers(items, size=1 + n % 3).tolist()) for n in range(N)]


@pytest.mark.parametrize(
    ("items", "are_baskets"),
    [
        (join_baskets(lambda items: "|".join(map(str, items))), True),
        (join_baskets(lambda items: " ".join(f"sku{item}" for item in items)), True),
        (join_baskets(lambda items: ",".join(f"tea no {item}" for item in items)), True),
        (join_baskets(lambda items: str([f"sku{item}" for item in items])), True),
        (join_baskets(lambda items: " ".join("la" * (1 + item) for item in items)), False),
        (join_baskets(lambda items: "|".join(map(str, [*items, 39 - items[0]]))), True),
        (join_baskets(lambda items: "|".join(map(str, items)), items=10 * N), True),
        ([f"{item % 5}|{item}" for item in ITEMS], False),
        ([f"{n % 97}|{n % 4}" if n % 3 else f"{n % 97}" for n in range(N)], False),
        ([f"{user % 40}|{item}" for user, item in zip(USERS, ITEMS, strict=True)], False),
        ([f"{n % 300 * (1 if n % 2 else 1001):,}" for n in range(N)], False),
    ],
    ids=[
        "bars",
        "spaces",
        "names",
        "printed",
        "titles",
        "no singles",
        "large catalog",
        "shops",
        "sizes",
        "routes",
        "thousands",
    ],
)
def test_items_that_are_lists_of_other_items_get_a_warning(tmp_path, items, are_baskets):
    pq.write_table(pa.table(LOG | {"item": items}), tmp_path / "log.parquet")
    _, facts = draft_and_validate(tmp_path / "log.parquet", user="user", item="item")
    assert any("seems to hold lists of items" in note for note in facts.notes) == are_baskets


def test_baskets_with_commas_are_not_reported_as_formatted_numbers(tmp_path):
    items = join_baskets(lambda items: ",".join(str(100 + item) for item in items))
    pq.write_table(pa.table(LOG | {"item": items}), tmp_path / "log.parquet")
    _, facts = draft_and_validate(tmp_path / "log.parquet")
    [note] = facts.notes
    assert "seems to hold lists of items" in note


def test_a_warning_about_baskets_does_not_hide_other_warnings_about_the_items(tmp_path):
    items = join_baskets(lambda items: "|".join(map(str, items)))
    items[::10] = ["undefined"] * len(items[::10])
    pq.write_table(pa.table(LOG | {"item": items}), tmp_path / "log.parquet")
    _, facts = draft_and_validate(tmp_path / "log.parquet")
    baskets, placeholders = facts.notes
    assert "seems to hold lists of items" in baskets
    assert "seems to have placeholders" in placeholders


@pytest.mark.parametrize(
    ("column", "kind", "is_noted"),
    [("item", "multi_valued", True), ("item", "categorical", False), ("ts", "categorical", True)],
)
def test_a_kind_that_a_role_rules_out_gets_a_note(tmp_path, column, kind, is_noted):
    draft = draft_from_columns(tmp_path, {}, kinds={column: kind})
    assert any("remove its --kind" in note.text for note in draft.notes) == is_noted


@pytest.mark.parametrize("name", ["time", "created", "event_time"])
def test_serial_dates_are_parsed_under_any_time_column_name(tmp_path, name):
    draft = draft_from_columns(tmp_path, {"ts": None, name: 46_000 - np.arange(N) / 7})
    assert draft.sections["event_time"] == {"column": name, "unit": "excel"}


def test_repeat_consumption_is_inferred_from_revisits_but_not_reloads(tmp_path):
    reloads = {"user": USERS[np.arange(N) // 2], "item": ITEMS[np.arange(N) // 2]}
    assert not draft_from_columns(tmp_path, reloads).sections["model"]["repeats"]
    assert draft_from_columns(tmp_path, {"user": USERS % 10}).sections["model"]["repeats"]
    assert not draft_from_columns(tmp_path, {"user": USERS % 10}, repeats=False).sections["model"][
        "repeats"
    ]


def test_ratings_log_gives_a_recommender_job_only_if_requested(tmp_path):
    ratings = {"rating": 1 + np.arange(N) % 5}
    assert draft_from_columns(tmp_path, ratings).label is not None
    assert set(kinds(draft_from_columns(tmp_path, ratings, model="recommender"))) == {
        "user",
        "item",
    }
    model = draft_from_columns(tmp_path, ratings, event="rating", weights={"1": 0}).sections[
        "model"
    ]
    assert model["weights"] == {"1": 0, "2": 1, "3": 1, "4": 1, "5": 1}


@pytest.mark.parametrize(
    ("columns", "options", "message"),
    [
        ({"item": None}, {"model": "recommender"}, "looks like the item; give --item"),
        ({}, {"user": "item", "item": "item"}, "different columns"),
        ({}, {"user": "usr"}, "did you mean user"),
        ({}, {"user": "user", "label": "ts"}, "has no label"),
        ({}, {"weights": {"view": 1}}, "give --event"),
        ({}, {"event": "item"}, "a column of its own"),
        ({"event": ["view"] * N}, {"event": "event", "weights": {"view": 0}}, "the weight 0"),
    ],
)
def test_errors_name_the_option(tmp_path, columns, options, message):
    with pytest.raises(InitError, match=message):
        draft_from_columns(tmp_path, columns, **options)


def test_the_same_item_on_a_later_day_is_a_return_even_without_another_item_between(tmp_path):
    users = np.arange(N) % 200
    draft = draft_from_columns(tmp_path, {"user": users, "item": users % 40})
    assert draft.sections["model"]["repeats"]


@pytest.mark.parametrize(
    ("dates", "reason"),
    [
        ([f"6-{1 + row % 28}" for row in range(N)], "6-1 is not a date with a year"),
        ([f"2025-06-{10 + row % 9}" if row % 4 else "" for row in range(N)], "25% of its times"),
    ],
)
def test_unusable_dates_get_their_reason_and_the_log_is_shuffled(tmp_path, dates, reason):
    draft = draft_from_columns(tmp_path, {"ts": None, "date": dates})
    assert reason in draft.notes[0].text
    assert reason in draft.left_out[0].reason
    assert draft.sections["source"]["shuffle"] is True


def test_repeated_events_of_one_visitor_do_not_make_an_attribute(tmp_path):
    users, items = np.arange(N) // 10, np.random.default_rng(0).integers(300, size=N // 5).repeat(5)
    columns = {"user": users, "item": items, "device": users % 3, "color": items % 4}
    assert [entry.column for entry in draft_from_columns(tmp_path, columns).left_out] == ["device"]


STARS = np.random.default_rng(7).integers(1, 6, N)


@pytest.mark.parametrize(
    ("column", "values", "options", "is_noted"),
    [
        ("Book-Rating", STARS, {}, True),
        ("Book-Rating", STARS, {"model": "recommender"}, False),
        ("Book-Rating", STARS, {"drop": ["Book-Rating"]}, False),
        ("average_rating", 1 + ITEMS % 5, {}, False),
        ("purchase_quantity", STARS, {}, False),
    ],
)
def test_an_unused_rating_is_noted(tmp_path, column, values, options, is_noted):
    draft = draft_from_columns(tmp_path, {column: values}, **options)
    assert draft.label is None
    noted = [note.column for note in draft.notes if "give --label" in note.text]
    assert noted == [column] * is_noted


def test_a_skewed_attribute_gets_no_setting_that_the_job_would_ignore(tmp_path):
    draft = draft_from_columns(tmp_path, {"price": 0.5 + ITEMS + 9_000 * (ITEMS == 3)})
    [price] = [feature.entry for feature in draft.features if feature.column == "price"]
    assert price == {"name": "price", "kind": "numeric", "attribute_of": "item"}
