"""A job offers exactly the items that its shop sells."""

from __future__ import annotations

import json
from pathlib import Path

import numpy as np
import pyarrow as pa
import pytest
import typer
import yaml

from trilith.cli.init import init
from trilith.job import load_job
from trilith.job.opening.catalog import read_catalog
from trilith.job.planner import resolve_plan
from trilith.model.features.rows import InputRows

pytestmark = pytest.mark.system

SHOPIFY = """URL handle,Vendor,Status,Option1 value,SKU,Compare-at price,Inventory tracker,Inventory quantity,Continue selling when out of stock
a,Ash,Active,S,a1,9.5,shopify,0,DENY
a,,,M,a2,,shopify,-1,CONTINUE
b,Ash,unlisted,S,b1,8.5,shopify,3,DENY
b,,,M,b2,,shopify,3,DENY
c,Elm,Active,S,c1,,shopify,0,DENY
c,,,,,,,,
d,Elm,Active,S,d1,,,0,DENY
"""
WOOCOMMERCE = """ID,SKU,Published,Visibility in catalog,In stock?,Weight (kg),Regular price,Parent
1,a,1,visible,1,1.250,"5,50",
2,b,1,catalog,1,0.500,"6,50",
3,c1,1,visible,1,,7,c
4,c,2,visible,1,,,
5,d,1,hidden,1,,7,
6,,1,visible,0,2.500,,
7,e1,1,visible,backorder,,7,id:6
8,e2,0,visible,1,,7,id:6
"""
MAGENTO = """sku,store_view_code,product_online,visibility,is_in_stock,configurable_variations
a1,,1,Not Visible Individually,1,
a,de,2,,,
a,,1,"Catalog, Search",1,"sku=a1,size=S|sku=a2,size=M"
a2,,2,Not Visible Individually,1,
b,,1,Catalog,1,"sku=b1,size=S"
b1,,1,Not Visible Individually,0,
c,,2,Catalog,1,"sku=c1,size=S"
c1,,1,Not Visible Individually,1,
d,,1,Not Visible Individually,1,
"""
BIGCOMMERCE = """Item,ID,Inventory Tracking,Current Stock,Is Visible
Product,1,none,0,TRUE
Variant,2,,0,
Image,3,,,
Product,2,variant,5,TRUE
Variant,1,,0,
Product,3,product,5,FALSE
Product,4,product,5,TRUE
Variant,3,,0,
"""
WIX = """handleId,fieldType,visible,inventory
a,Product,true,InStock
a,Variant,false,3
a,Variant,true,InStock
b,Product,false,InStock
b,Variant,true,3
c,Product,true,OutOfStock
"""
SQUARESPACE = (
    "Product ID [Non Editable],Title,Stock,Visible\na,A,0,Yes\n,,Unlimited,\nb,B,1,No\n,,1,\n"
)
PRESTASHOP = "Product ID;Active (0/1);Quantity;Out of stock action\n1;1;0;1\n2;0;5;0\n3;1;0;0\n"
GOOGLE = "id,link,availability\na,x,backorder\nb,y,out_of_stock\n"


@pytest.fixture(autouse=True)
def _in_an_empty_folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


def write_job(text, data="items.csv", **options):
    Path("items.csv").write_text(text)
    init(data, online=True, **options)


def offered():
    """Return the available items by ID, after checking that training and a sync read the same."""
    job = load_job("job.yaml")
    items = [row for batch in read_catalog(job, Path("items.csv")) for row in batch.to_pylist()]
    plan = resolve_plan(job, follow=True)
    history = plan.source.stage_source("history")
    chunks = history.read(history.partitions()[-1], 0)
    assert [row for c in chunks for row in c.columns.select([*items[0]]).to_pylist()] == items
    rows = InputRows(pa.RecordBatch.from_pylist(items), np.zeros(len(items), np.int64))
    kept = np.flatnonzero(~plan.examples.availability.read(rows)[1])
    return {items[at][job.settings.model.item]: items[at] for at in kept}


@pytest.mark.slow
@pytest.mark.parametrize(
    ("text", "counts", "expected"),
    [
        (SHOPIFY, ["shopify", 2, 2, 2, 1], "a d"),
        (WOOCOMMERCE, ["woocommerce", 3, 4, 1, 0], "1 2 6"),
        (MAGENTO, ["magento", 4, 4, 2, 1], "a"),
        (BIGCOMMERCE, ["bigcommerce", 3, 1, 2, 1], "1 4"),
        (WIX, ["wix", 3, 3, 1, 0], "a"),
        (SQUARESPACE, ["squarespace", 2, 2, 1, 0], "a"),
        (PRESTASHOP, ["prestashop", 0, 1, 1, 0], "1"),
        (GOOGLE, ["google-merchant", 0, 0, 1, 0], "a"),
    ],
    ids=lambda value: value[0] if isinstance(value, list) else "",
)
def test_an_export_is_recognized_and_counted(text, counts, expected, capsys, caplog):
    write_job(text, as_json=True)
    report = json.loads(capsys.readouterr().out)["catalog"]
    assert [*map(report.get, ("export", "variants", "hidden", "sold_out", "skipped"))] == counts
    assert [*offered()] == expected.split()
    assert not caplog.text


def test_a_malformed_row_counts_as_skipped(capsys):
    write_job(WOOCOMMERCE + "9,f,1,visible,1,,7,,surplus\n", as_json=True)
    report = json.loads(capsys.readouterr().out)["catalog"]
    assert (report["rows"], report["skipped"]) == (9, 1)


@pytest.mark.parametrize(
    ("text", "bought", "expected", "values"),
    [
        (SHOPIFY, "a2 b2 c1", "a2 d1", {"Vendor": "Ash", "Compare-at price": ""}),
        (WOOCOMMERCE, "e1 c1 a", "a b e1", {"Weight (kg)": "2.500"}),
        (MAGENTO, "a1 b1 c1", "a1 a", {}),
    ],
    ids=["shopify", "woocommerce", "magento"],
)
def test_variants_in_orders_stay_items_and_inherit(text, bought, expected, values):
    skus = bought.split()
    orders = "".join(f"u{n % 4},{skus[n % 3]},2024-01-{n + 10}\n" for n in range(12))
    Path("orders.csv").write_text("user,sku,time\n" + orders)
    write_job(text, "orders.csv", catalog="items.csv")
    items = offered()
    assert [*items] == expected.split()
    assert {name: items[skus[0]][name] or "" for name in values} == values


def test_a_later_export_may_have_the_first_variants_far_from_their_product():
    lines = WOOCOMMERCE.splitlines(keepends=True)
    write_job("".join(lines[:3]))
    drafts = [f"{n},,-1,visible,1,,,\n" for n in range(10, 20_000)]
    Path("items.csv").write_text("".join([*lines[:4], *drafts, *lines[4:]]))
    items = offered()
    assert [*items] == ["1", "2", "6"]
    assert (items["1"]["Weight (kg)"], items["1"]["Regular price"]) == ("1.250", "5.50")


def test_options_describe_an_unknown_export(capsys, caplog):
    text = "id,Master,State,Supply\na,,live,gone\nb,a,,some\nc,,Old (x),some\nd,c,live,some\ne,,live,gone\n"
    write_job(text, parent="master", hidden=["State=old (x)"], sold_out=["Supply=gone"])
    assert "3 items from 5 rows: 2 variants, 2 hidden, 2 sold out" in capsys.readouterr().out
    assert ([*offered()], caplog.text) == (["a"], "")


@pytest.mark.parametrize(
    ("options", "message"),
    [
        ({"export": "shop"}, "use one of shopify"),
        ({"hidden": ["State=x"]}, "no column State"),
        ({"hidden": ["link=x"], "available": "none"}, "serve.recommend.available"),
    ],
)
def test_a_rule_that_cannot_apply_is_rejected(options, message, capsys):
    with pytest.raises(typer.Exit):
        write_job(GOOGLE, **options)
    assert message in capsys.readouterr().err


@pytest.mark.parametrize(
    ("text", "keys", "expected"),
    [
        (SHOPIFY, "published: [Status], backorders: {Inventory tracker: ''}", "d"),
        (WOOCOMMERCE, "published: [Published], parent: Parent, parent_key: SKU", "1 2 4 5 6"),
    ],
    ids=["shopify", "woocommerce"],
)
def test_a_job_without_an_export_has_only_its_own_rules(text, keys, expected):
    write_job(text)
    job = yaml.safe_load(Path("job.yaml").read_text())
    job["stages"]["catalog_rows"] = yaml.safe_load(f"{{{keys}}}")
    Path("job.yaml").write_text(yaml.safe_dump(job))
    assert [*offered()] == expected.split()
