"""An in-memory checkpoint store whose operations take virtual time and can fail."""

from __future__ import annotations

import io
from contextlib import contextmanager
from typing import TYPE_CHECKING

from trilith.base.errors import FileMissingError, StoreUnavailableError
from trilith.ps.store.location import FileInfo, Listing, Location, split_safe_name

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable, Iterator

    from tests.simulation.scheduler import Scheduler

URL = "simulated://store"
_LATENCY_S = 0.004
_LONGEST_DELAY_S = 6.0


class MemoryStore(Location):
    """A store that all processes share. Inside Scheduler.atomic() it is instant and never fails.

    error_share: the share of operations that fail. Half of the failed writes take effect anyway, as after a timeout.
    delay_share: the share of operations that take seconds.
    is_down: whether all operations fail. is_full: whether all writes fail.
    unreadable: the files whose names contain this string cannot be read, unless it is empty.
    observers: called with the name of a file and whether it was written (True) or deleted (False).
    """

    url = URL
    # Read small files one by one: concurrent reads would only make runs slower.
    is_local = True

    def __init__(self, scheduler: Scheduler) -> None:
        self._scheduler = scheduler
        self._files: dict[str, tuple[bytes, FileInfo]] = {}
        self.error_share = self.delay_share = 0.0
        self.is_down = self.is_full = False
        self.unreadable = ""
        self.observers: list[Callable[[str, bool], None]] = []
        self.errors = 0

    def read(self, name: str) -> bytes:
        self._simulate_transit(name, fails=bool(self.unreadable) and self.unreadable in name)
        if name not in self._files:
            raise FileMissingError(self.url, name)
        return self._files[name][0]

    def read_range(self, name: str, offset: int, size: int) -> bytes:
        return self.read(name)[offset : offset + size]

    def size(self, name: str) -> int:
        return len(self.read(name))

    def create(self, name: str, data: bytes) -> bool:
        self._simulate_transit(name, fails=self.is_full)
        is_new = name not in self._files
        if is_new:
            self._put(name, data)
        self._simulate_transit(name)
        return is_new

    @contextmanager
    def writer(self, name: str) -> Iterator[io.BytesIO]:
        file = io.BytesIO()
        yield file
        self._simulate_transit(name, fails=self.is_full)
        self._put(name, file.getvalue())
        self._simulate_transit(name)

    def list(self, folder: str = "") -> Listing:
        self._simulate_transit(folder)
        prefix = f"{folder}/" if folder else ""
        return [self._files[name][1] for name in sorted(self._files) if name.startswith(prefix)]

    def list_unfinished(self) -> Listing:
        return []

    def delete(self, names: Iterable[str]) -> None:
        for name in names:
            self._simulate_transit(name)
            if self._files.pop(name, None) is not None:
                for observer in self.observers:
                    observer(name, False)

    def is_within(self, other: Location) -> bool:
        return other is self

    def _put(self, name: str, data: bytes) -> None:
        split_safe_name(name)
        self._files[name] = data, FileInfo(name, len(data))
        for observer in self.observers:
            observer(name, True)

    def _simulate_transit(self, name: str, *, fails: bool = False) -> None:
        """Wait while a request or a response travels. Raises StoreUnavailableError if it is lost."""
        scheduler = self._scheduler
        if scheduler.is_atomic:
            return
        draw = scheduler.timing.random()
        is_slow = draw > 1.0 - self.delay_share
        scheduler.sleep(
            _LONGEST_DELAY_S * scheduler.timing.random() ** 3 if is_slow else _LATENCY_S * draw
        )
        if fails or self.is_down or draw < self.error_share:
            self.errors += 1
            scheduler.log(f"store error at {name!r}")
            raise StoreUnavailableError(f"store {self.url}: {name}: simulated error")
