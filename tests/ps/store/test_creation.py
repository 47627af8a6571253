"""Creation on servers that speak S3 in their own ways: of several callers one succeeds, or all are told why not."""

from __future__ import annotations

import dataclasses
import threading
from typing import TYPE_CHECKING, Any

import fsspec
import pytest

from tests.ps.store.leases import remote_holder, take_lease
from tests.ps.store.s3_dialects import Dialect, s3_dialect
from trilith.base.clock import ManualClock
from trilith.base.errors import StoreInUseError, StoreUnavailableError
from trilith.ps.store.backends.creation import SETTLE_S, ExclusiveCreation
from trilith.ps.store.opening import open_location

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator

    from trilith.ps.store.location import Location

pytestmark = pytest.mark.system

CONDITIONS = ["heed", "ignore", "refuse"]


@pytest.fixture(scope="module")
def server() -> Iterator[Dialect]:
    """To which clients find their way by the environment. One for all: making a client takes half a second."""
    filesystem = pytest.importorskip("s3fs").S3FileSystem
    spoken = Dialect()
    with pytest.MonkeyPatch.context() as patch, s3_dialect(spoken) as environment:
        for key, value in environment.items():
            patch.setenv(key, value)
        # Clients are kept by their URL, and each server has a port of its own.
        filesystem.clear_instance_cache()
        yield spoken
    filesystem.clear_instance_cache()


@pytest.fixture
def dialect(server: Dialect) -> Dialect:
    """What the server does; it has no files."""
    for field in dataclasses.fields(Dialect):
        setattr(server, field.name, getattr(Dialect(), field.name))
    return server


def open_test_location(
    clock: ManualClock | None = None, wait: Callable[[float], object] = lambda _: None
) -> Location:
    """A location on the server for which no time passes but what the clock says."""
    location: Any = open_location("s3://bucket/store")
    location._creation = ExclusiveCreation(location._remote, clock or ManualClock(), wait)
    return location  # type: ignore[no-any-return]


@pytest.mark.parametrize("condition", CONDITIONS)
def test_create_is_exclusive_with_or_without_conditional_writes(
    dialect: Dialect, condition: str
) -> None:
    dialect.condition = condition
    first, other = open_test_location(), open_test_location()
    for name in ("claims/a", "claims/b"):
        assert first.create(name, b"first")
        assert not other.create(name, b"second")
        assert not first.create(name, b"third")
        assert first.create(name, b"first")  # as a client does whose answer was lost
        assert other.read(name) == b"first"


@pytest.mark.parametrize("condition", CONDITIONS)
def test_exactly_one_concurrent_writer_creates_the_file(dialect: Dialect, condition: str) -> None:
    dialect.condition = condition
    callers = 4
    settled = threading.Condition()
    at_rest = 0
    made: list[int] = []

    def rest() -> None:
        """Stand still until all others do, or have ended."""
        nonlocal at_rest
        with settled:
            at_rest += 1
            settled.notify_all()
            assert settled.wait_for(lambda: at_rest == callers, 60)

    def create(number: int) -> None:
        rested: list[float] = []

        def wait(seconds: float) -> None:
            rested.append(seconds)
            rest()

        if open_test_location(wait=wait).create("claims/a", b"%d" % number):
            made.append(number)
        if not rested:
            rest()

    threads = [threading.Thread(target=create, args=(number,)) for number in range(callers)]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join()
    assert [b"%d" % number for number in made] == [open_test_location().read("claims/a")]


def test_lease_is_exclusive_if_the_server_ignores_write_conditions(
    dialect: Dialect, clock: ManualClock
) -> None:
    dialect.condition = "ignore"
    with (
        take_lease(open_test_location(), clock, remote_holder("job a")),
        pytest.raises(StoreInUseError, match="job a"),
    ):
        take_lease(open_test_location(), clock, remote_holder("job b"))


def test_slow_create_fails_if_the_server_ignores_write_conditions(dialect: Dialect) -> None:
    dialect.condition = "ignore"
    clock = ManualClock()
    dialect.before_put = lambda _: clock.advance_s(SETTLE_S)
    with pytest.raises(StoreUnavailableError, match="does not support If-None-Match") as reported:
        open_test_location(clock).create("claims/a", b"late")
    assert "use a store that supports conditional writes" in str(reported.value)


@pytest.mark.parametrize("rejected", ["x-amz-sdk-checksum", "x-amz-checksum", "x-amz-trailer"])
def test_writes_succeed_on_a_server_that_rejects_newer_checksums(
    dialect: Dialect, rejected: str
) -> None:
    dialect.rejected = (rejected,)
    store = open_test_location()
    assert store.create("claims/a", b"x")
    store.write("blocks/a", [b"data"])
    assert store.read("blocks/a") == b"data"


def test_checksums_are_sent_if_the_bucket_requires_them(dialect: Dialect) -> None:
    dialect.asks_for_checksum = True
    store = open_test_location()
    store.write("blocks/a", [b"data"])
    assert store.create("claims/a", b"x")
    assert store.read("blocks/a") == b"data"
    assert dialect.puts == 4  # one was refused, and the first creation is written twice


def test_conflicting_writes_are_retried(dialect: Dialect) -> None:
    store = open_test_location()
    assert store.create("claims/a", b"x")
    dialect.answers = [(409, "ConditionalRequestConflict")] * 2
    assert store.create("claims/b", b"x")
    assert fsspec.filesystem("s3").cat_file("bucket/store/claims/b") == b"x"


@pytest.mark.parametrize(
    ("status", "code", "what_to_do"),
    [
        (400, "AuthorizationHeaderMalformed", "set AWS_DEFAULT_REGION"),
        (403, "SignatureDoesNotMatch", "check the secret key"),
        (501, "NotImplemented", "lacks a required S3 feature"),
        (404, "NoSuchBucket", "check that the store exists, is reachable"),
    ],
)
def test_server_error_is_reported_with_advice(
    dialect: Dialect, status: int, code: str, what_to_do: str
) -> None:
    dialect.answers = [(status, code)] * 4
    with pytest.raises(StoreUnavailableError, match=f"{code}: .*; .*{what_to_do}"):
        open_test_location().write("blocks/a", [b"x"])
