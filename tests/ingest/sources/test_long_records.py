"""Small files that expand to long records are read in bounded chunks, or are rejected."""

import gzip
from contextlib import suppress
from unittest.mock import Mock

import numpy as np
import pyarrow as pa
import pyarrow.parquet as pq
import pytest

from tests.ingest.sources import tf_examples
from tests.ingest.sources.reading import files, read
from tests.ingest.sources.tf_examples import tfrecords
from trilith.ingest.errors import SourceError
from trilith.ingest.record_sizes import record_sizes
from trilith.ingest.sources import memory
from trilith.ingest.sources.file_access.parts import FilePart, RecordOrder
from trilith.ingest.sources.formats import columnar, expansion, row_groups
from trilith.ingest.sources.formats.columnar import ArrowReader, ParquetReader
from trilith.ingest.sources.formats.list_rows import ListPages
from trilith.ingest.sources.formats.tfrecord import TfRecordReader
from trilith.ingest.sources.ordering.ordered import OrderedReader
from trilith.ingest.sources.ordering.shuffled import Shuffler
from trilith.ingest.stream import spill
from trilith.tools.init import sample
from trilith.tools.init.text_format import FormatOptions

# The limits are scaled down by this factor.
SCALE = 256
CHUNK = (64 << 20) // SCALE
# The first records are short, so that no average or first sample shows the long ones.
TEXTS = ["a"] * 3_000 + ["x" * 4_000 + str(row % 2) for row in range(1_000)]
TABLE = pa.table({"n": range(len(TEXTS)), "text": TEXTS})


@pytest.fixture(autouse=True)
def small_limits(monkeypatch):
    for module in (columnar, row_groups, memory, spill):
        monkeypatch.setattr(module, "CHUNK_BYTES", CHUNK)
    for module in (expansion, row_groups):
        monkeypatch.setattr(module, "MOST_EXPANDED_BYTES", 4 * CHUNK)
    monkeypatch.setattr(row_groups, "MAX_RECORD_BYTES", (1 << 20) // SCALE * 2)
    monkeypatch.setattr(row_groups, "_LARGE_PAGE_BYTES", CHUNK // 4)
    monkeypatch.setattr(spill, "_LONG_RECORD_BYTES", 100)


@pytest.fixture
def decoded_bytes(monkeypatch):
    """The memory of each batch that pyarrow decodes from Parquet."""
    sizes = []
    iter_batches = pq.ParquetFile.iter_batches

    def measure(*args, **options):
        for batch in iter_batches(*args, **options):
            sizes.append(batch.nbytes)
            yield batch

    monkeypatch.setattr(pq.ParquetFile, "iter_batches", measure)
    return sizes


def values_of(chunks, column="text"):
    assert max(record_sizes(chunk.columns).sum() for chunk in chunks) <= CHUNK + 8_192
    return [value for chunk in chunks for value in chunk.columns[column].to_pylist()]


def write_parquet(folder, table, **options):
    options = {"write_batch_size": 4, "data_page_size": 4_096, "compression": "zstd", **options}
    pq.write_table(table, folder / "a.parquet", store_schema=False, **options)
    return folder / "a.parquet"


def write_arrow(folder, table, new, **options):
    with new(folder / "a.arrow", table.schema, options=pa.ipc.IpcWriteOptions(**options)) as writer:
        writer.write_table(table)
    return folder / "a.arrow"


def encoded_as(encoding):
    return {"use_dictionary": False, "column_encoding": {"text": encoding}}


@pytest.mark.parametrize(
    ("values", "options"),
    [
        (TEXTS, {}),
        ([None, *TEXTS], {"data_page_version": "2.0"}),
        (TEXTS, {"use_dictionary": False}),
        (TEXTS, encoded_as("DELTA_BYTE_ARRAY")),
        (TEXTS, encoded_as("DELTA_LENGTH_BYTE_ARRAY")),
        ([None, *({"member": [text]} for text in TEXTS)], {}),
        ([[0] * (len(text) // 8) for text in TEXTS], {}),
    ],
    ids=["dictionary", "v2", "plain", "prefixes", "lengths", "nested", "runs"],
)
def test_parquet_is_decoded_in_bounded_steps(tmp_path, decoded_bytes, values, options):
    path = write_parquet(tmp_path, pa.table({"text": values}), **options)
    assert values_of(read(files(path, ParquetReader(select=["text"])))) == values
    assert sum(decoded_bytes) > 12 * CHUNK
    assert max(decoded_bytes) <= 4 * CHUNK


def test_ordinary_parquet_keeps_its_full_chunks_and_types(tmp_path, monkeypatch):
    monkeypatch.undo()
    names = [f"user{row % 5_000}" if row % 9 else None for row in range(40_000)]
    table = pa.table({"name": names, "tags": [[name] if name else [] for name in names]})
    pq.write_table(table, tmp_path / "a.parquet")
    with (tmp_path / "a.parquet").open("rb") as raw:
        plan = row_groups.RowGroupDecoder(raw, pq.ParquetFile(raw), None, raw.name).plan(0)
    assert plan == (65_536, 65_536, (), False)


def test_a_parquet_record_above_the_limit_is_rejected_without_being_decoded(
    tmp_path, decoded_bytes
):
    texts = ["x" * 20_000 if row % 2 else str(row) for row in range(1_000)]
    path = write_parquet(tmp_path, pa.table({"text": texts}))
    chunks = read(files(path, ParquetReader(max_record_bytes=19_999)), begin=10)

    assert values_of(chunks) == texts[10::2]
    rejected = [(record.offset, record.reason) for chunk in chunks for record in chunk.rejected]
    assert rejected == [(row, "longer than 19999 bytes") for row in range(11, 1_000, 2)]
    assert sum(decoded_bytes) < CHUNK


@pytest.mark.parametrize(
    "options",
    [
        {"data_page_version": "2.0"},
        {"use_dictionary": False},
        *({"compression": name} for name in ("none", "snappy", "gzip", "brotli", "zstd", "lz4")),
    ],
    ids=str,
)
def test_a_run_of_oversized_lists_is_decoded_in_bounded_steps(tmp_path, decoded_bytes, options):
    lists = [[1]] * 5_000 + [[0] * 20_000] * 60 + [[2]] * 5_000
    path = write_parquet(tmp_path, pa.table({"ids": lists}), **options)
    chunks = read(files(path, ParquetReader(max_record_bytes=8_192)))

    assert values_of(chunks, "ids") == [[1]] * 5_000 + [[2]] * 5_000
    rejected = [record.offset for chunk in chunks for record in chunk.rejected]
    assert rejected == list(range(5_000, 5_060))
    assert max(decoded_bytes) <= 4 * CHUNK


@pytest.mark.parametrize("compression", ["none", "snappy", "gzip", "brotli", "zstd", "lz4"])
@pytest.mark.parametrize("is_nested", [False, True])
def test_ordinary_lists_keep_their_steps_and_their_rows_are_counted(
    tmp_path, compression, is_nested
):
    lengths = np.random.default_rng(0).integers(0, 40, 10_000)
    lists = [[[1], [2] * length] if is_nested else [1] * length for length in lengths]
    path = write_parquet(tmp_path, pa.table({"ids": lists}), compression=compression)

    with path.open("rb") as raw:
        file = pq.ParquetFile(raw)
        assert row_groups.RowGroupDecoder(raw, file, None, raw.name).plan(0).step_rows == 128

        stored = file.metadata.row_group(0).column(0)
        pages = row_groups._Leaf(raw, 0, file.schema.column(0), stored).list_pages
        assert sum(stretch.rows for stretch in pages.stretches(1, 10_000)) == 10_000


@pytest.mark.parametrize("version", ["1.0", "2.0"])
def test_one_long_list_does_not_slow_down_its_row_group(tmp_path, version):
    table = pa.table({"ids": [[0] * 100_000] + [[1]] * 10_000})
    path = write_parquet(tmp_path, table, data_page_version=version)
    with path.open("rb") as raw:
        plan = row_groups.RowGroupDecoder(raw, pq.ParquetFile(raw), None, raw.name).plan(0)
    assert plan.step_rows == 128


def test_many_list_columns_of_even_lengths_keep_their_steps(tmp_path):
    columns = {f"short{number}": [[1]] * 1_000 for number in range(40)}
    path = write_parquet(
        tmp_path, pa.table({"long": [[1] * 80] * 1_000, **columns}), data_page_size=64
    )
    with path.open("rb") as raw:
        plan = row_groups.RowGroupDecoder(raw, pq.ParquetFile(raw), None, raw.name).plan(0)
    assert plan.step_rows == 128


def test_a_huge_list_that_spans_pages_is_rejected(monkeypatch):
    monkeypatch.setattr(row_groups, "_MOST_PAGE_VALUES", 250)
    # pyarrow begins each page with a row, but other writers need not.
    pages = [expansion.Page(1, 1, values=100, rows=rows) for rows in (9, 0, 0, 1, 0, 0, 0)]

    def fewest_rows(pages):
        leaf = Mock(path="ids", list_pages=ListPages(Mock(), pages, "UNCOMPRESSED", 1))
        return row_groups._fewest_rows(leaf, 100, 8)

    assert fewest_rows(pages[:-1]) == 0
    with pytest.raises(expansion.ExpansionError, match=r"at least 300 elements .* limit is 250"):
        fewest_rows(pages)


def test_parquet_pages_that_expand_too_far_are_rejected(tmp_path, monkeypatch, decoded_bytes):
    path = write_parquet(tmp_path, TABLE, use_dictionary=False, data_page_size=1 << 30)
    with pytest.raises(SourceError, match=r"has a set of pages .* Write smaller pages"):
        read(files(path, ParquetReader()))

    monkeypatch.setattr(row_groups, "_MOST_PAGE_VALUES", 99_999)
    path = write_parquet(tmp_path, pa.table({"ids": [[0] * 100_000]}))
    with pytest.raises(SourceError, match="has a page with 100,000 elements"):
        read(files(path, ParquetReader()))
    assert not decoded_bytes


@pytest.mark.parametrize("new", [pa.ipc.new_file, pa.ipc.new_stream])
def test_arrow_dictionaries_are_split_and_compressed_batches_are_limited(tmp_path, new):
    encoded = pa.table({"text": TABLE["text"].dictionary_encode()})
    path = write_arrow(tmp_path, encoded, new, compression="zstd")
    assert values_of(read(files(path, ArrowReader()))) == TEXTS

    long_entries = pa.DictionaryArray.from_arrays([0], TEXTS)
    later_batch = pa.concat_tables([TABLE[:5], TABLE])
    for table in (later_batch, pa.table({"text": long_entries})):
        with pytest.raises(SourceError, match=r"has a batch of .* Write smaller record batches"):
            read(files(write_arrow(tmp_path, table, new, compression="zstd"), ArrowReader()))

    # A large batch is read if the file is about as large.
    noise = pa.table({"x": np.random.default_rng(0).random(CHUNK)})
    path = write_arrow(tmp_path, noise, new, compression="lz4")
    assert read(files(path, ArrowReader()))[-1].span.end == CHUNK


@pytest.mark.parametrize("new", [pa.ipc.new_file, pa.ipc.new_stream])
@pytest.mark.parametrize("compression", [None, "zstd"])
def test_a_huge_arrow_batch_is_rejected_before_it_is_read(tmp_path, monkeypatch, new, compression):
    monkeypatch.setattr(expansion, "_MOST_BATCH_BYTES", 1 << 20)
    monkeypatch.setattr(expansion, "memory_limit_bytes", lambda: 1 << 20)
    table = pa.table({"x": np.random.default_rng(0).integers(0, 1 << 16, 150_000)})
    halves = pa.Table.from_batches(table.to_batches(75_000))
    path = write_arrow(tmp_path, halves, new, compression=compression)
    assert read(files(path, ArrowReader()))[-1].span.end == 150_000

    path = write_arrow(tmp_path, table, new, compression=compression)
    with pytest.raises(
        SourceError, match=r"takes 1,200,000 bytes .* limit is 1 MiB on this machine. Write smaller"
    ):
        next(files(path, ArrowReader()).read("a.arrow", 0))

    monkeypatch.setattr(expansion, "memory_limit_bytes", lambda: 8 << 20)
    assert read(files(path, ArrowReader()))[-1].span.end == 150_000


def test_damaged_page_headers_and_metadata_cause_only_source_errors(tmp_path):
    path = write_parquet(tmp_path, TABLE[2_900:3_300], **encoded_as("DELTA_BYTE_ARRAY"))
    data = path.read_bytes()
    random = np.random.default_rng(0)
    outcomes = []
    for position in random.integers(4, len(data), 150):
        damaged = bytearray(data)
        damaged[position] = random.integers(256)
        path.write_bytes(damaged)
        with suppress(SourceError):
            outcomes.append(read(files(path, ParquetReader())))
    assert 0 < len(outcomes) < 150


@pytest.mark.parametrize("size", [2_000, 3_000_000])
def test_a_long_tfrecord_is_rejected_and_the_others_keep_their_offsets(tmp_path, monkeypatch, size):
    # The reference checksum would take seconds for the megabytes.
    checked = tf_examples._with_checksum
    monkeypatch.setattr(
        tf_examples,
        "_with_checksum",
        lambda data: checked(data) if len(data) < 10_000 else data + bytes(4),
    )
    records = [{"text": text} for text in ("a", "x" * size, "x" * size, "b", "x" * size)]
    (tmp_path / "a.tfrecord.gz").write_bytes(gzip.compress(tfrecords(records), 1))
    chunks = read(files(tmp_path / "a.tfrecord.gz", TfRecordReader(["text"], 1_000)))

    assert [offset for chunk in chunks for offset in chunk.offsets] == [0, 3]
    rejected = [(record.offset, record.reason) for chunk in chunks for record in chunk.rejected]
    assert rejected == [(offset, "longer than 1000 bytes") for offset in (1, 2, 4)]


def test_a_table_in_memory_is_split_by_its_decoded_size():
    table = pa.table({"text": TABLE["text"].dictionary_encode()})
    assert values_of(read(memory.MemorySource(table, ["text"]), begin=5)) == TEXTS[5:]


def test_sorting_keeps_long_records_out_of_memory(tmp_path):
    order = np.random.default_rng(0).permutation(len(TEXTS))
    reader = OrderedReader(ParquetReader(), "n")
    source = files(write_parquet(tmp_path, TABLE.take(order)), reader)
    assert values_of(read(source, begin=7)) == TEXTS[7:]

    chunks = source.read("a.parquet", 0)
    assert next(chunks).columns.schema.names == ["n", "text"]
    assert reader._in_use["a.parquet"].columns.nbytes < 2 * CHUNK


def test_shuffling_long_records_keeps_the_order_and_bounds_the_chunks(tmp_path, monkeypatch):
    source = files(write_parquet(tmp_path, TABLE), ParquetReader())
    name = FilePart("a.parquet", 0, len(TEXTS), order=RecordOrder(1)).name

    def shuffle():
        return list(Shuffler().read(name, 3, lambda: source.read("a.parquet", 0)))

    chunks = shuffle()
    monkeypatch.setattr(spill, "_LONG_RECORD_BYTES", 1 << 20)
    (expected,) = shuffle()
    assert values_of(chunks) == expected.columns["text"].to_pylist()
    assert values_of(chunks, "n") == expected.columns["n"].to_pylist()
    assert np.concatenate([chunk.keys for chunk in chunks]).tolist() == expected.keys.tolist()


def test_the_sample_of_init_is_bounded_and_reaches_the_end_of_the_file(tmp_path, monkeypatch):
    monkeypatch.setattr(sample, "SAMPLE_BYTES", CHUNK)
    table = pa.table({"n": range(12_000), "text": ["x" * 500] * 12_000})
    sampled = sample.sample_data(str(write_parquet(tmp_path, table)), FormatOptions())

    assert CHUNK <= record_sizes(sampled.records).sum() <= CHUNK + 500
    assert max(sampled.records["n"].to_pylist()) > 11_000
    assert not sampled.is_complete
