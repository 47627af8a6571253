"""Open a local or remote checkpoint store by its path or URL."""

from __future__ import annotations

import re
import threading
from typing import TYPE_CHECKING

from trilith.base.errors import NoStoreError, SpecError
from trilith.base.redaction import ALMOST_A_URL, is_malformed_credential_url, redact_url
from trilith.ps.store.backends.local import LocalLocation
from trilith.ps.store.location import DEADLINE_S

if TYPE_CHECKING:
    from collections.abc import Callable

    from trilith.ps.store.location import Location

_SCHEME = re.compile(r"([A-Za-z][A-Za-z0-9+.-]*)://")
# Matches chained URLs such as "simplecache::s3://bucket", but not a folder called "a::b".
_CHAIN = re.compile(r"\w+::(/|\w+://)")
_checks: list[Callable[[str], None]] = []


def check_stores_with(check: Callable[[str], None]) -> None:
    """Have `check` approve the URL of every store that this process opens. Call it when the process starts."""
    _checks[:] = [check]


def open_location(url: str, *, deadline_s: float = DEADLINE_S) -> Location:
    """Return the Location for a path or fsspec URL, without reading or creating anything.

    Raises SpecError for an invalid URL or a missing library, and StoreUnavailableError if a client that
    connects eagerly fails. A process on a cluster first proves that it shares the store, or raises
    NotSharedError.
    """
    location = open_unchecked(url, deadline_s)
    for check in _checks:
        check(url)
    return location


def open_unchecked(url: str, deadline_s: float = DEADLINE_S) -> Location:
    """Return the Location for a URL without the check of check_stores_with(), which itself needs this."""
    scheme = _SCHEME.match(url)
    is_local = scheme is None or scheme[1] in {"file", "local"}
    if is_malformed_credential_url(url):
        raise SpecError(f"store {redact_url(url)} {ALMOST_A_URL}")
    if _CHAIN.match(url) or ("::" in url and not is_local):
        raise SpecError(
            f"store {redact_url(url)} is a chain of URLs, which is not supported; use the URL of one "
            "folder"
        )
    if is_local:
        return LocalLocation(url if scheme is None else url[scheme.end() :])
    # fsspec and its clients are slow to import, and a local folder does not need them.
    from trilith.ps.store.backends.remote import RemoteLocation

    return RemoteLocation(url, deadline_s=deadline_s)


class LazyStore:
    """A thread-safe callable that opens a checkpoint store on first use.

    `open_store` is None if the job has no store. `whose` names the calling process in error messages.
    """

    def __init__(self, open_store: Callable[[], Location] | None, whose: str) -> None:
        self._open_store = open_store
        self._whose = whose
        self._open_lock = threading.Lock()
        self._location: Location | None = None

    def __call__(self) -> Location:
        """Return the store's location. Raises NoStoreError, or the error from opening it."""
        with self._open_lock:
            if self._open_store is None:
                raise NoStoreError(f"the request to {self._whose}")
            if self._location is None:
                self._location = self._open_store()
            return self._location
