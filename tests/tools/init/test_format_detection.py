"""Headers and formats are told apart by the content of a file."""

import pytest

from tests.ingest.sources.tf_examples import encode, frame
from trilith.ingest.errors import SourceError
from trilith.tools.init.errors import InitError
from trilith.tools.init.sample import sample_data
from trilith.tools.init.text_format import FormatOptions


def sample(tmp_path, text, **options):
    (tmp_path / "data").write_text(text)
    return sample_data(str(tmp_path / "data"), FormatOptions(**options))


@pytest.mark.parametrize(
    ("text", "records", "is_unsure"),
    [
        ("imp-0,U17\nimp-1,U5\nimp-2,U230\n", 3, False),
        ("68fd1e64,ann\n05db9164,bob\nbe589b51,cy\n", 3, False),
        ("visit,item_id\nimp-1,N5\nimp-2,N230\n", 2, False),
        ("C1,C2\n05db9164,3\nbe589b51,4\n", 2, False),
        ("ann,lamp\nbob,desk\ncy,sofa\n", 2, True),
    ],
)
def test_first_line_is_a_record_if_it_looks_like_the_others(tmp_path, text, records, is_unsure):
    found = sample(tmp_path, text)
    assert (len(found.records), "--no-header" in str(found.notes)) == (records, is_unsure)
    assert not sample(tmp_path, text, header=True).notes


@pytest.mark.parametrize(
    "line",
    ["-1 |user u1 |item i2 price:0.5", "0 | a:.23 b:.25", "1 2 'x |f 3:1", "1:2:0.4 | a c"],
)
def test_vowpal_wabbit_lines_are_rejected_by_name(tmp_path, line):
    with pytest.raises(InitError, match=r"Vowpal Wabbit.*convert"):
        sample(tmp_path, f"{line}\n" * 5)


def test_sequence_examples_are_rejected_by_name(tmp_path):
    message = encode({"n": 1}) + b"\x12\x05\n\x03\n\x01w"  # a feature list named w
    (tmp_path / "data").write_bytes(frame(message))
    with pytest.raises(SourceError, match=r"SequenceExample.*write its lists"):
        sample_data(str(tmp_path / "data"), FormatOptions())


@pytest.mark.parametrize(
    ("text", "options"),
    [
        ("click\ttags\n" + "1\t3:0.5 4:1\n" * 5, {}),
        ("1\t3:0.5 4:1\n" * 5, {"delimiter": "\t"}),
        ("1\t10:30:00\tlamp\n" * 5, {}),
        ("1\t2\n" * 9 + "1\t10:30\n", {}),
        ("1|red lamp|3\n" * 5, {}),
        ("1 | lamp | 3\n" * 5, {}),
    ],
)
def test_delimited_text_with_colons_or_bars_stays_delimited(tmp_path, text, options):
    assert sample(tmp_path, text, **options).source["format"] in ("csv", "tsv")
