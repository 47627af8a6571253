"""TFRecord files give the values that the protobuf library reads, and their damage is never silent."""

import gzip
import random
import zlib

import fsspec
import numpy as np
import pytest

from tests.ingest.sources.reading import files, flatten_chunks, read, rows
from tests.ingest.sources.tf_examples import as_list, decode, encode, frame, tfrecords
from tests.seeds import seed_of
from trilith.ingest.errors import SourceError
from trilith.ingest.sources.checks.missing_columns import find_missing_columns
from trilith.ingest.sources.file_access.files import find_files
from trilith.ingest.sources.file_source import FileSource
from trilith.ingest.sources.followed_files import FollowedFiles
from trilith.ingest.sources.formats import tfrecord
from trilith.ingest.sources.formats.jsonl import JsonLinesReader
from trilith.ingest.sources.formats.tf_example import ExampleParser
from trilith.ingest.sources.formats.tfrecord import TfRecordReader
from trilith.ps.stream import Span

RECORDS = [{"n": n, "text": f"é{n}"} for n in range(40)]
READER = TfRecordReader(["n", "text"])
VALUES = {
    "int": lambda rng: rng.randrange(-(2**63), 2**63) >> rng.randrange(64),
    "float": lambda rng: float(np.float32(rng.gauss())),
    "größe": lambda rng: "é" * rng.randrange(80),
    "x" * 300: lambda rng: rng.randbytes(rng.randrange(4)),
    "x" * 299 + "y": lambda rng: rng.randrange(2),
}


def parse(messages, select=None):
    return ExampleParser(select).parse(
        Span("p", 0, len(messages)), np.arange(len(messages)), messages
    )


def field(number, data):
    return bytes([number << 3 | 2, len(data)]) + data


def random_message(rng, names):
    """Return concatenated examples, so that names come in any order and can repeat."""
    sizes = (0, 1, 1, 1, 1, 3)
    return b"".join(
        encode(
            {
                name: [VALUES[name](rng) for _ in range(rng.choice(sizes))]
                or rng.choice([None, []])
                for name in rng.sample(names, rng.randrange(3))
            },
            packed=rng.random() < 0.5,
        )
        for _ in range(rng.randrange(4))
    )


@pytest.fixture
def rng():
    print("seed", seed := seed_of())
    return random.Random(seed)  # noqa: S311


@pytest.mark.parametrize("select", [None, [*VALUES, "absent"], ["float", "int", "float"]])
def test_values_are_those_of_protobuf_in_chunks_of_any_size(rng, select):
    for size in [1, 2, 5, 40] * 20:
        messages = [random_message(rng, [*VALUES]) for _ in range(size)]
        for row, message in zip(parse(messages, select).columns.to_pylist(), messages, strict=True):
            for name in select or VALUES:
                assert as_list(row.get(name)) == decode(message).get(name, [])


def test_changed_message_is_rejected_or_read_as_protobuf_reads_it(rng):
    accepted = 0
    for _ in range(1_000):
        record = {name: [VALUES[name](rng), VALUES[name](rng)] for name in ("int", "float")}
        message = bytearray(encode(record | {"s": ["a", "bc"]}, packed=rng.random() < 0.5))
        message[rng.randrange(len(message))] ^= 1 << rng.randrange(8)
        for row in parse([message]).columns.to_pylist():
            if "\ufffd" not in "".join(row):  # protobuf rejects a name that is not UTF-8
                np.testing.assert_equal(
                    {k: as_list(v) for k, v in row.items()}, decode(bytes(message))
                )
                accepted += 1
    assert 200 < accepted < 800


def test_entry_may_have_its_name_last_or_no_value():
    entries = field(1, field(2, field(3, b"\x08\x07")) + field(1, b"a")) + field(1, field(1, b"b"))
    assert parse([field(1, entries)]).columns.to_pylist() == [{"a": 7, "b": None}]


def test_thousands_of_features_are_found():
    record = {f"f{n}": n for n in range(2_000)}
    assert parse([encode(record)]).columns.to_pylist() == [record]


@pytest.mark.parametrize(
    ("values", "expected"),
    [
        ([1, [], None, 2.5], [1, None, None, 2.5]),
        ([2**60 + 1, 2.0, "a"], [str(2**60 + 1), "2", "a"]),
        ([[1, 2], "a", [], 3], [["1", "2"], ["a"], None, ["3"]]),
    ],
)
def test_feature_may_change_its_type(values, expected):
    assert parse([encode({"a": value}) for value in values]).columns["a"].to_pylist() == expected


def test_record_that_tensorflow_wrote_is_read(tmp_path):
    (tmp_path / "a").write_bytes(
        bytes.fromhex(
            "59000000000000008a1d65b60a570a110a07636f756e74727912060a040a0255530a0e0a046974656d12061a040a029e010a0e0a05636c69636b12051a030a01000a0f0a047573657212071a050a03949c050a110a057072696365120812060a04d801b63ed47f36a4"
        )
    )
    assert rows(files(tmp_path, TfRecordReader(None))) == [
        {"user": 85524, "item": 158, "country": "US", "price": 0.355482816696167, "click": 0}
    ]


@pytest.mark.parametrize("compress", [bytes, gzip.compress, zlib.compress])
@pytest.mark.parametrize("name", ["part-00000", "a.gz"])
def test_compression_is_recognized_and_keeps_the_partition(tmp_path, compress, name):
    url, memory = f"memory://{tmp_path}", fsspec.filesystem("memory")
    memory.pipe({f"{url}/{name}": compress(tfrecords(RECORDS)), f"{url}/empty": compress(b"")})
    (tmp_path / name).write_bytes(tfrecords(RECORDS))
    source = FileSource(find_files(url), READER)
    assert source.partitions() == FileSource(find_files(str(tmp_path)), READER).partitions()
    assert [rows(source, begin) for begin in (0, 17, 40)] == [RECORDS, RECORDS[17:], []]
    assert source.count_records(source.partitions()[0]) == 40
    memory.rm(url, recursive=True)


def test_long_records_span_blocks_and_shorten_chunks(tmp_path, monkeypatch):
    monkeypatch.setattr(tfrecord, "_CHUNK_BYTES", 1)
    record = {"n": 1, "text": "a" * 70_000}
    (tmp_path / "a").write_bytes(tfrecords([record]) * 40)
    chunks = read(files(tmp_path, READER), 3)
    assert len(chunks) == 3
    assert flatten_chunks(chunks) == ([(n, record) for n in range(3, 40)], [])


def read_until_error(path, message):
    chunks = []
    with pytest.raises(SourceError, match=message) as caught:
        chunks.extend(READER.read(find_files(str(path))[0], 0))
    assert flatten_chunks(chunks)[0] == [*enumerate(RECORDS[: caught.value.offset])]
    return caught.value.offset


def test_every_damaged_byte_and_every_truncation_is_reported(tmp_path):
    path, whole = tmp_path / "a", tfrecords(RECORDS[:3])
    size = len(whole) // 3
    for at in range(size, 2 * size):
        path.write_bytes(whole[:at] + bytes([whole[at] ^ 128]) + whole[at + 1 :])
        if at < size + 12:
            assert read_until_error(path, "invalid length") == 1
        else:
            valid, [bad] = flatten_chunks(read(files(path, READER)))
            assert valid == [(0, RECORDS[0]), (2, RECORDS[2])]
            assert (bad.offset, bad.reason) == (1, "a wrong checksum")
        if at > size:
            path.write_bytes(whole[:at])
            assert read_until_error(path, "last record is incomplete") == 1
    for compress in (gzip.compress, zlib.compress):
        path.write_bytes(compress(tfrecords(RECORDS))[:-50])
        assert 30 < read_until_error(path, "truncated") < 40


@pytest.mark.parametrize(
    ("message", "reason"),
    [
        (encode({"n": 1}) + field(2, field(1, field(1, b"watched"))), "SequenceExample"),
        (field(1, field(1, b"slot_1") + field(2, field(2, b""))), "Monolith"),
        (field(1, encode(RECORDS[0])), "not a valid"),  # an ExampleListWithContext
    ],
)
def test_other_messages_are_rejected(tmp_path, message, reason):
    (tmp_path / "a").write_bytes(frame(message))
    assert reason in read(files(tmp_path, READER))[0].rejected[0].reason
    with pytest.raises(SourceError, match=reason):
        READER.columns(find_files(str(tmp_path))[0])


def test_wrong_format_is_named(tmp_path):
    (tmp_path / "a").write_text("user,item,click\n")
    read_until_error(tmp_path, "is not a TFRecord file")
    (tmp_path / "a").write_bytes(tfrecords(RECORDS))
    with pytest.raises(SourceError, match="format: tfrecord"):
        read(files(tmp_path, JsonLinesReader()))


def test_followed_file_waits_for_the_rest_of_a_record(tmp_path):
    whole = tfrecords(RECORDS)
    source = FollowedFiles(READER, lambda: find_files(str(tmp_path)))
    with (tmp_path / "a").open("wb", buffering=0) as file:
        file.write(whole[:20])
        assert not source.partitions()
        file.write(whole[20:-5])
        [name] = source.partitions()
        chunks = source.read(name, 0)
        assert next(chunks).columns.to_pylist() == RECORDS[:-1]
        assert next(chunks).is_idle_marker
        file.write(whole[-5:])
    for stream in (chunks, source.read(name, 39)):
        assert flatten_chunks([next(stream)])[0] == [(39, RECORDS[-1])]
    (tmp_path / "b").write_bytes(gzip.compress(tfrecords(RECORDS[5:])))
    assert [chunk.span.end for chunk in source.read(source.partitions()[1], 0)] == [35]


def test_feature_may_first_appear_late(tmp_path):
    (tmp_path / "a").write_bytes(tfrecords(RECORDS) * 300 + tfrecords([{"coupon_id": 1}]))
    wanted = ["n", "coupon", "coupon_id"]
    assert find_missing_columns(find_files(str(tmp_path)), READER, wanted)[0] == ["coupon"]
