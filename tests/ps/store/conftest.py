"""Stores to test on: a folder, memory, and a local S3 server."""

from __future__ import annotations

import itertools
from concurrent.futures import Executor, Future
from typing import TYPE_CHECKING

import fsspec
import pytest

from tests.more import extra_cases
from tests.ps.store.s3_server import BUCKET, s3_server
from trilith.base.clock import ManualClock
from trilith.ps.store.formats import base_reader
from trilith.ps.store.opening import open_location

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator
    from pathlib import Path

    from trilith.ps.store.location import Location


_NUMBERS = itertools.count()


class _InPlace(Executor):
    """Runs each call as it is submitted."""

    def submit(self, fn, /, *args):
        future = Future()
        try:
            future.set_result(fn(*args))
        except Exception as error:  # noqa: BLE001  # result() raises it
            future.set_exception(error)
        return future


@pytest.fixture
def no_reader_thread(monkeypatch: pytest.MonkeyPatch) -> None:
    """Read bases in the calling thread. On a busy machine, a thread start for each of a thousand reads is slow."""
    monkeypatch.setattr(base_reader, "ThreadPoolExecutor", lambda *_, **__: _InPlace())


@pytest.fixture(scope="session")
def s3_environment() -> Iterator[dict[str, str]]:
    """Run an S3 server, and yield the environment variables of its clients."""
    pytest.importorskip("s3fs", reason="s3fs is not installed")
    pytest.importorskip("moto", reason="moto is not installed")
    with s3_server() as environment:
        yield environment


@pytest.fixture
def s3_bucket(s3_environment: dict[str, str]) -> Iterator[str]:
    """Yield a bucket's URL. The environment is set for each test, because a Ray cluster has another endpoint."""
    with pytest.MonkeyPatch.context() as patch:
        for key, value in s3_environment.items():
            patch.setenv(key, value)
        fsspec.filesystem("s3").makedirs(BUCKET, exist_ok=True)
        yield f"s3://{BUCKET}"


@pytest.fixture
def new_url(request: pytest.FixtureRequest, tmp_path: Path) -> Callable[[str], str]:
    """Gives the URL of a store that nothing is in yet, by where it is."""

    def url_in(where: str) -> str:
        number = next(_NUMBERS)
        if where == "folder":
            return str(tmp_path / f"store-{number}")
        if where == "memory":
            return f"memory://store-{number}"
        return f"{request.getfixturevalue('s3_bucket')}/store-{number}"

    return url_in


@pytest.fixture(params=["folder", "memory", *extra_cases(["s3"])])
def url(request: pytest.FixtureRequest, new_url: Callable[[str], str]) -> str:
    """The URL of a new store. On S3 too in tests of locations, on whose promises the others go."""
    return new_url(request.param)


@pytest.fixture
def location(url: str) -> Location:
    """A location that nothing is in yet."""
    return open_location(url)


@pytest.fixture
def clock() -> ManualClock:
    """Stands still until it is moved."""
    return ManualClock(1_700_000_000_000_000)
