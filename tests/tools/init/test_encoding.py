"""init reads delimited text in its own encoding, shows a decoded value, and writes the encoding into the job."""

from __future__ import annotations

from pathlib import Path

import pytest

import trilith
from trilith.cli.init import init
from trilith.job import load_job
from trilith.tools.init.sample import sample_data
from trilith.tools.init.text_format import FormatOptions

pytestmark = pytest.mark.system

RUSSIAN = ["Москва", "Новосибирск", "Екатеринбург", "Казань"]
POLISH = ["Łódź", "Kraków", "Gdańsk", "Częstochowa", "Świnoujście", "Śląsk"]
JAPANESE = ["東京", "大阪", "名古屋", "さっぽろ", "ヨコハマ"]
CITIES = {
    "cp1251": RUSSIAN,
    "koi8-r": RUSSIAN,
    "cp1250": POLISH,
    "iso8859-2": POLISH,
    "shift_jis": JAPANESE,
    "euc_jp": JAPANESE,
    "gbk": ["北京", "上海", "广州", "深圳", "成都"],
    "big5": ["台北", "高雄", "臺中", "新竹", "花蓮"],
    "cp1252": ["München", "Köln", "Besançon", "Málaga"],
    "utf-8": RUSSIAN,
    "utf-8-sig": POLISH,
    "utf-16": JAPANESE,
    "utf-16-le": POLISH,
    "utf-16-be": RUSSIAN,
}


@pytest.fixture(autouse=True)
def _in_an_empty_folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


def write_log(cities, encoding, name="log.csv"):
    lines = [f"u{n % 50},{city},{int(n % 3 == 0)}\n" for n, city in enumerate(cities)]
    Path(name).write_bytes("".join(["user,city,clicked\n", *lines]).encode(encoding))


@pytest.mark.slow
@pytest.mark.parametrize("ascii_records", [0, 40_000])
@pytest.mark.parametrize("encoding", CITIES)
def test_values_are_decoded_however_late_they_begin(encoding, ascii_records):
    cities = ["a town whose name is ASCII"] * ascii_records + CITIES[encoding] * 5
    write_log(cities, encoding)
    sample = sample_data("log.csv", FormatOptions())
    assert sample.records["city"].to_pylist() == cities
    assert sample.encoding == (sample.source["encoding"], CITIES[encoding][0])


@pytest.mark.parametrize(("given", "shown"), [(None, "Москва"), ("cp1252", "Ìîñêâà")])
def test_the_encoding_is_printed_with_a_value_and_written_into_the_job(capsys, given, shown):
    write_log(RUSSIAN * 30, "cp1251")
    init("log.csv", encoding=given)
    name = given or "cp1251"
    assert f"{name}, as in {shown!r}; to correct this, give --encoding" in capsys.readouterr().out
    assert load_job("job.yaml").settings.source.encoding == name


def test_ascii_is_read_as_utf_8():
    write_log(["Oslo", "Rome"] * 30, "ascii")
    assert sample_data("log.csv", FormatOptions()).source["encoding"] == "utf-8"


def test_a_catalog_has_an_encoding_of_its_own(capsys):
    orders = [f"u{n % 7},p{n % 20},2024-01-{n // 10 + 10}\n" for n in range(100)]
    Path("orders.csv").write_text("".join(["user,item_id,time\n", *orders]))
    items = [f"p{n},{RUSSIAN[n % 4]}\n" for n in range(20)]
    Path("items.csv").write_bytes("".join(["item_id,brand\n", *items]).encode("koi8-r"))
    init("orders.csv", catalog="items.csv", online=True)
    assert "the catalog is in koi8-r, as in 'Москва'" in capsys.readouterr().out
    assert load_job("job.yaml").settings.stages.items.encoding == "koi8-r"


def test_a_model_shows_a_decoded_value_unless_its_encoding_is_given():
    write_log(RUSSIAN * 30, "cp1251")
    write_log(RUSSIAN * 30, "utf-8", "clean.csv")
    guess = "log.csv is not valid UTF-8, so it is read as cp1251, as in 'Москва'"

    clean = trilith.Model(label="clicked").fit("clean.csv")
    with pytest.warns(trilith.DataWarning, match=guess):
        guessed = trilith.Model(label="clicked").fit("log.csv")
    with pytest.warns(trilith.DataWarning, match=guess):
        clean.predict("log.csv")
    given = trilith.Model(label="clicked", source={"encoding": "cp1251"}).fit("log.csv")

    assert guessed.digest() == given.digest() == clean.digest()


def test_a_model_reports_that_a_stray_byte_changes_the_encoding():
    write_log(POLISH * 30, "utf-8")
    model = trilith.Model(label="clicked").fit("log.csv")
    with Path("log.csv").open("ab") as log:
        log.write(b"u1,caf\xe9,0\n")
    with pytest.warns(trilith.DataWarning, match="not valid UTF-8"):
        model.predict("log.csv")
