"""Files with valid checksums but wrong contents are rejected, as are files that vanish while they are read."""

from __future__ import annotations

from concurrent.futures import ThreadPoolExecutor
from contextlib import nullcontext
from dataclasses import replace
from unittest.mock import Mock

import msgpack
import numpy as np
import pytest
import xxhash

from tests.ps.store.blocks_by_hand import make_block, state_after, table_delta, write_base
from tests.ps.store.leases import remote_holder, take_lease
from tests.ps.store.manifests import chain, make_manifest
from tests.ps.store.models import specs
from tests.ps.store.test_verify import fill
from trilith.base.errors import (
    CorruptFileError,
    IncompatibleModelError,
    NoCheckpointError,
    ShapeError,
    SpecError,
    StoreInUseError,
    StoreUnavailableError,
)
from trilith.ps.block.block import Cursor
from trilith.ps.store.catalog import CheckpointCatalog
from trilith.ps.store.formats import base_format, base_reader, block_file
from trilith.ps.store.formats.base_reader import BaseReader, FileRanges
from trilith.ps.store.formats.base_writer import BaseWriter
from trilith.ps.store.formats.block_file import read_block, read_in_pieces, write_block
from trilith.ps.store.formats.envelope import FileKind, decode_record, encode_record
from trilith.ps.store.inventory import manifest_file_names
from trilith.ps.store.lifecycle.snapshots import (
    create_snapshot,
    delete_snapshot,
    is_publishing_paused,
)
from trilith.ps.store.manifest import encode_manifest
from trilith.ps.store.merging.compaction import compact
from trilith.ps.store.names import (
    SERVING,
    base_name,
    block_name,
    lease_name,
    manifest_name,
    merged_block_cursor,
    retired_offsets_name,
    snapshot_file_name,
)
from trilith.ps.store.opening import open_location
from trilith.ps.store.reading.checkpoint_reader import ChainReader, CheckpointReader
from trilith.ps.store.reading.verify import verify_store
from trilith.ps.store.records.definition import Definition, read_definition, write_definition
from trilith.ps.store.records.lease_record import LeaseRecord, encode_lease
from trilith.ps.store.records.retired import write_retired_offsets
from trilith.ps.store.records.serving_record import (
    HeldModels,
    ModelSource,
    ServingRecord,
    read_serving_record,
    write_serving_record,
)
from trilith.ps.store.resume import Restorer, ResumeSpec

RNG = np.random.default_rng(0)
ROWS = {"users": table_delta(RNG, (3, 2), range(50))}
SUM = bytes(16)


@pytest.fixture
def store(tmp_path):
    return open_location(str(tmp_path))


@pytest.mark.parametrize(
    ("width", "sections", "fault"),
    [
        (1 << 20, [[1, 0, SUM], [1_024, 0, SUM]], "its footer declares"),
        ((1 << 20) + 1, [[1_024, 0, SUM]], "footer table"),
        (1, [[1_024, 1 << 40, SUM]], "its footer declares"),
        (1, [[1_024, (1 << 40) + 1, SUM]], "footer section"),
        (1, [[5, 0, SUM], [5, 0, SUM], [1_024, 0, SUM]], "invalid bucket range"),
        (1, [[5, 0, SUM], [4, 0, SUM], [1_024, 0, SUM]], "invalid bucket range"),
        (1, [[1_023, 0, SUM]], "ends early"),
        (1, [[1_024, 0, bytes(15)]], "checksum of 15 bytes"),
        (1, [[1_024, 0, bytes(17)]], "checksum of 17 bytes"),
        (None, None, "footer is invalid"),
    ],
)
def test_a_footer_must_describe_all_buckets_within_its_limits(width, sections, fault):
    packed = (
        msgpack.packb(["m", 0, 1, 1, [["t", width, 0, sections]], 0, SUM]) if width else b"\xc1"
    )
    trailer = base_format._TRAILER.pack(
        base_format._footer_checksum(packed), len(packed), b"TLBS.end"
    )
    with pytest.raises(CorruptFileError, match=fault):
        base_format.decode_footer("file", packed, trailer, 1)


@pytest.mark.parametrize("tail_bytes", [32, 33, 100, 1 << 16])
def test_footer_of_any_length_is_read_completely(store, monkeypatch, tail_bytes):
    monkeypatch.setattr(base_reader, "_TAIL_BYTES", tail_bytes)
    write_base(store, block := make_block(1, ROWS, base=True))
    reader = BaseReader(store, block.shard, block.cursor)
    assert state_after({name: rows} for name, rows in reader.read_rows()) == state_after([ROWS])


@pytest.mark.parametrize(
    ("write", "fault"),
    [
        (lambda writer: writer.begin_table("t", 1, 0), "in name order"),
        (lambda writer: writer.begin_table("s", 1, 0), "in name order"),
        (lambda writer: writer.write_section(1_024, table_delta(RNG, (1, 0), [1])), "do not match"),
        (lambda writer: writer.write_section(1_024, table_delta(RNG, (3, 0), [1])), "do not match"),
        (lambda writer: writer.finish(make_block(1)), "belongs to another"),
        (lambda writer: writer.finish(make_block(2, base=True)), "belongs to another"),
    ],
)
def test_base_snapshot_is_not_written_from_inconsistent_parts(store, write, fault):
    with pytest.raises(ShapeError, match=fault), BaseWriter(store, 2, Cursor(1, 1)) as writer:  # noqa: PT012
        writer.begin_table("t", 2, 0)
        write(writer)
    assert store.list() == store.list_unfinished() == []


def test_large_block_read_in_pieces_reports_its_bytes_once(store, monkeypatch):
    monkeypatch.setattr(block_file, "PIECE_BYTES", 100)
    reports, counted = [], []
    size = write_block(store, block := make_block(1, ROWS), lambda: reports.append(1))
    head, pieces = read_in_pieces(store, block.shard, block.cursor, counted.append)
    assert (head.cursor, state_after({name: rows} for name, rows in pieces)) == (
        block.cursor,
        state_after([ROWS]),
    )
    assert 0.7 * size < sum(counted) <= 1.1 * size
    assert len(reports) >= size / 100


def test_misnamed_metadata_files_fail_verification(store):
    fill(store)
    offsets, missing = retired_offsets_name(1), retired_offsets_name(3)
    write_retired_offsets(store, retired_offsets_name(2), {"p": 1})
    for name, copy in (
        (lease_name(1), lease_name(2)),
        (snapshot_file_name("good"), snapshot_file_name("other")),
        (snapshot_file_name("good"), snapshot_file_name("a")),
        (retired_offsets_name(2), offsets),
    ):
        store.write(copy, [store.read(name)])
    for epoch, file in ((6, offsets), (7, missing)):
        made = replace(make_manifest(epoch, [chain(0, 3, ())]), positions={file: 1})
        store.write(manifest_name(made.at), [encode_manifest(made)])
    report = verify_store(store)
    names = {lease_name(2), snapshot_file_name("other"), snapshot_file_name("a"), offsets, missing}
    assert {problem.name for problem in report.problems} == names
    assert report.newest_intact == Cursor(5, 1)
    catalog = CheckpointCatalog(store)
    assert [snapshot.name for snapshot in catalog.snapshots()] == ["good"]
    assert (catalog.find("good"), catalog.find("4")) == (Cursor(2, 1), Cursor(4, 1))
    for which in ("8", "0", "four", "٤"):
        with pytest.raises(NoCheckpointError, match="it has epochs 1 to 7, and snapshots good "):
            catalog.find(which)


def test_verification_counts_the_bytes_of_checkpoints_and_leases(store):
    fill(store)
    in_folders = [info.size for info in store.list() if "/" in info.name]
    assert verify_store(store).bytes == sum(in_folders)
    alone = verify_store(store, only=Cursor(5, 1))
    assert (alone.files, alone.bytes) == (
        6,
        CheckpointCatalog(store).checkpoints()[-1].bytes_to_read,
    )


def test_checkpoints_pruned_during_selection_are_skipped(store, monkeypatch):
    fill(store)
    catalog = CheckpointCatalog(store)
    survey, newest = catalog.take_inventory, [manifest_name(Cursor(epoch, 1)) for epoch in (5, 4)]

    def pruned_after():
        found = survey()
        store.delete(newest[:1])
        store.write(newest[1], [b"damaged"])
        return found

    monkeypatch.setattr(catalog, "take_inventory", pruned_after)
    # Any damaged file makes the catalog take an inventory.
    assert catalog.newest_intact({block_name(0, Cursor(99, 1))}).at == Cursor(3, 1)


def test_an_empty_store_has_nothing_to_resume_or_reset(store):
    restorer = Restorer(store, CheckpointCatalog(store), pytest.fail, 1 << 20)
    restorer.check(specs(1), ResumeSpec(reset=("linear", "factors.1")))
    with pytest.raises(NoCheckpointError, match="no checkpoint yet"):
        restorer.check(specs(1), ResumeSpec(epoch=0))
    with pytest.raises(SpecError, match="cannot reset 'other'"):
        restorer.check(specs(1), ResumeSpec(reset=("linear", "other")))


def test_the_definition_and_traffic_shares_read_back_exactly(store):
    write_definition(store, definition := Definition("{}", "folder-\udcff"))
    write_serving_record(store, record := ServingRecord(1, "a", {"b": 1.0, "c": 0.000_001}))
    assert (read_definition(store), read_serving_record(store)) == (definition, record)
    for fields in ([1, "", [["b", 1_000_001]], []], [1, "", []], [1, "", [], [], None, None]):
        store.write(SERVING, [encode_record(FileKind.SERVING, fields)])
        with pytest.raises(CorruptFileError):
            read_serving_record(store)


def test_process_that_loses_the_lease_race_reports_the_winner(store, clock, monkeypatch):
    create = store.create

    def overtaken(name, data):
        if name == lease_name(1):
            create(lease_name(2), encode_lease(LeaseRecord(2, remote_holder("winner"), 0, 0, 1)))
        return create(name, data)

    monkeypatch.setattr(store, "create", overtaken)
    with pytest.raises(StoreInUseError, match=r"winner \(process \d+ on far\)"):
        take_lease(store, clock)


def test_fencing_token_is_not_issued_if_its_lease_file_cannot_be_created(store, clock, monkeypatch):
    with take_lease(store, clock) as lease:
        monkeypatch.setattr(store, "create", lambda *_: False)
        with pytest.raises(StoreUnavailableError, match="does not list it"):
            lease.next_fencing_token()
        assert lease.fencing_token == 1


@pytest.mark.parametrize("model", ["a", "z"])
def test_files_of_different_models_never_form_one_checkpoint(store, monkeypatch, model):
    base, update = make_block(1, ROWS, base=True, shard=0), make_block(2, ROWS, shard=0)
    write_block(store, replace(update, model=model))
    write_base(store, base)
    with pytest.raises(CorruptFileError, match=f"belongs to model {model}"):
        ChainReader(store, chain(0, 1, [2])).header()
    encode = base_format.encode_footer
    monkeypatch.setattr(
        base_format, "encode_footer", lambda footer: encode(replace(footer, model=model))
    )
    write_base(store, base)
    with pytest.raises(CorruptFileError, match="header and footer disagree"):
        BaseReader(store, 0, base.cursor).verify()


@pytest.mark.parametrize("epoch", [4, 6])
def test_file_named_for_an_earlier_or_later_cursor_is_rejected(store, epoch):
    at, other, made = Cursor(5, 1), Cursor(epoch, 1), make_manifest(5)
    write_base(store, make_block(5, ROWS, base=True))
    write_block(store, make_block(5, ROWS))
    store.write(manifest_name(other), [encode_manifest(made)])
    for name_of in (base_name, block_name):
        store.write(name_of(2, other), [store.read(name_of(2, at))])
    for read in (BaseReader, read_block, lambda *_: CheckpointCatalog(store).read(other)):
        with pytest.raises(CorruptFileError, match="does not match"):
            read(store, 2, other)
    write_base(store, make_block(epoch - 1, ROWS, base=True))
    write_block(store, make_block(9, ROWS, after=Cursor(4, 1)))
    with pytest.raises(CorruptFileError, match=f"is listed after epoch {epoch - 1} "):
        ChainReader(store, chain(2, epoch - 1, [9])).header()


def test_file_name_and_metadata_formats_are_stable():
    at = Cursor(42, 2)
    assert [
        block_name(3, at),
        block_name(3, merged_block_cursor(at)),
        base_name(3, at),
        manifest_name(at),
    ] == [
        "blocks/shard-0003/e000000000042-g000002.block",
        "blocks/shard-0003/e000000000042-g000002.merged",
        "bases/shard-0003/e000000000042-g000002.base",
        "commits/e000000000042-g000002.commit",
    ]
    kinds = "IDENTITY", "LEASE", "MANIFEST", "SNAPSHOT", "SERVING", "DEFINITION", "RETIRED"
    for number, kind in enumerate((*kinds, "PARTITIONS"), 1):
        assert encode_record(FileKind[kind], [])[:-16] == b"TLRC\2\0%c\0\1\0\0\0\x90" % number
    assert base_format.current_file_prefix()[:-16] == b"TLBS\1" + bytes(43)
    assert [base_format.padded_size(size) for size in (0, 1, 64, 65)] == [0, 64, 64, 128]


def test_each_metadata_file_is_written_with_its_kind_code(store):
    fill(store)
    write_definition(store, Definition("", ""))
    write_serving_record(store, ServingRecord())
    write_retired_offsets(store, retired_offsets_name(1), {})
    files = [info.name for info in store.list() if not info.name.startswith(("b", "store.lock"))]
    assert {name.partition("/")[0]: store.read(name)[6] for name in files} == {
        "store.identity": 1,
        "claims": 2,
        "commits": 3,
        "snapshots": 4,
        "serving.models": 5,
        "model.definition": 6,
        "retired": 7,
    }


@pytest.mark.parametrize("declared", [0, 1])
def test_record_with_a_wrong_declared_payload_size_is_rejected(declared):
    content = bytearray(encode_record(FileKind.LEASE, [7])[:-16])
    content[8] = declared
    with pytest.raises(CorruptFileError, match=f"payload of 2 bytes, but declares {declared}"):
        decode_record(FileKind.LEASE, bytes(content) + xxhash.xxh3_128_digest(content), "file")


def test_manifest_pruned_between_listing_and_reading_is_skipped(store, monkeypatch):
    fill(store)
    read = store.read

    def pruned_first(name):
        if name in (manifest_name(Cursor(5, 1)), manifest_name(Cursor(4, 1))):
            store.delete([name])
        return read(name)

    monkeypatch.setattr(store, "read", pruned_first)
    assert CheckpointCatalog(store).newest_intact().at == Cursor(3, 1)


@pytest.mark.parametrize("sections", [1, 2, 3])
def test_next_section_is_prefetched(store, monkeypatch, sections):
    tables = dict.fromkeys("abc"[:sections], ROWS["users"])
    write_base(store, block := make_block(1, tables, base=True))
    submit, requested = ThreadPoolExecutor.submit, []

    def recorded(pool, read, table, *others):
        requested.append(table)
        return submit(pool, read, table, *others)

    monkeypatch.setattr(ThreadPoolExecutor, "submit", recorded)
    ahead = [len(requested) for _ in BaseReader(store, block.shard, block.cursor).sections()]
    assert ahead == {1: [0], 2: [2, 2], 3: [2, 3, 3]}[sections]


@pytest.mark.system
@pytest.mark.parametrize(
    ("folder", "files", "listings"), [("a/", 12, 0), ("a/", 13, 1), ("", 13, 0)]
)
def test_file_sizes_come_from_a_listing_only_if_that_is_cheaper(
    monkeypatch, folder, files, listings
):
    remote, calls = open_location(f"memory://sizes-{len(folder)}-{files}"), []
    sizes = {f"{folder}{number:02d}": number for number in range(files)}
    for name, size in sizes.items():
        remote.write(name, [bytes(size)])
    list_after = remote.list_after
    monkeypatch.setattr(
        remote, "list_after", lambda *where: calls.append(where) or list_after(*where)
    )
    assert (remote.sizes(sizes), len(calls)) == (sizes, listings)


def test_a_store_without_snapshots_is_checked_against_the_job(store):
    made = make_manifest(1, [chain(0, None, ())])
    store.write(manifest_name(made.at), [encode_manifest(made)])
    with pytest.raises(IncompatibleModelError, match="the seed is 5 in the job, 7 in the store"):
        Restorer(store, CheckpointCatalog(store), pytest.fail, 1).check(specs(1), ResumeSpec())


@pytest.mark.parametrize(
    ("file_bytes", "length", "is_valid"),
    [(100, 4, True), (100, 3, True), (100, 5, False), (96, 0, True)],
)
def test_a_footer_must_fit_between_the_prelude_and_the_trailer(file_bytes, length, is_valid):
    trailer = base_format._TRAILER.pack(SUM, length, b"TLBS.end")
    with nullcontext() if is_valid else pytest.raises(CorruptFileError, match="declares a footer"):
        assert base_format.footer_bytes("file", trailer, file_bytes) == length
    for damaged in (trailer[1:], b"\0" + trailer, trailer[:-1] + b"a", trailer[:-1] + b"z"):
        with pytest.raises(CorruptFileError, match="no base snapshot trailer"):
            base_format.footer_bytes("file", damaged, file_bytes)


@pytest.mark.parametrize("checksum", [bytes(16), b"\xff" * 16])
def test_checksum_mismatch_is_detected_in_footer_prelude_record_and_section(store, checksum):
    with pytest.raises(CorruptFileError, match="does not match its checksum"):
        base_format.decode_footer(
            "file", b"\x90", base_format._TRAILER.pack(checksum, 1, b"TLBS.end"), 1
        )
    with pytest.raises(CorruptFileError, match=r"not a base snapshot: it begins with b'TLBS'$"):
        base_format.check_prelude("file", base_format.current_file_prefix()[:-16] + checksum)
    with pytest.raises(CorruptFileError, match="have checksum"):
        decode_record(FileKind.LEASE, encode_record(FileKind.LEASE, [7])[:-16] + checksum, "file")
    write_base(store, block := make_block(1, ROWS, base=True))
    reader = BaseReader(store, block.shard, block.cursor)
    section = replace(reader.tables["users"].sections[0], checksum=checksum)
    with pytest.raises(CorruptFileError, match="buckets 0 to 1023 of table 'users' does not match"):
        reader.read_section("users", section, np.empty(section.size_bytes, np.uint8))


def test_truncated_file_is_reported_with_its_end_offset(store):
    store.write("file", [bytes(10)])
    ranges = FileRanges(store, "file")
    for read in (lambda: ranges.read(7, 4), lambda: ranges.read_into(7, np.empty(4, np.uint8))):
        with pytest.raises(CorruptFileError, match="truncated after 10 bytes"):
            read()
    for size, fault in ((95, "too short"), (96, "is not a base snapshot")):
        store.write(base_name(0, Cursor(1, 1)), [bytes(size)])
        with pytest.raises(CorruptFileError, match=fault):
            BaseReader(store, 0, Cursor(1, 1))
    record = encode_record(FileKind.LEASE, [7])
    for data, fault in (
        (record[:27], "too short"),
        (record[:28], "has 28 of 30 bytes"),
        (b"A" + record[1:], "not a Trilith file"),
        (b"Z" + record[1:], "not a Trilith file"),
    ):
        with pytest.raises(CorruptFileError, match=fault):
            decode_record(FileKind.LEASE, data, "file")


def test_failed_first_write_of_a_base_snapshot_is_reported_and_leaves_no_file(store, monkeypatch):
    monkeypatch.setattr(BaseWriter, "_write_bytes", Mock(side_effect=StoreUnavailableError("full")))
    with pytest.raises(StoreUnavailableError, match="full"), BaseWriter(store, 2, Cursor(1, 1)):
        pytest.fail("the error was lost")
    assert store.list() == store.list_unfinished() == []


@pytest.mark.parametrize("shape", [(2, 2), (4, 2), (3, 1), (3, 3)])
def test_a_table_must_keep_its_shape_within_a_checkpoint(store, shape):
    write_base(store, make_block(1, ROWS, base=True, shard=0))
    write_block(store, make_block(2, {"users": table_delta(RNG, shape, [1])}, shard=0))
    made = replace(make_manifest(2, [chain(0, 1, [2])]), model="m")
    with pytest.raises(ShapeError, match="different row shapes"):
        CheckpointReader(store, made).read_rows(0, 1_024)
    with pytest.raises(
        ShapeError, match=f"from 3 weights and 2 state values to {shape[0]} and {shape[1]} "
    ):
        compact(store, made.shards[0], memory_bytes=1 << 20)


@pytest.mark.parametrize(
    ("base", "blocks", "after"),
    [(None, [2], "nothing"), (None, [1, 3], "epoch 1"), (3, [5], "epoch 3")],
)
def test_verification_and_reading_agree_on_a_non_consecutive_block(store, base, blocks, after):
    fill(store)
    made = make_manifest(6, [chain(0, base, blocks)])
    store.write(manifest_name(made.at), [encode_manifest(made)])
    [state] = verify_store(store, only=made.at).checkpoints
    assert [fault.fault for fault in state.faults] == [
        f"follows epoch {blocks[-1] - 1} of generation 1, but the checkpoint lists it after {after}"
    ]
    with pytest.raises(CorruptFileError, match=f"listed after {after}"):
        ChainReader(store, made.shards[0]).header()


def test_checkpoint_with_missing_files_has_its_remaining_files_verified(store):
    fill(store)
    missing = [base_name(0, Cursor(3, 1)), block_name(1, Cursor(4, 1))]
    store.delete(missing)
    found = verify_store(store, only=Cursor(5, 1))
    assert ([str(problem) for problem in found.problems], found.files) == (
        [f"{name}: is missing" for name in missing],
        4,
    )
    assert (found.newest_intact, found.orphans, found.strangers) == (None, (), ())


def test_dry_run_keeps_snapshots_and_last_good_snapshot_pauses_publishing(store):
    fill(store)
    create_snapshot(CheckpointCatalog(store), "unrelated", Cursor(3, 1), now_us=0)
    assert not is_publishing_paused(store)
    create_snapshot(CheckpointCatalog(store), "last-good", Cursor(3, 1), now_us=0)
    delete_snapshot(store, "last-good", dry_run=True)
    assert is_publishing_paused(store)
    delete_snapshot(store, "last-good")
    with pytest.raises(NoCheckpointError, match=r"it has 'good', 'unrelated'$"):
        delete_snapshot(store, "last-good", dry_run=True)
    for epoch in (1, 3):
        with pytest.raises(SpecError, match="already exists, for checkpoint 2"):
            create_snapshot(CheckpointCatalog(store), "good", Cursor(epoch, 1), now_us=0)


def test_read_named_falls_back_to_blocks_if_the_base_snapshot_is_missing(store):
    fill(store)
    catalog, base = CheckpointCatalog(store), base_name(0, Cursor(3, 1))
    store.delete([base])
    assert base not in manifest_file_names(catalog.read_by_name_or_epoch("4"))
    store.delete([block_name(0, Cursor(2, 1))])
    assert base in manifest_file_names(catalog.read_by_name_or_epoch("4"))
    assert [info.missing_files for info in catalog.checkpoints()] == [0, 1, 1, 1, 1]


def test_files_that_only_resemble_those_of_a_store_are_not_counted(store):
    fill(store)
    before, at = CheckpointCatalog(store).take_inventory(), Cursor(9, 1)
    strays = [
        block_name(0, at).replace(".block", ".base"),
        base_name(0, at).replace(".base", ".block"),
        "blocks/shard-0000/notes",
        "blocks/e000000000009-g000001.block",
        "commits/notes",
        "commits/a",
        "commits/e000000000009-g000001.block",
        "claims/notes",
    ]
    for name in strays:
        store.write(name, [b""])
    assert CheckpointCatalog(store).take_inventory() == before
    assert (verify_store(store).problems, verify_store(store).strangers) == (
        (),
        tuple(sorted(strays)),
    )


def test_serving_record_with_held_models_round_trips(store):
    held = HeldModels(5, True, ("a", "b"), Cursor(2, 1), {"other": Cursor(4, 3)})
    write_serving_record(
        store, record := ServingRecord(0, "", {}, (ModelSource("other", "text"),), held)
    )
    assert read_serving_record(store) == record
    assert (ServingRecord().version, record.sources[0].added) == (0, 0)
