"""Folders and patterns leave out the temporary and marker files of their writers."""

import pytest

from trilith.ingest.errors import SourceError
from trilith.ingest.sources.file_access.files import find_files, resolve_filesystem, would_include

DATA = ["_day=1/part-1", "host=a.tmp/part-2", "part-0"]
WORKING = [
    "+tmp/clicks/part-10",
    "_SUCCESS",
    "_committed_12",
    "_day=1/_SUCCESS",
    "_day=1_$folder$",
    "_temporary/0/_temporary/attempt_1/part-3",
    "_temporary/0/part-4",
    ".part-0.crc",
    ".spark-staging-1/part-5",
    ".temp-beam-1/part-6",
    "beam-temp-part-0a/part-7",
    "part-8._COPYING_",
    "part-9.tmp",
]


@pytest.fixture(params=["", "memory://"])
def folder(request, tmp_path):
    url = f"{request.param}{tmp_path}/_exports"
    filesystem, root = resolve_filesystem(url)
    for name in DATA + WORKING:
        filesystem.makedirs(f"{root}/{name}".rpartition("/")[0], exist_ok=True)
        filesystem.pipe(f"{root}/{name}", b"a")
    yield url
    filesystem.rm(root, recursive=True)


@pytest.mark.parametrize(
    ("pattern", "expected"),
    [
        ("", DATA),
        ("**", DATA),
        ("**/part-*", DATA),
        ("*/*", DATA[:2]),
        ("*", ["part-0"]),
        ("_SUCCESS", ["_SUCCESS"]),
        ("+tmp", ["+tmp/clicks/part-10"]),
        ("*.tmp", ["part-9.tmp"]),
        ("_temporary", ["_temporary/0/part-4"]),
        ("_temporary/**", ["_temporary/0/part-4"]),
        ("*/_SUCCESS", ["_day=1/_SUCCESS"]),
        ("beam-temp-*/*", ["beam-temp-part-0a/part-7"]),
    ],
)
def test_working_files_are_read_only_if_the_path_names_them(folder, pattern, expected):
    files = find_files(f"{folder}/{pattern}")
    assert [file.path.partition("/_exports/")[2] for file in files] == expected


def test_error_names_an_ignored_file(folder):
    with pytest.raises(SourceError, match="_COPYING_ are ignored"):
        find_files(f"{folder}/part-8*")


def test_an_output_with_a_working_name_is_not_among_the_sources(tmp_path):
    assert would_include(f"{tmp_path}/*", tmp_path / "scores.csv")
    assert not would_include(f"{tmp_path}/*", tmp_path / "_scores.csv")
