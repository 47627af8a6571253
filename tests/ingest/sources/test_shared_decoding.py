"""Workers on one machine decode each Parquet column once, and read what a single worker reads."""

import fcntl
import os
import signal
import subprocess
import sys
import tempfile
from dataclasses import replace

import fsspec
import psutil
import pyarrow as pa
import pyarrow.parquet as pq
import pytest

from tests.conditions import until
from trilith.ingest.errors import SourceError
from trilith.ingest.sources.file_access.files import DataFile
from trilith.ingest.sources.formats import columnar, row_groups
from trilith.ingest.stream import shared_decoding
from trilith.ingest.stream.skimming import Skim

pytestmark = pytest.mark.system  # a shell cleans up after each process
ROWS = range(100)
TABLE = pa.table(
    {
        "id": ROWS,
        "user": [{"name": f"u{row}", "age": row} for row in ROWS],
        "page.url": [f"/{row}" if row % 7 else None for row in ROWS],
        "kind": pa.array([str(row // 30) for row in ROWS]).dictionary_encode(),
        "items": [[row] * (row % 3) for row in ROWS],
    }
)


@pytest.fixture(autouse=True)
def root(tmp_path, monkeypatch):
    monkeypatch.setattr(tempfile, "tempdir", str(tmp_path))
    monkeypatch.setattr(columnar, "_LEAST_SHARED_ROWS", 20)
    monkeypatch.setattr(row_groups, "_BATCH_ROWS", 16)
    return tmp_path / f"trilith-decoded-{os.getuid()}"


def write(folder, table=TABLE):
    pq.write_table(table, path := folder / "log.parquet", row_group_size=40)
    return DataFile("log", str(path), fsspec.filesystem("file"))


def read(file, skim=None, select=(*TABLE.column_names, "text"), begin=0):
    found = []
    try:
        for chunk in columnar.ParquetReader(select=select).read(replace(file, skim=skim), begin):
            found += chunk.span, chunk.columns, chunk.rejected
    except SourceError as error:
        found.append(str(error))
    return found


@pytest.mark.parametrize(
    "select", [TABLE.column_names, ["user.age", "items", "absent", "page.url", "user.name"]]
)
def test_second_worker_decodes_nothing_and_the_last_deletes_the_files(
    tmp_path, root, monkeypatch, select
):
    file, first, second = write(tmp_path), Skim(()), Skim(())
    rest = read(file, None, select, 55)
    assert read(file, first, select) == read(file, None, select)
    monkeypatch.setattr(pq.ParquetFile, "iter_batches", pytest.fail)
    assert read(file, second, select, 55) == rest
    for skim, left in ((first, 2), (second, 0)):
        skim.decoding.close()
        assert len(list(root.iterdir())) == left


def test_old_row_groups_and_abandoned_ones_are_deleted(tmp_path, root, monkeypatch):
    monkeypatch.setattr(shared_decoding, "_KEPT_ROWS", 40)
    root.mkdir(0o700)
    (root / "abandoned").mkdir()
    read(write(tmp_path), skim := Skim(()))
    assert len(list(root.iterdir())) == 2
    skim.decoding.close()


WORKER = """
import pyarrow as pa
from trilith.ingest.stream.shared_decoding import SharedDecoding
decoding = SharedDecoding()
print(len(decoding.read("key", 1, [lambda: iter([pa.record_batch({"id": [7]})])])), flush=True)
input()
"""


def test_killed_worker_leaves_no_rows_and_the_others_keep_reading(tmp_path, root):
    expected = read(file := write(tmp_path), survivor := Skim(()))
    with subprocess.Popen(
        [sys.executable, "-c", WORKER],
        env=os.environ | {"TMPDIR": str(tmp_path)},
        stdin=subprocess.PIPE,
        stdout=subprocess.PIPE,
        start_new_session=True,
    ) as worker:
        assert (worker.stdout.readline(), len(list(root.iterdir()))) == (b"1\n", 4)
        assert psutil.Process(worker.pid).children() == []  # Ray would kill them
        os.killpg(worker.pid, signal.SIGKILL)
    until(lambda: not list(root.iterdir()), "the rows are deleted")
    assert read(file, survivor) == expected
    survivor.decoding.close()


def test_invalid_text_and_damaged_pages_have_their_usual_effect(tmp_path):
    texts = pa.array([b"\xff" if row == 5 else b"a" for row in ROWS]).view(pa.string())
    file = write(tmp_path, TABLE.append_column("text", texts))
    with (tmp_path / "log.parquet").open("r+b") as damaged:
        damaged.seek(pq.read_metadata(file.path).row_group(2).column(0).data_page_offset)
        damaged.write(b"\xff" * 20)
    assert (found := read(file, Skim(()))) == read(file)
    assert ([record.offset for record in found[2]], "damaged" in found[-1]) == ([5], True)


def test_worker_decodes_by_itself_if_another_one_hangs(tmp_path, root, monkeypatch):
    monkeypatch.setattr(shared_decoding, "_POLLS", 1)
    expected = read(file := write(tmp_path), hanging := Skim(()))
    (part := next(root.glob("*/0"))).unlink()
    with part.with_suffix(".lock").open() as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        assert (read(file, Skim(())), part.exists()) == (expected, False)
    hanging.decoding.close()


@pytest.mark.parametrize(("limit", "left"), [("_MOST_BYTES", 0), ("_KEPT_BYTES", 1)])
def test_temporary_files_are_limited_in_size(tmp_path, root, monkeypatch, caplog, limit, left):
    monkeypatch.setattr(shared_decoding, limit, 1_000)
    file, skim = write(tmp_path), Skim(())
    assert read(file, skim) == read(file)
    assert (len(list(root.iterdir())), "write smaller ones" in caplog.text) == (left, not left)
    skim.decoding.close()


def test_folder_that_others_can_read_is_not_used(tmp_path, root, caplog):
    root.mkdir()
    root.chmod(0o755)
    assert read(file := write(tmp_path), Skim(())) == read(file)
    assert caplog.text.count("decodes all columns itself") == 1
