"""In the output of Spark Structured Streaming, only the committed files are data."""

import json
from urllib.parse import quote

import pytest

from trilith.ingest.errors import ListingError, SourceError
from trilith.ingest.sources.file_access.files import find_files, resolve_filesystem
from trilith.ingest.sources.file_source import FileSource
from trilith.ingest.sources.followed_files import FollowedFiles
from trilith.ingest.sources.formats.jsonl import JsonLinesReader


class Output:
    """An output folder whose log names another location, as after a move."""

    def __init__(self, url):
        self.url = url
        self.filesystem, self.root = resolve_filesystem(url)

    def write(self, name, text=None):
        path = f"{self.root}/{name}"
        self.filesystem.makedirs(path.rpartition("/")[0], exist_ok=True)
        self.filesystem.pipe(
            path, (json.dumps({"id": name}) + "\n" if text is None else text).encode()
        )

    def commit(self, batch, *names):
        for name in names:
            self.write(name)
        uris = [f"s3a://old/out/{quote(name, safe='/=+')}" for name in names]
        entries = [json.dumps({"path": uri, "size": 1, "action": "add"}) for uri in uris]
        self.write(f"_spark_metadata/{batch}", "\n".join(["v1", *entries]))

    def names(self, url=None):
        return [file.path.removeprefix(f"{self.root}/") for file in find_files(url or self.url)]


@pytest.fixture(params=["", "memory://"])
def output(request, tmp_path):
    folder = Output(f"{request.param}{tmp_path}/lake/source=web")
    yield folder
    folder.filesystem.rm(folder.root, recursive=True)


@pytest.mark.parametrize(
    "path",
    ["", "/source=web/", "/source=web/day=1", "/*/*/*.json", "/**", "/source=web/day=1/h=*/*"],
)
def test_every_path_to_the_output_follows_its_log(output, path):
    committed = ["day=1/h=a b/part-0.json", "day=1/h=x%3A+ü/part-1.json", "day=1/part-2.json"]
    output.commit(0, *committed)
    for orphan in "day=1/h=a b/part-1.json", "day=1/part-3.json":
        output.write(orphan)

    expected = {"/*/*/*.json": committed[2:], "/source=web/day=1/h=*/*": committed[:2]}
    url = output.url.removesuffix("/source=web") + path
    assert output.names(url) == expected.get(path, committed)


def test_files_beside_the_output_and_a_named_file_are_read(output):
    output.commit(0, "a")
    output.write("orphan")
    Output(f"{output.url}2").write("b")
    files = find_files(output.url.rpartition("/")[0])
    assert [file.partition for file in files] == ["source=web/a", "source=web2/b"]
    assert output.names(f"{output.url}/orphan") == ["orphan"]


def test_the_newest_compacted_log_replaces_the_earlier_ones(output):
    output.commit(7, "expired")
    output.commit("9.compact", "a", "b")
    output.commit(10)
    output.commit(11, "c")
    output.write("_spark_metadata/.12.unfinished.tmp", "v1\n{")
    assert output.names() == ["a", "b", "c"]


@pytest.mark.parametrize(
    ("name", "text", "problem"),
    [("2", "v1", "lacks batch 1"), ("1", "v2", "the line v1"), ("1", 'v1\n{"pa', "damaged file 1")],
)
def test_a_damaged_log_is_an_error(output, name, text, problem):
    output.commit(0, "a")
    output.write(f"_spark_metadata/{name}", text)
    with pytest.raises(ListingError, match=problem):
        output.names()


@pytest.mark.parametrize("path", ["", "/source=web", "/*/*"])
def test_nothing_is_read_before_the_first_commit(output, path):
    output.write("a")
    output.filesystem.mkdir(f"{output.root}/_spark_metadata")
    with pytest.raises(SourceError, match="Spark has committed none"):
        output.names(output.url.removesuffix("/source=web") + path)


def test_a_rewritten_output_is_read_anew(output):
    output.commit(0, "a")
    assert output.names() == ["a"]
    output.commit(0, "another")
    assert output.names() == ["another"]


def test_each_leftover_is_reported_once_and_a_running_batch_is_not(output, caplog):
    output.commit(0, "a")
    output.write("early")
    output.names()
    output.write("b")
    output.write("late")
    output.names()
    output.commit(1, "b")
    output.names()
    output.names()

    early, late = caplog.messages
    assert "skipping 1 file " in early
    assert "such as early." in early
    assert "skipping 1 file " in late
    assert "such as late." in late


def test_a_follower_reads_a_file_once_it_is_committed(tmp_path, caplog):
    output = Output(str(tmp_path))
    output.commit(0, "a")
    source = FollowedFiles(JsonLinesReader(), lambda: find_files(output.url))
    output.write("b")
    assert len(source.partitions()) == 1
    output.commit(1, "b")
    assert len(source.partitions()) == 2

    output.commit(3, "c")
    assert [len(source.partitions()) for _ in range(3)] == [2, 2, 2]
    assert caplog.text.count("lacks batch 2") == 1


def test_partitions_from_a_run_that_ignored_the_log_stay_valid(output):
    output.write("a")
    output.write("orphan")
    known = FileSource(find_files(output.url), JsonLinesReader()).partitions()

    output.commit(0, "a")
    source = FileSource(find_files(output.url), JsonLinesReader())
    source.match_partitions(known)
    assert source.partitions() == known[:1]
