"""A local store syncs a file before it names it and its folder afterward, and survives unusual file systems."""

import errno
import os
from pathlib import Path

import pytest

from trilith.base.errors import FileMissingError, StoreError, StoreUnavailableError
from trilith.ps.store.backends import local
from trilith.ps.store.location import (
    FileInfo,
    is_orphaned_temp_file,
    release_temporary_name,
    reserve_temporary_name,
)
from trilith.ps.store.opening import open_location


@pytest.fixture
def synced(tmp_path, monkeypatch):
    """Record the path of each synced file or folder, with a file's size or a folder's entries."""
    calls = []

    def sync(fd):
        path = next(
            path
            for path in (tmp_path, *tmp_path.rglob("*"))
            if os.path.samestat(path.stat(), os.fstat(fd))
        )
        content = sorted(os.listdir(path)) if path.is_dir() else path.stat().st_size  # noqa: PTH208
        calls.append((str(path.relative_to(tmp_path)).partition("-")[0], content))

    monkeypatch.setattr(os, "fsync", sync)
    return calls


def fail(monkeypatch, function, number):
    def failing(*_, **__):
        raise OSError(number, os.strerror(number))

    monkeypatch.setattr(os, function, failing)


@pytest.mark.parametrize("is_exclusive", [False, True])
def test_a_file_and_each_new_folder_above_it_are_synced(tmp_path, synced, is_exclusive):
    store = open_location(str(tmp_path / "a/store"))
    assert store.create("b/file", b"data") if is_exclusive else not store.write("b/file", [b"data"])
    assert synced == [
        (".", ["a"]),
        ("a", ["store"]),
        ("a/store", ["b"]),
        ("a/store/b/file.tmp", 4),
        ("a/store/b", ["file"]),
    ]
    synced.clear()
    store.delete(["absent/file", "b/absent", "b/file"])
    assert synced == [("a/store/b", [])]


def test_reading_and_deleting_create_nothing(tmp_path):
    for store in map(open_location, (str(tmp_path), str(tmp_path / "absent"))):
        store.delete(["a/file"])
        with pytest.raises(FileMissingError):
            store.read("a/file")
    assert list(tmp_path.iterdir()) == []


@pytest.mark.parametrize("number", [errno.EPERM, errno.ENOTSUP, errno.ENOSYS, errno.EMLINK])
def test_creation_is_exclusive_and_durable_without_hard_links(
    tmp_path, monkeypatch, synced, number
):
    store = open_location(str(tmp_path))
    fail(monkeypatch, "link", number)
    assert store.create("file", b"first")
    assert [name for name, _ in synced] == ["file.tmp", "file", "."]
    assert not store.create("file", b"second")
    assert (store.read("file"), os.listdir(tmp_path)) == (b"first", ["file"])  # noqa: PTH208


def test_other_hard_link_failures_raise_an_error_with_advice(tmp_path, monkeypatch):
    fail(monkeypatch, "link", errno.EIO)
    with pytest.raises(StoreUnavailableError, match=r"could not be written: .*; check the disk"):
        open_location(str(tmp_path)).create("file", b"data")
    assert list(tmp_path.iterdir()) == []


@pytest.mark.parametrize("has_links", [True, False])
def test_files_may_be_shared_with_the_group_but_not_with_other_accounts(
    tmp_path, monkeypatch, has_links
):
    if not has_links:
        fail(monkeypatch, "link", errno.EPERM)
    before = os.umask(0)
    try:
        open_location(str(tmp_path)).create("file", b"")
    finally:
        os.umask(before)
    assert (tmp_path / "file").stat().st_mode & 0o777 == 0o660


def test_short_reads_and_writes_are_continued(tmp_path, monkeypatch):
    store, data = open_location(str(tmp_path)), bytes(range(20))
    read, write, preadv = os.read, os.write, os.preadv
    with monkeypatch.context() as patch:
        patch.setattr(os, "read", lambda fd, size: read(fd, min(size, 3)))
        patch.setattr(os, "write", lambda fd, view: write(fd, view[:3]))
        patch.setattr(os, "preadv", lambda fd, views, at: preadv(fd, [views[0][:1]], at))
        store.write("file", [data[:1], b"", data[1:]])
        buffer = memoryview(bytearray(8))
        assert (store.read("file"), store.read_range("file", 2, 10)) == (data, data[2:12])
        assert (store.read_into("file", 5, buffer), bytes(buffer)) == (8, data[5:13])
        assert (store.read_into("file", 15, buffer), bytes(buffer[:5])) == (5, data[15:])


def test_writeback_of_a_large_file_starts_in_contiguous_ranges(tmp_path, monkeypatch):
    parts = []
    monkeypatch.setattr(local, "_SENT_BYTES", 10)
    monkeypatch.setattr(local, "start_writeback", lambda _, *part: parts.append(part))
    open_location(str(tmp_path)).write("file", [bytes(9), bytes(1), bytes(4), bytes(29)])
    assert parts == [(0, 10), (10, 14), (24, 10)]


def test_write_does_not_reuse_another_machines_temporary_file_name(tmp_path):
    taken = reserve_temporary_name("file")
    release_temporary_name(taken)
    prefix, _, number = taken.rpartition("-")
    (other := tmp_path / f"{prefix}-{int(number) + 1}").write_bytes(b"theirs")
    store = open_location(str(tmp_path))
    store.write("file", [b"ours"])
    assert (store.read("file"), store.list_unfinished()) == (b"ours", [FileInfo(other.name, 6)])


def test_only_temporary_files_without_a_local_writer_count_as_leftovers():
    name = reserve_temporary_name("file")
    assert not any(map(is_orphaned_temp_file, (name, "1-2", "file.tmp-x-2", "file.tmp-1-x")))
    release_temporary_name(name)
    assert is_orphaned_temp_file(name)


def test_file_deleted_during_a_listing_does_not_hide_other_files(tmp_path, monkeypatch):
    store, scandir = open_location(str(tmp_path)), os.scandir
    for name in "abc":
        store.write(name, [b""])

    class Entries(list):
        def __enter__(self):
            Path(tmp_path, "b").unlink()
            return sorted(self, key=lambda entry: entry.name)

        def __exit__(self, *_):
            pass

    with monkeypatch.context() as patch:
        patch.setattr(os, "scandir", lambda folder: Entries(scandir(folder)))
        assert [info.name for info in store.list()] == ["a", "c"]


def test_each_path_component_has_at_most_200_characters(tmp_path):
    store = open_location(str(tmp_path))
    store.write("a" * 200, [b""])
    with pytest.raises(StoreError, match="not a valid file name"):
        store.write("a" * 201, [b""])
