"""Opening a location: chooses local or remote, above both of them."""

from __future__ import annotations

import re
import threading
from typing import TYPE_CHECKING

from trilith.base.errors import NoStoreError, SpecError
from trilith.base.redaction import ALMOST_A_URL, is_almost_a_url, printable_url
from trilith.ps.store.local import LocalLocation
from trilith.ps.store.location import DEADLINE_S

if TYPE_CHECKING:
    from collections.abc import Callable

    from trilith.ps.store.location import Location

_SCHEME = re.compile(r"([A-Za-z][A-Za-z0-9+.-]*)://")
# "simplecache::s3://bucket"; a folder called "a::b" is none.
_CHAIN = re.compile(r"\w+::(/|\w+://)")


def open_location(url: str, *, deadline_s: float = DEADLINE_S) -> Location:
    """The location at a path or an fsspec URL; nothing is read or created yet.

    Raises SpecError if it is neither, or needs a library that is not installed;
    StoreUnavailableError if the client connects at once and cannot.
    """
    scheme = _SCHEME.match(url)
    is_local = scheme is None or scheme[1] in {"file", "local"}
    if is_almost_a_url(url):
        raise SpecError(f"store {printable_url(url)} {ALMOST_A_URL}")
    if _CHAIN.match(url) or ("::" in url and not is_local):
        raise SpecError(
            f"store {printable_url(url)} is a chain of URLs; give it the URL of one folder"
        )
    if is_local:
        return LocalLocation(url if scheme is None else url[scheme.end() :])
    # fsspec and its clients are slow to import, and a folder needs none of them.
    from trilith.ps.store.remote import RemoteLocation

    return RemoteLocation(url, deadline_s=deadline_s)


class StoreOnDemand:
    """The location of a store, opened once, when it is first asked for. For any thread.

    open_store: None: there is none. whose: the name of who asks, for messages.
    """

    def __init__(self, open_store: Callable[[], Location] | None, whose: str) -> None:
        self._open = open_store
        self._whose = whose
        self._opening = threading.Lock()
        self._location: Location | None = None

    def __call__(self) -> Location:
        """Raises NoStoreError, and what opening raises."""
        with self._opening:
            if self._open is None:
                raise NoStoreError(f"what {self._whose} was asked for")
            if self._location is None:
                self._location = self._open()
            return self._location
