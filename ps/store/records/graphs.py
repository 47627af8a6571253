"""A cache of exported ONNX graphs, which a job's servers share through its store (docs/design/pytorch.md#export).

Servers write it without the store's lease. This is safe because a graph's name determines its content.
"""

from __future__ import annotations

import logging
import uuid
from contextlib import contextmanager, nullcontext, suppress
from typing import TYPE_CHECKING

from trilith.base.errors import FileMissingError, PsError
from trilith.ps.store.formats.envelope import FileKind, decode_record, encode_record
from trilith.ps.store.names import GRAPHS, IDENTITY

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator

    from trilith.base.clock import Clock
    from trilith.ps.store.location import Location

logger = logging.getLogger(__name__)

EXPORT_DEADLINE_S = 600
_POLL_S = 5
# A claim lasts at most two periods of EXPORT_DEADLINE_S, so waiting for three outlasts it.
_MAX_POLLS = 3 * EXPORT_DEADLINE_S // _POLL_S
# Each edit of a module adds files. A full cache is emptied, because running servers have their graphs in memory.
_MOST_FILES = 64


class StoredGraphs:
    """The results of exports by key: a graph, or the reason that a module has none. Store errors are only logged."""

    def __init__(
        self, store: Callable[[], Location], clock: Clock, wait: Callable[[float], object]
    ) -> None:
        self._store = store
        self._clock = clock
        self._wait = wait

    def read(self, key: str) -> bytes | str | None:
        """Return a stored result, or None if it is missing or damaged."""
        name = f"{GRAPHS}/{key}.graph"
        with _log_store_errors(), suppress(FileMissingError):
            match decode_record(FileKind.GRAPH, self._store().read(name), name):
                case [stored_key, bytes() | str() as result] if stored_key == key:
                    return result
        return None

    def read_or_export(
        self, key: str, export: Callable[[], bytes | str], *, claims: bool = True
    ) -> bytes | str:
        """Return a stored result, wait for another server's export, or else export and store the result.

        claims: If false, neither wait for other servers nor make them wait.
        """
        result = self.read(key)
        if result is not None:
            return result

        with self._claim(key) if claims else nullcontext():
            result = self.read(key)  # another server may have exported it meanwhile
            if result is None:
                result = export()
                self._write(key, result)
        return result

    def _write(self, key: str, result: bytes | str) -> None:
        with _log_store_errors():
            store = self._existing_store()
            files = store.list(GRAPHS)
            if len(files) > _MOST_FILES:
                store.delete(file.name for file in files)
            store.write(f"{GRAPHS}/{key}.graph", [encode_record(FileKind.GRAPH, [key, result])])

    @contextmanager
    def _claim(self, key: str) -> Iterator[None]:
        """Wait until no other server exports a graph, and keep the others waiting within the context.

        Time is divided into periods of EXPORT_DEADLINE_S. A claim is a file that is named after its period, and counts in
        that period and the next, so a dead server blocks nobody for good. After a store error or _MAX_POLLS, the context
        is entered without a claim, which at worst repeats an export.
        """
        claim = None
        with _log_store_errors():
            for _ in range(_MAX_POLLS):
                store = self._existing_store()
                period = self._clock.now_us() // (EXPORT_DEADLINE_S * 1_000_000)
                current = f"{GRAPHS}/{key}.{period}.claim"
                previous = f"{GRAPHS}/{key}.{period - 1}.claim"
                is_free = all(file.name not in (current, previous) for file in store.list(GRAPHS))
                if is_free and store.create(current, uuid.uuid4().bytes):
                    claim = current
                    break
                self._wait(_POLL_S)

        try:
            yield
        finally:
            if claim is not None:
                with _log_store_errors():
                    store.delete([claim])

    def _existing_store(self) -> Location:
        """Return the store. Raises FileMissingError if it was deleted, because a write would recreate its folder."""
        store = self._store()
        store.size(IDENTITY)
        return store


@contextmanager
def _log_store_errors() -> Iterator[None]:
    try:
        yield
    except PsError as error:
        logger.warning(
            "cannot share an ONNX graph through the store, so its export is repeated: %s", error
        )
