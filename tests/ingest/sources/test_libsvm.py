"""libsvm and libffm lines are recognized and read as columns."""

import gzip
from contextlib import nullcontext
from dataclasses import replace
from itertools import islice

import pytest

from trilith.ingest.errors import SourceError
from trilith.ingest.sources.checks.missing_columns import find_missing_columns
from trilith.ingest.sources.file_access.files import Bookmarks, find_files
from trilith.ingest.stream.events import DEFAULT_CHUNK_ROWS
from trilith.job.opening.file import detect_format, source_section
from trilith.job.opening.formats import ReadOptions, make_reader
from trilith.tools.init.draft import draft_job
from trilith.tools.init.drafter import Options
from trilith.tools.init.errors import InitError
from trilith.tools.init.sample import sample_data
from trilith.tools.init.text_format import FormatOptions

LINES = (
    b"\xef\xbb\xbf# made at 10:30\n+1 qid:7 3:.5\t12:-3e0 # caf\xe9 4:4\r\n\n"
    b"1 3:oops\n-1\n qid:8 12:0 3:+1 \n1 3:\xff\n2.5 99:1\n1 3:"
)


def open_lines(path, data, columns, used=()):
    path.write_bytes(gzip.compress(data) if path.suffix == ".gz" else data)
    [file] = find_files(str(path))
    section = source_section(format=detect_format(file), path=str(path))
    return file, make_reader(section, ReadOptions(columns, used=frozenset(used)))


@pytest.mark.parametrize("name", ["train.txt", "train.gz"])
def test_each_line_is_a_row_a_comment_or_rejected_from_any_offset(tmp_path, name):
    expected = {
        "label": [1, -1, None, 2.5],
        "qid": ["7", None, "8", None],
        "f3": [0.5, 0, 1, 0],
        "f4": [0, 0, 0, 0],
        "ids": [["f3", "f12"], [], ["f3"], ["f99"]],
        "entries": [["f3:0.5", "f12:-3.0"], [], ["f3:1.0"], ["f99:1.0"]],
        "field1_log_entries": [["f12:-2.0"], [], ["f3:1.0"], []],
        "other": [None] * 4,
    }
    file, reader = open_lines(tmp_path / name, LINES, list(expected))
    [whole] = reader.read(file, 0)  # the half-written last line waits
    assert whole.columns.to_pydict() == expected
    assert (whole.offsets.tolist(), whole.skipped) == ([1, 3, 4, 6], 1)
    assert [record.offset for record in whole.rejected] == [2, 5]
    for begin in range(7):
        [chunk] = reader.read(file, begin)
        assert chunk.columns == whole.slice_offsets(begin, 7).columns
    assert find_missing_columns([file], reader, expected)[0] == ["other"]


def test_libffm_fields_are_numbers_ids_or_lists(tmp_path):
    data = b"1 0:0:2.5 1:0:1 2:5:1 2:6:1 3:7:0.5\n0 1:1:1 3:8:2\n0 0:0:-1\n"
    file, reader = open_lines(tmp_path / "train", data, None)
    assert next(reader.read(file, 0)).columns.to_pydict() == {
        "label": [1, 0, 0],
        "f0i0": [2.5, 0, -1],
        "field1_ids": ["f0", "f1", None],
        "field2_ids": [["f5", "f6"], [], []],
        "field3_entries": [["f7:0.5"], ["f8:2.0"], []],
        "bins_except_1-3_0i0": [[], [], []],
    }


@pytest.mark.parametrize(
    ("entries", "columns"),
    [
        (
            lambda n: f"qid:{n // 9} 1:{n}" + " 2:0.5" * (n > 11_000),
            "qid f1 f2 bins_except_1-2",
        ),
        (lambda n: f"{n % 50}:1 {50 + n % 7}:1", "ids_0-49 ids_50-56 bins_except_0-56"),
        # Lines may omit a category, and have any order.
        (
            lambda n: f"{50 + n % 7}:1" + f" {n % 50}:1" * (n % 3 > 0),
            "ids_0-49 ids_50-56 bins_except_0-56",
        ),
        # The indices of two categories are mixed, as after hashing.
        (lambda n: f"{n % 51 * 2}:1 {n % 47 * 2 + 1}:1 900:{n}", "f900 bins_except_900"),
        (lambda n: f"001:{n} 2:5 3:0 {2**64}:{n}", f"f1 f{2**64} bins_except_1_{2**64}"),
        (lambda n: f"{n % 500}:{n}", "bins_all"),
        (lambda n: " ".join(f"{n % 500 + k}:-0.{n}1" for k in range(5)), "entries_all"),
        (lambda n: " ".join(f"{n % 500 + k}:{n}" for k in range(5)), "log_entries_all"),
    ],
)
def test_sample_from_across_the_file_decides_the_columns(tmp_path, entries, columns):
    (path := tmp_path / "train").write_text("".join(f"1 {entries(n)}\n" for n in range(12_000)))
    sample = sample_data(str(path), FormatOptions())
    assert sample.records.schema.names == ["label", *columns.split()]


@pytest.mark.parametrize("line", ["1 a:0.5 b:1 c:2", "1,1:0.5,2:1,3:2", "1,3 1:0.5 2:1 3:2"])
def test_variants_of_libsvm_are_not_read_as_ids(tmp_path, line):
    (path := tmp_path / "train").write_text(f"{line}\n" * 20)
    with pytest.raises(InitError, match="libsvm"):
        sample_data(str(path), FormatOptions())


@pytest.mark.parametrize("line", ["1,2,5:0.7 6:0.2 7:0.1 8:1", "1,os:1,site:3,app:4"])
def test_delimited_weights_and_prefixed_ids_are_not_libsvm(tmp_path, line):
    (path := tmp_path / "train").write_text(f"{line}\n" * 20)
    assert sample_data(str(path), FormatOptions()).source["format"] == "csv"


@pytest.mark.parametrize("grades", [2, 5])
def test_job_has_qid_as_its_slate_and_values_as_weights(tmp_path, grades):
    entries = (f"{n % 401}:2 {n % 397}:-3 {n % 389}:2 {n % 383}:2" for n in range(2_000))
    lines = (f"{n % grades} qid:{n // 9} {text}\n" for n, text in enumerate(entries))
    (path := tmp_path / "train").write_text("".join(lines))
    draft = draft_job(str(path), Options())
    assert draft.sections["train"]["metrics"] == {"impression": "qid"}
    assert [feature.entry.get("weights") for feature in draft.features] == ["entries_all"]


@pytest.mark.parametrize(("columns", "name"), [(None, "f3i0"), (["f03"], "f03")])
def test_libffm_field_may_have_leading_zeros(tmp_path, columns, name):
    file, reader = open_lines(tmp_path / "train.ffm", b"1 03:0:2.5\n0 3:0:-1\n", columns)
    assert next(reader.read(file, 0)).columns[name].to_pylist() == [2.5, -1]


@pytest.mark.parametrize(
    ("data", "expected"),
    [
        (
            b"1 001:2 7:1 012:1 30:3\n0 30:1 11:1 1:-1\n0\n",
            {
                "f1": [2, -1, 0],
                "f001": [2, -1, 0],
                "ids_10-20": ["f12", "f11", None],
                "entries_except_1_10-20": [["f7:1.0", "f30:3.0"], ["f30:1.0"], []],
                # Stored models know these IDs by their spelling and their position.
                "ids": [["f001", "f7", "f012", "f30"], ["f30", "f11", "f1"], []],
                "field0_ids": ["f001", "f30", None],
            },
        ),
        (
            b"1 1:1 2:0.699999988 3:0.7 4:-0.0379 5:1000 6:999 7:0 8:-1\n",
            {"bins_all": [["f1", "f2~7e-1", "f3~7e-1", "f4~-3e-2", "f5~1e3", "f6~9e2", "f8~-1e0"]]},
        ),
        (
            b"1 0:5:2 0:6:4 1:5:1 9:05:3\n",
            {"f0": [6], "f0i5": [2], "entries_except_1_0i5": [["f0i6:4.0", "f9i5:3.0"]]},
        ),
    ],
)
def test_name_alone_defines_a_column(tmp_path, data, expected):
    file, reader = open_lines(tmp_path / "train", data, list(expected))
    assert next(reader.read(file, 0)).columns.to_pydict() == expected


@pytest.mark.parametrize(("last", "warnings"), [(b"0 2:1 8:1", 0), (b"0 8:1", 1)])
def test_job_that_reads_positions_is_warned_if_a_line_omits_one(tmp_path, caplog, last, warnings):
    columns = ["field0_ids", "field1_ids"]
    file, reader = open_lines(tmp_path / "train", b"1 1:1 7:1\n%b\n" % last, columns, columns)
    for _ in range(2):
        list(reader.read(file, 0))
    assert caplog.text.count("field0_ids reads a position") == warnings


@pytest.mark.parametrize(
    ("line", "weights"),
    [
        (lambda n: f"{n % 2}:{n % 3 + 1} 2:0.{n} 3:{n}", [1, 2, 3]),
        (lambda n: f"{n % 2 * 2 - 1}:.5 qid:1 2:0.{n}", [0.5, 0.5, 0.5]),
        (lambda n: f"{('0', '1:9')[n % 2]} 2:0.{n}", [1, 9, 1]),
        (lambda n: f"{n % 2}:2 0:{n}:1 1:{n}:1", [2, 2, 2]),
        # These lines lack labels.
        (lambda n: f"1:0.{n} 2:{n}", None),
        (lambda n: f"{n}:1 {100 + n}:1", None),
        (lambda n: f"{('0', '1', '')[n % 3]} 2:0.{n} 3:1", None),
    ],
)
def test_weighted_label_is_told_from_a_first_entry(tmp_path, line, weights):
    data = "".join(f"{line(n)}\n" for n in range(60)).encode()
    file, reader = open_lines(tmp_path / "train", data, None)
    [chunk] = reader.read(file, 0)
    assert chunk.columns.num_rows == 60
    assert chunk.columns[:3].to_pydict().get("weight") == weights


def test_weighted_line_is_rejected_if_the_job_has_no_weights(tmp_path):
    file, reader = open_lines(tmp_path / "train", b"1 1:2\n-1:3 1:2\n", ["label", "f1"])
    [rejected] = next(reader.read(file, 0)).rejected
    assert "the label has a weight" in rejected.reason


@pytest.mark.parametrize(("name", "suffix"), [("train", ".query"), ("train.gz", ".group")])
def test_companion_files_count_all_lines_but_comments_from_any_offset(tmp_path, name, suffix):
    data = b"# header\n1 1:1\n0 1:2\n\n # note\n1 oops\n0 1:4 # text\n1 1:5\n"
    (tmp_path / f"train{suffix}").write_text("2\n2\n1\n")
    (tmp_path / "train.weight").write_text("1\n2\n3\n4\n0.5")
    file, reader = open_lines(tmp_path / name, data, ["qid", "file_weight"])
    [whole] = reader.read(file, 0)
    assert whole.columns.to_pydict() == {
        "qid": [f"{name}:{slate}" for slate in (0, 0, 1, 2)],
        "file_weight": [1, 2, 4, 0.5],
    }
    for begin in range(7):
        [chunk] = reader.read(file, begin)
        assert chunk.columns == whole.slice_offsets(begin, 7).columns


@pytest.mark.parametrize(
    ("sizes", "problem"),
    [
        ("2", "describes 2 lines, but .* has more"),
        ("2\n2", "describes 4 lines, but .* has 3"),
        ("1.5\n1.5", "only the size of a slate"),
        ("size\n3", "only the size of a slate"),
    ],
)
def test_query_file_that_does_not_match_is_an_error(tmp_path, sizes, problem):
    (tmp_path / "train.query").write_text(sizes)
    file, reader = open_lines(tmp_path / "train", b"1 1:1\n" * 3, ["qid"])
    with pytest.raises(SourceError, match=problem):
        list(reader.read(file, 0))


@pytest.mark.parametrize("entry", [b"1:1", b"0:1:1"])
def test_followed_file_gives_an_idle_marker_at_its_end(tmp_path, entry):
    columns = ["label", "f0", "ids_0-1", "bins_except_0-1"]
    file, reader = open_lines(tmp_path / "train", b"1 %b\n" % entry, columns, columns)
    rows, marker = islice(reader.read(replace(file, bookmarks=Bookmarks()), 0), 2)
    assert (rows.columns.num_rows, marker.is_idle_marker) == (1, True)


@pytest.mark.parametrize(
    ("lines", "used", "advice"),
    [
        (b"1:5 1:-1 2:3\n0:2 1:4\n", [], "remove the weights"),  # a label repeats an index
        (b"1:5 7:1\n0 8:1\n", [], "remove the weights"),  # other lines have a plain label
        (b"0 1:5 7:1\n0 8:1\n", [], None),
        (b"1:5 2:3\n2:4\n", [], None),
        (b"9:1 3:1 2:1\n1:1 8:1 4:1\n", [], None),  # the indices are not sorted
        (b"1:-1 2:3\n", ["weight"], "begin each with 0"),
        (b"1:2 2:3\n2:0.5 3:1\n", ["weight"], "begin each with 0"),
        (b"1:5 1:-1 2:3\n1:2 1:4\n", ["weight"], None),
        (b"1:5 7:1\n0:2 8:1\n", ["weight"], "begin each with 0"),
        (b"1:5 7:1\n0 8:1\n", ["weight"], None),
        (b"0 1:5 7:1\n", ["weight"], None),
        (b"-1:5 7:1\n1:2 8:1\n", ["weight"], None),
    ],
)
def test_scoring_fails_if_it_may_confuse_a_weighted_label_and_an_entry(
    tmp_path, lines, used, advice
):
    file, reader = open_lines(tmp_path / "test.txt", lines, ["f1"], used)
    scoring = replace(reader, is_scoring=True)
    with pytest.raises(SourceError, match=advice) if advice else nullcontext():
        list(scoring.read(file, 0))
    # A selected label says that the lines have one.
    assert list(replace(scoring, select=["f1", "label"]).read(file, 0))


@pytest.mark.parametrize(("first", "last"), [(b"0", b"1:5"), (b"1:5", b"0")])
def test_scoring_fails_however_late_the_lines_change_their_form(tmp_path, first, last):
    lines = (first + b" 7:1\n") * DEFAULT_CHUNK_ROWS + last + b" 7:1\n"
    file, reader = open_lines(tmp_path / "test.txt", lines, ["f1"])
    with pytest.raises(SourceError, match="begin each with 0"):
        list(replace(reader, is_scoring=True).read(file, 0))


@pytest.mark.parametrize("suffix", [".position", ".init", ".base_margin", ".bin"])
def test_companions_that_are_not_read_are_no_data(tmp_path, suffix):
    (tmp_path / "train.txt").write_text("1 1:2\n0 1:3\n")
    (tmp_path / f"train.txt{suffix}").write_text("0.123456789\n0.123456789\n")
    assert sample_data(str(tmp_path), FormatOptions()).records["label"].to_pylist() == [1, 0]


def test_init_does_not_take_a_larger_weight_file_for_the_data(tmp_path):
    lines = "".join(f"{n % 2} 1:{n % 3}\n" for n in range(600))
    (tmp_path / "train.txt.gz").write_bytes(gzip.compress(lines.encode()))
    (tmp_path / "train.txt.weight").write_text("0.25\n" * 600)
    sample = sample_data(str(tmp_path), FormatOptions())
    assert (sample.source["format"], sample.weight_column) == ("libsvm", "file_weight")


@pytest.mark.parametrize(
    ("line", "part"),
    [
        (b"1 0:3:1 1:5:1%ID_87", "1:5:1%ID_87"),
        (b"yes 0:3:1", "yes"),
        (b"1 0:3:1 \v 1:5:1", "\v"),
        (b"1 0:3:1 0:4 1:5:1", "0:4"),
        (b"1 0:3:1 0:4:\xff 1:5:1", "0:4:\\xff"),
    ],
)
def test_a_rejected_line_names_its_first_invalid_part(tmp_path, line, part):
    path = tmp_path / "train.ffm"
    file, reader = open_lines(path, b"1 0:1:1\n0 0:2:1\n" * 20 + line + b"\n", ["label"])
    [chunk] = reader.read(file, 0)
    assert [record.value for record in chunk.rejected] == [part]
    [note] = sample_data(str(path), FormatOptions()).notes
    assert f"which has {part!r}" in note
