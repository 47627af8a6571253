"""Every format in the table of file formats is recognized and read."""

import json
from typing import get_args

import pyarrow as pa
import pyarrow.csv as pv
import pyarrow.parquet as pq
import pytest
from pyarrow import feather

from tests.ingest.sources.tf_examples import tfrecords
from trilith.ingest.sources.file_access.files import find_files
from trilith.job.opening.file import all_columns_reader, detect_format
from trilith.job.opening.formats import FILE_FORMATS, FORMATS
from trilith.job.schema.event_source import FilesSource
from trilith.job.schema.sources import SourceSection
from trilith.tools.init.sample import sample_data
from trilith.tools.init.text_format import FormatOptions

TABLE = pa.table({"item": ["lamp", "chair", "desk"], "label": [1, 0, 1]})
WRITERS = {
    "csv": pv.write_csv,
    "tsv": lambda table, path: pv.write_csv(table, path, pv.WriteOptions(delimiter="\t")),
    "jsonl": lambda table, path: path.write_text("\n".join(map(json.dumps, table.to_pylist()))),
    "parquet": pq.write_table,
    "arrow": feather.write_feather,
    "tfrecord": lambda table, path: path.write_bytes(tfrecords(table.to_pylist())),
    "libsvm": lambda _, path: path.write_text("1 1:1\n0 2:1\n1 3:1\n"),
    "libffm": lambda _, path: path.write_text("1 0:1:1\n0 0:2:1\n1 0:3:1\n"),
}
# A format with a signature is also recognized without an extension, or with a wrong one.
CASES = [
    (name, suffix)
    for name, entry in FILE_FORMATS.items()
    for suffix in (*entry.suffixes, *(["", ".csv"] if entry.signature else []))
]


def test_table_has_exactly_the_file_formats_of_the_job_file():
    sections = [own for own in get_args(get_args(SourceSection)[0]) if issubclass(own, FilesSource)]
    names = {get_args(section.model_fields["format"].annotation)[0] for section in sections}
    assert names == set(FILE_FORMATS)
    assert set(WRITERS) == set(FORMATS)


@pytest.mark.parametrize(("name", "suffix"), CASES)
def test_commands_and_init_recognize_and_read_the_format(tmp_path, name, suffix):
    WRITERS[name](TABLE, path := tmp_path / f"data{suffix}")
    [file] = find_files(str(path))
    assert detect_format(file) == name
    chunks = all_columns_reader(file).read(file, 0)
    records = pa.Table.from_batches([chunk.columns for chunk in chunks])
    assert records.num_rows == 3
    assert pa.types.is_string(records["label"].type) != FILE_FORMATS[name].has_types
    sample = sample_data(str(path), FormatOptions())
    assert (sample.source["format"], sample.records.num_rows) == (name, 3)


@pytest.mark.parametrize(
    ("column", "file"), [("ARROW", "data.csv"), ("PAR1", "data.csv"), ("item", "data.parquet")]
)
def test_init_reads_text_that_starts_or_is_named_like_a_binary_format(tmp_path, column, file):
    (tmp_path / file).write_text(f"{column},click\nlamp,1\nchair,0\n")
    assert sample_data(str(tmp_path / file), FormatOptions()).source["format"] == "csv"
