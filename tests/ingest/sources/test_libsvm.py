"""libsvm and libffm lines are recognized and read as columns."""

import gzip

import pytest

from trilith.ingest.sources.checks.missing_columns import find_missing_columns
from trilith.ingest.sources.file_access.files import find_files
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


def open_lines(path, data, columns):
    path.write_bytes(gzip.compress(data) if path.suffix == ".gz" else data)
    [file] = find_files(str(path))
    section = source_section(format=detect_format(file), path=str(path))
    return file, make_reader(section, ReadOptions(columns))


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
        "f0": [2.5, 0, -1],
        "field1_ids": ["f0", "f1", None],
        "field2_ids": [["f5", "f6"], [], []],
        "field3_entries": [["f7:0.5"], ["f8:2.0"], []],
    }


@pytest.mark.parametrize(
    ("entries", "columns"),
    [
        (lambda n: f"qid:{n // 9} 1:{n}" + " 2:0.5" * (n > 11_000), "qid f1 f2"),
        (lambda n: f"{n % 50}:1 {50 + n % 7}:1", "field0_ids field1_ids ids"),
        (lambda n: f"{n % 50}:1 {n % 7}:1 90:{n}", "f90 ids"),
        (lambda n: f"{n % 500}:-0.{n}", "entries"),
        (lambda n: f"{n % 500}:{n}", "log_entries"),
    ],
)
def test_sample_from_across_the_file_decides_the_columns(tmp_path, entries, columns):
    (path := tmp_path / "train").write_text("".join(f"1 {entries(n)}\n" for n in range(12_000)))
    sample = sample_data(str(path), FormatOptions())
    assert sample.records.schema.names == ["label", *columns.split()]
    assert any("the sample lacks" in note for note in sample.notes) == (columns == "qid f1 f2")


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
    lines = (f"{n % grades} qid:{n // 9} {n % 401}:2 {n % 397}:-3\n" for n in range(2_000))
    (path := tmp_path / "train").write_text("".join(lines))
    draft = draft_job(str(path), Options())
    assert draft.sections["train"]["metrics"] == {"impression": "qid"}
    assert [feature.entry.get("weights") for feature in draft.features] == ["entries"]


@pytest.mark.parametrize(("columns", "name"), [(None, "f3"), (["f03"], "f03")])
def test_libffm_field_may_have_leading_zeros(tmp_path, columns, name):
    file, reader = open_lines(tmp_path / "train.ffm", b"1 03:0:2.5\n0 3:0:-1\n", columns)
    assert next(reader.read(file, 0)).columns[name].to_pylist() == [2.5, -1]
