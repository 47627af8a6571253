"""Records inside one JSON object get an error with the command that extracts them."""

import json
import re

import pytest

from trilith.tools.init.draft import draft_job
from trilith.tools.init.drafter import Options
from trilith.tools.init.errors import InitError

pytestmark = pytest.mark.system

# Together, this many items exceed the size limit of a record.
MANY = 600


def items(count):
    return [{"sku": f"P{n}", "size": {"cm": n}, "about": 'a "[{" ' * 250} for n in range(count)]


@pytest.mark.parametrize("indent", [None, 2])
@pytest.mark.parametrize("count", [5, MANY])
@pytest.mark.parametrize(
    ("wrap", "path"),
    [
        (lambda rows: {"products": rows}, '."products"[]'),
        (lambda rows: {"meta": {"ok": [1]}, "data": {"all items": rows}}, '."data"."all items"[]'),
        (lambda rows: {row["sku"]: row for row in rows}, ".[]"),
    ],
)
def test_the_error_has_the_path_of_the_records(tmp_path, wrap, path, count, indent):
    file = tmp_path / "shop.json"
    file.write_text(json.dumps(wrap(items(count)), indent=indent))
    with pytest.raises(InitError, match=re.escape(f"jq -c '{path}' shop.json")):
        draft_job(str(file), Options(online=True))


def test_a_wrapped_catalog_beside_a_log_gets_the_same_error(tmp_path):
    catalog = tmp_path / "shop.json"
    catalog.write_text(json.dumps({"products": items(5)}))
    log = tmp_path / "log.csv"
    log.write_text("user,sku\nu1,P1\nu2,P2\n")
    with pytest.raises(InitError, match="single JSON object"):
        draft_job(str(log), Options(online=True, catalog=str(catalog)))


def test_the_error_of_other_unusable_json_has_its_cause(tmp_path):
    file = tmp_path / "long.json"
    file.write_text(json.dumps({"text": "a" * 2_000_000}))
    with pytest.raises(
        InitError, match=r"JSON record is not usable \(longer than.*convert the file"
    ):
        draft_job(str(file), Options())
