"""Locations of every kind: files are whole or absent, one creator wins, no name leads out."""

from __future__ import annotations

import os
import subprocess
import sys
import threading
from typing import TYPE_CHECKING

import numpy as np
import pytest

from trilith.base.errors import FileMissingError, SpecError, StoreError, StoreUnavailableError
from trilith.ps.store.location import UNFINISHED, Location
from trilith.ps.store.opening import open_location

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator
    from pathlib import Path

pytestmark = pytest.mark.system


@pytest.fixture(scope="module", autouse=True)
def _forget_s3_clients() -> None:
    """Replace the fixture of tests/conftest.py. These tests use one server, so they can share its client, which is slow to create."""
    if "s3fs" in sys.modules:
        sys.modules["s3fs"].S3FileSystem.clear_instance_cache()


@pytest.fixture(params=["folder", "memory", "s3"])
def url(request: pytest.FixtureRequest, new_url: Callable[[str], str]) -> str:
    return new_url(request.param)


def names(location: Location, folder: str = "") -> list[str]:
    return [info.name for info in location.list(folder)]


def test_written_file_reads_back(location: Location) -> None:
    location.write("blocks/shard-0001/a.block", [b"abc", memoryview(b"de"), b"", b"f"])
    assert location.read("blocks/shard-0001/a.block") == b"abcdef"
    assert location.size("blocks/shard-0001/a.block") == 6


def test_second_write_replaces_the_file(location: Location) -> None:
    location.write("a", [b"first and longer"])
    location.write("a", [b"second"])
    assert location.read("a") == b"second"


def test_write_accepts_array_buffers_as_parts(location: Location) -> None:
    array = np.arange(12, dtype=np.float32).reshape(3, 4)
    location.write("a", [array.data, np.empty((0, 4), dtype=np.float32).data])
    assert location.read("a") == array.tobytes()


def test_empty_file_can_be_written_and_read(location: Location) -> None:
    location.write("a", [])
    assert location.read("a") == b""
    assert names(location) == ["a"]


@pytest.mark.parametrize(
    ("offset", "size", "expected"),
    [(0, 3, b"012"), (4, 3, b"456"), (8, 5, b"89"), (10, 1, b""), (50, 1, b""), (3, 0, b"")],
)
def test_range_read_stops_at_the_end_of_the_file(
    location: Location, offset: int, size: int, expected: bytes
) -> None:
    location.write("a", [b"0123456789"])
    assert location.read_range("a", offset, size) == expected


def test_missing_file_is_reported_by_name(location: Location) -> None:
    for _attempt in range(2):
        with pytest.raises(FileMissingError, match="commits/none is missing"):
            location.read("commits/none")
        with pytest.raises(FileMissingError):
            location.read_range("commits/none", 0, 1)
        with pytest.raises(FileMissingError):
            location.size("commits/none")
        # The second time in a store that exists, and a folder that does.
        location.write("commits/some", [b"x"])
        assert names(location, "bases") == []
    with pytest.raises(StoreError):
        location.read("commits")


def test_files_are_listed_by_name_with_their_sizes(location: Location) -> None:
    assert names(location) == []
    for name, size in [("b/two/x", 3), ("b/one", 1), ("a", 2), ("bb/x", 1)]:
        location.write(name, [bytes(size)])
    assert [(i.name, i.size) for i in location.list()] == [
        ("a", 2),
        ("b/one", 1),
        ("b/two/x", 3),
        ("bb/x", 1),
    ]
    assert names(location, "b") == ["b/one", "b/two/x"]


def test_writes_and_deletes_are_immediately_visible_to_other_clients(url: str) -> None:
    first, other = open_location(url), open_location(url)
    assert names(other, "claims") == []
    first.write("claims/a", [b"x"])
    assert names(other, "claims") == ["claims/a"]
    first.delete(["claims/a"])
    assert names(other, "claims") == []
    with pytest.raises(FileMissingError):
        other.size("claims/a")


def test_deleting_a_missing_file_succeeds(location: Location) -> None:
    location.delete(["a/none", "none"])
    for name in ("a/x", "a/y", "b"):
        location.write(name, [b"x"])
    location.delete(["a/x", "none", "b", "a/none"])
    assert names(location) == ["a/y"]


def test_create_is_exclusive(location: Location) -> None:
    assert location.create("claims/a", b"first")
    assert not location.create("claims/a", b"second")
    assert location.read("claims/a") == b"first"
    assert names(location) == ["claims/a"]


def test_exactly_one_concurrent_create_succeeds(location: Location) -> None:
    ready = threading.Barrier(8)
    made: list[int] = []

    def create(number: int) -> None:
        ready.wait()
        if location.create("claims/a", b"%d" % number):
            made.append(number)

    threads = [threading.Thread(target=create, args=(n,)) for n in range(8)]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join()
    assert [b"%d" % number for number in made] == [location.read("claims/a")]


class OwnError(Exception):
    pass


def parts_then_error(parts: list[bytes], error: BaseException) -> Iterator[bytes]:
    yield from parts
    raise error


@pytest.mark.parametrize("error", [OwnError, KeyboardInterrupt, FileNotFoundError, OSError])
def test_failed_write_leaves_the_file_unchanged(
    location: Location, error: type[BaseException]
) -> None:
    location.write("a/old", [b"old"])
    for name in ("a/old", "a/new"):
        with pytest.raises(error):
            location.write(name, parts_then_error([b"half"], error("the caller's own")))
    assert names(location) == ["a/old"]
    assert location.read("a/old") == b"old"
    assert location.list_unfinished() == []


def test_file_is_not_visible_until_completely_written(location: Location) -> None:
    with location.writer("a/new") as out:
        out.write(b"half")
        assert names(location) == []
        with pytest.raises(FileMissingError):
            location.read("a/new")
        # What this process is writing is nothing left behind.
        assert location.list_unfinished() == []
        out.write(b" and half")
    assert location.read("a/new") == b"half and half"


@pytest.mark.parametrize(
    "name",
    [
        "",
        "/etc/passwd",
        "../a",
        "a/../../b",
        "a//b",
        "a/./b",
        ".hidden",
        "a\\b",
        "a/",
        "~",
        "\u00e9",
    ],
)
def test_path_traversal_in_a_name_is_rejected(location: Location, name: str) -> None:
    for rejected in (
        lambda: location.read(name),
        lambda: location.read(name + "\0"),
        lambda: location.read(name + "\n"),
        lambda: location.read(name + "x" * 300),
        lambda: location.write(name, [b"x"]),
        lambda: location.create(name, b"x"),
        lambda: location.delete([name]),
        lambda: location.size(name),
    ):
        with pytest.raises(StoreError, match="is not a valid file name in a store"):
            rejected()
    assert names(location) == []


def test_a_file_larger_than_one_part_is_sent_in_parts(
    location: Location, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(
        "trilith.ps.store.backends.remote._PART_BYTES", 5 << 20
    )  # the least S3 takes
    piece = bytes(range(256)) * (3 << 12)
    location.write("large", [piece] * 5)
    assert location.read("large") == piece * 5
    with pytest.raises(OwnError):
        location.write("half", parts_then_error([piece] * 4, OwnError()))
    assert names(location) == ["large"]


@pytest.mark.parametrize(
    "url",
    ["s3://bucket::memory://x", "nothing://x", "simplecache::/tmp", "s3://", "http://", "sftp:///"],
)
def test_an_invalid_url_is_rejected(url: str) -> None:
    with pytest.raises(SpecError):
        open_location(url)


def test_file_url_and_path_refer_to_the_same_folder(tmp_path: Path) -> None:
    open_location(f"file://{tmp_path}/store/").write("a", [b"x"])
    assert open_location(str(tmp_path / "other" / ".." / "store")).read("a") == b"x"
    assert open_location(str(tmp_path / "store")).is_local


def test_is_within_detects_nested_locations(url: str, location: Location) -> None:
    for place, is_within in (("", True), ("/a/b", True), ("-copy", False)):
        assert open_location(url + place).is_within(location) is is_within


def test_symbolic_links_are_not_followed(tmp_path: Path) -> None:
    outside = tmp_path / "outside"
    outside.mkdir()
    (outside / "secret").write_bytes(b"secret")
    root = tmp_path / "store"
    root.mkdir()
    (root / "blocks").symlink_to(outside)
    (root / "file").symlink_to(outside / "secret")
    store = open_location(str(root))
    with pytest.raises(StoreUnavailableError, match="symbolic link"):
        store.read("blocks/secret")
    with pytest.raises(StoreUnavailableError, match="symbolic link"):
        store.write("blocks/new", [b"x"])
    with pytest.raises(StoreUnavailableError, match="symbolic link"):
        store.delete(["blocks/secret"])
    with pytest.raises(StoreUnavailableError, match="symbolic link"):
        store.read("file")
    assert store.list() == []
    store.write("file", [b"mine"])  # replaces the link, not what it leads to
    assert not (root / "file").is_symlink()
    assert [p.name for p in outside.iterdir()] == ["secret"]
    assert (outside / "secret").read_bytes() == b"secret"


def test_unfinished_files_of_a_dead_writer_are_listed_separately(tmp_path: Path) -> None:
    store = open_location(str(tmp_path))
    store.write("blocks/a", [b"x"])
    # In a container, the process before this one had its number.
    left = f"blocks/b{UNFINISHED}{os.getpid()}-123456789"
    (tmp_path / left).write_bytes(b"half")
    assert names(store) == ["blocks/a"]
    assert [info.name for info in store.list_unfinished()] == [left]
    store.delete([left])
    assert store.list_unfinished() == []


def test_importing_the_store_loads_no_unneeded_modules() -> None:
    check = (
        "import sys; from trilith.ps.store.opening import open_location; open_location('/tmp').size; "
        "found = {'numba', 'ray', 'fsspec', 'numpy', 's3fs'} & set(sys.modules); sys.exit(str(found) if found else 0)"
    )
    assert subprocess.run([sys.executable, "-c", check], check=False).returncode == 0


def test_a_listing_can_start_after_a_name(location: Location) -> None:
    assert location.list_after("b", "") == []
    for name in ("a", "b/1", "b/2", "b/3", "bb/4"):
        location.write(name, [b"xy"])
    assert location.list_after("b", "") == location.list("b")
    assert location.list_after("b", "b/1") == location.list("b")[1:]


def test_s3_needs_no_request_for_the_size_of_each_file(new_url, monkeypatch) -> None:
    location, requests = open_location(new_url("s3")), []
    sizes = {f"b/{number:02d}": number + 1 for number in range(14)}
    for name, size in sizes.items():
        location.write(name, [bytes(size)])
    client = type(location._remote.fs)
    get_kwargs = client._get_s3_method_kwargs

    def counted(self, method, *args, **kwargs):
        requests.append(method.__name__)
        return get_kwargs(self, method, *args, **kwargs)

    monkeypatch.setattr(client, "_get_s3_method_kwargs", counted)
    assert location.sizes(sizes) == sizes
    assert location.read("b/02") == location.read_range("b/05", 3, 9) == bytes(3)
    assert requests == ["list_objects_v2", "head_object", "get_object", "get_object"]
    with pytest.raises(FileMissingError, match="b/none"):
        location.sizes([*sizes, "b/none"])
    monkeypatch.setattr("trilith.ps.store.backends.remote._SMALL_BYTES", 4)
    assert location.read("b/13") == bytes(14)
