"""The requests that a remote store makes to its client, and its handling of each response. The client is scripted."""

from __future__ import annotations

from unittest.mock import Mock

import pytest

from trilith.base.clock import ManualClock
from trilith.base.errors import FileMissingError, NoStoreError, SpecError, StoreUnavailableError
from trilith.ps.store.backends import filesystem, remote
from trilith.ps.store.backends.creation import ExclusiveCreation
from trilith.ps.store.location import FileInfo
from trilith.ps.store.opening import LazyStore, open_location


def rejection(status, code=None):
    """Return an error as s3fs raises it."""
    error = OSError("rejected")
    error.__cause__ = Exception()
    error.__cause__.response = {
        "ResponseMetadata": {"HTTPStatusCode": status},
        "Error": {"Code": code},
    }
    return error


@pytest.fixture
def deadlines_s(monkeypatch):
    """Make each call in the calling thread, and record its deadline."""
    found = []
    monkeypatch.setattr(
        filesystem,
        "_run_with_timeout",
        lambda deadline_s, _, call: found.append(deadline_s) or call(),
    )
    return found


@pytest.fixture
def s3(monkeypatch, deadlines_s):
    """A store on S3, and its client."""
    client = Mock(protocol="s3", _pipe_file=lambda mode: mode)
    monkeypatch.setattr("fsspec.core.url_to_fs", lambda url, **_: (client, url.partition("://")[2]))
    store = open_location("s3://bucket/store")
    deadlines_s.clear()
    return store, client


def test_call_timeout_is_one_minute_plus_one_second_per_mib(s3, deadlines_s):
    store, client = s3
    client.info.return_value = {"type": "file", "size": 8 << 20}
    for size, expected in (((8 << 20) - 1, [60]), (8 << 20, [60, 60, 68])):
        deadlines_s.clear()
        client.cat_file.return_value = bytes(size)
        assert (len(store.read("file")), deadlines_s) == (size, expected)


@pytest.mark.parametrize(
    ("error", "text"),
    [
        (OSError("x" * 400), f"OSError: {'x' * 400}; check that the store exists"),
        (OSError("x" * 401), f"OSError: {'x' * 400}…; check that the store exists"),
        (
            PermissionError("denied\n by policy"),
            "PermissionError: denied by policy; grant these credentials",
        ),
        (FileNotFoundError("no bucket"), "FileNotFoundError: no bucket; check"),
        (rejection(503, "SlowDown"), "SlowDown: rejected; save checkpoints less often"),
        (rejection(503, "503"), "OSError: rejected; check"),
    ],
)
def test_a_clients_error_is_quoted_briefly_with_advice(s3, error, text):
    store, client = s3
    client.pipe_file.side_effect = error
    with pytest.raises(
        StoreUnavailableError, match=f"^s3://bucket/store/file could not be written: {text}"
    ):
        store.write("file", [b""])


def test_missing_checksum_error_is_retried_only_once(s3):
    store, client = s3
    client.pipe_file.side_effect = OSError("missing Content-MD5")
    with pytest.raises(StoreUnavailableError, match="Content-MD5"):
        store.write("file", [b""])
    assert client.pipe_file.call_count == 2


@pytest.mark.parametrize(
    ("url", "advice"), [("gs://bucket", "install gcsfs"), ("odd://host", "install that library")]
)
def test_missing_client_library_is_reported_by_name(monkeypatch, deadlines_s, url, advice):
    monkeypatch.setattr("fsspec.core.url_to_fs", Mock(side_effect=ImportError("no module")))
    with pytest.raises(SpecError, match=advice):
        open_location(url)
    assert deadlines_s == [60]


def test_only_an_out_of_range_read_is_retried_with_the_file_size(s3):
    store, client = s3
    client.info.return_value = {"type": "file", "size": 10}
    for offset, data, ends in ((9, b"9", [13, 10]), (10, b"", [14]), (11, b"", [15])):
        client.cat_file = Mock(side_effect=[rejection(416), b"9"])
        assert store.read_range("file", offset, 4) == data
        assert [call.kwargs["end"] for call in client.cat_file.call_args_list] == ends
    for status in (415, 417):
        client.cat_file.side_effect = [rejection(status), b"9"]
        with pytest.raises(StoreUnavailableError):
            store.read_range("file", 9, 4)
    for client.info.return_value["type"] in ("directory", "link"):
        with pytest.raises(FileMissingError):
            store.size("folder")


def test_listing_is_paginated_and_omits_unfinished_and_earlier_files(s3):
    store, client = s3

    def page(*names, **more):
        return {"Contents": [{"Key": f"store/f/{name}", "Size": 3} for name in names], **more}

    client.call_s3.side_effect = [
        page("a", "b", "d", IsTruncated=True, NextContinuationToken="next"),
        page("c", "e.tmp-1-1"),
        FileNotFoundError(),
    ]
    assert store.list_after("f", "f/b") == [FileInfo("f/c", 3), FileInfo("f/d", 3)]
    assert client.call_s3.call_args.kwargs == {
        "Bucket": "bucket",
        "Prefix": "store/f/",
        "StartAfter": "store/f/b",
        "ContinuationToken": "next",
    }
    assert store.list_after("f", "") == []
    assert "StartAfter" not in client.call_s3.call_args.kwargs


def test_a_full_listing_has_only_the_files_of_the_store(s3):
    store, client = s3
    kinds = {
        "store/f/a": "file",
        "store/f/folder": "directory",
        "store/f/link": "link",
        "store2/f/b": "file",
    }
    client.find.side_effect = [
        {f"bucket/{path}": {"type": kind, "size": None} for path, kind in kinds.items()},
        FileNotFoundError(),
    ] * 2
    assert (store.list(), store.list()) == ([FileInfo("f/a", 0)], [])
    assert open_location("s3://fast--x-s3/store").list_after("f", "") == []
    assert (client.find.call_count, client.call_s3.called) == (3, False)


@pytest.mark.parametrize(
    ("exists", "why"),
    [
        (True, "bucket bucket has no files"),
        (False, "bucket bucket does not exist"),
        (PermissionError(), "cannot list any files"),
    ],
)
def test_empty_reason_explains_why_a_store_has_no_files(s3, tmp_path, exists, why):
    store, client = s3
    client.exists.side_effect = [exists]
    assert why in store.explain_why_empty()
    for client.protocol, other in (
        ("sftp", "contains no files"),
        ("memory", "in-memory store is empty"),
    ):
        assert other in open_location("other://host/store").explain_why_empty()
    assert not store.is_within(open_location(str(tmp_path)))


@pytest.mark.parametrize(("last_bytes", "parts"), [(1, []), (2, [4, 0]), (3, [5, 0])])
def test_multipart_upload_starts_once_a_part_is_full(s3, monkeypatch, last_bytes, parts):
    monkeypatch.setattr(remote, "_PART_BYTES", 4)
    store, client = s3
    store.write("file", [bytes(2), bytes(last_bytes)])
    file = client.open.return_value
    assert [len(call.args[0]) for call in file.write.call_args_list] == parts
    assert (file.commit.called, client.pipe_file.called) == (bool(parts), not parts)


@pytest.mark.parametrize("responses", [[OSError()], [None, OSError()]])
@pytest.mark.parametrize("discarding", [None, OSError()])
def test_an_upload_that_fails_is_discarded_once_and_never_completed(
    s3, monkeypatch, responses, discarding
):
    monkeypatch.setattr(remote, "_PART_BYTES", 4)
    store, client = s3
    file = client.open.return_value = Mock(
        closed=False, **{"write.side_effect": responses, "discard.side_effect": discarding}
    )
    with pytest.raises(StoreUnavailableError, match="could not be written"):
        store.write("file", [bytes(4), bytes(1), bytes(2), bytes(1)])
    assert (file.discard.call_count, file.closed, file.commit.called) == (1, True, False)
    assert (file.write.call_count, client.open.call_args.kwargs["autocommit"]) == (
        len(responses),
        False,
    )


def create_with_responses(s3, responses, write_s=0.0):
    """Create a file whose writes get these responses. Return the result, the waits, and the conditions sent."""
    (store, client), clock, waits_s, responses = s3, ManualClock(7_000_000), [], iter(responses)

    def put(*_, **__):
        clock.advance_s(write_s)
        if (response := next(responses)) is not None:
            raise rejection(response)

    client.exists.return_value, client.cat_file.return_value, client.pipe_file = (
        False,
        b"own",
        Mock(side_effect=put),
    )
    is_created = ExclusiveCreation(store._remote, clock, waits_s.append).create(
        "file", "path", b"own"
    )
    return is_created, waits_s, [bool(call.kwargs) for call in client.pipe_file.call_args_list]


@pytest.mark.parametrize(
    ("responses", "waits_s", "conditions"),
    [
        ([None, 412], [], [True] * 2),
        ([None, None, None], [3], [True, True, False]),
        ([None, 400, None, 412], [], [True] * 4),
        ([None, 400, None, 400, None], [3], [True] * 4 + [False]),
        ([409, 409, 409, 412], [0.1, 0.3, 1], [True] * 4),
        ([409, 409, 409, 409, 412], [0.1, 0.3, 1], [True] * 5),
        ([408, 412], [], [True] * 2),
        ([500, 412], [], [True] * 2),
    ],
)
def test_conditional_writes_are_trusted_only_after_the_server_enforces_one(
    s3, responses, waits_s, conditions
):
    assert create_with_responses(s3, responses) == (True, waits_s, conditions)


@pytest.mark.parametrize("status", [400, 405, 501])
def test_create_falls_back_to_a_plain_write_if_conditional_writes_fail(s3, status):
    assert create_with_responses(s3, [status, status, None]) == (True, [3], [True, True, False])
    assert s3[1].cat_file.call_count == 1


def test_create_without_conditional_writes_must_finish_in_three_seconds(s3):
    s3[0]._remote.condition = {}
    assert create_with_responses(s3, [None], 3.0) == (True, [3], [False])
    with pytest.raises(StoreUnavailableError, match=r"took 3\.1 s to write"):
        create_with_responses(s3, [None], 3.1)


def test_verified_conditional_writes_need_no_extra_requests(s3):
    store, client = s3
    client.exists.return_value, client.cat_file.side_effect = (
        False,
        [b"own", FileNotFoundError(), OSError()],
    )
    client.pipe_file.side_effect = [FileExistsError(), None, FileExistsError(), rejection(500)]
    assert [store.create(name, b"own") for name in "abc"] == [True, True, False]
    assert (client.exists.call_count, client.cat_file.call_count) == (1, 2)
    with pytest.raises(StoreUnavailableError, match="could not be written"):
        store.create("d", b"own")


def test_lazy_store_is_opened_once(tmp_path):
    store = LazyStore(lambda: open_location(str(tmp_path)), "shard 0")
    assert store() is store()
    with pytest.raises(NoStoreError, match="shard 0"):
        LazyStore(None, "shard 0")()
