"""Check that this machine sees the job's stores and inputs (docs/design/control-plane.md#shared-paths).

The check uses a *witness*, which is a Ray actor on another machine. The witness writes a marker file into a folder,
and this process looks for the marker.

For input files, the witness reports their sizes instead. Inputs may be read-only, and a complete copy of them is as
good as a shared folder.
"""

from __future__ import annotations

import os
from contextlib import suppress
from dataclasses import dataclass, field
from pathlib import Path
from typing import TYPE_CHECKING, Literal

import ray

from trilith.base.errors import NotSharedError, ShardUnavailableError, StoreError
from trilith.base.redaction import redact_url
from trilith.cluster.fleet.ray.calls import call_actor
from trilith.cluster.fleet.ray.internals import usable_nodes
from trilith.cluster.fleet.ray.probe import STORE_ADVICE, this_node_name
from trilith.ps.store.names import IDENTITY
from trilith.ps.store.opening import check_stores_with, open_unchecked
from trilith.ps.store.records.identity import (
    MARKER_DEADLINE_S,
    marker_fault,
    remove_marker,
    write_marker,
)

if TYPE_CHECKING:
    from collections.abc import Mapping

PathKind = Literal["store", "event log", "input"]

# The timeout of a call to the Witness actor. It leaves time to start the actor, and to wait for an unresponsive store.
_CALL_S = 60.0
_ATTEMPTS = 3
_HEAD = "node:__internal_head__"  # a resource that only Ray's head node has
_ADVICE = {
    "store": STORE_ADVICE,
    "event log": "mount one folder at this path on every machine, or keep the streams in Kafka",
    "input": "put the same files at this path on every machine, or read them from a URL such as s3://bucket/folder",
}


@dataclass(frozen=True, slots=True)
class SharedPaths:
    """Checks that a process shares the job's paths. Methods raise NotSharedError or ShardUnavailableError.

    store: The URL of the job's store.
    machines: The IDs of the Ray nodes that shared the store when the job was launched. The witness runs on the first
        live node in this list.
    readers: The IDs of the nodes to try before `machines` as the witness for input files and the event log.
    """

    job: str
    store: str = field(repr=False)
    machines: tuple[str, ...]
    readers: tuple[str, ...] = ()
    # The URLs that have passed the check in this process.
    _proven: set[str] = field(default_factory=set, init=False, repr=False)

    def __reduce__(self) -> tuple[type[SharedPaths], tuple[object, ...]]:
        """Pickle without the results of earlier checks, which are valid only on this machine."""
        return SharedPaths, (self.job, self.store, self.machines, self.readers)

    def guard_stores(self) -> None:
        """Check every store that this process opens from now on, including those of other jobs."""
        check_stores_with(lambda url: self.require("store", url))

    def require(self, kind: PathKind, url: str) -> None:
        """Check that this machine sees the same files at a path or URL as the job's other machines."""
        if url in self._proven:
            return

        # `faults` has three cases. With messages, the path is not shared. If it is empty, the path is shared. If it is
        # None, nothing could be compared, so this call passes and the next one checks again.
        faults: list[str] | None
        is_own_store = url == self.store
        if is_own_store and ray.get_runtime_context().get_node_id() in self.machines:
            faults = []  # the launch has checked this machine
        else:
            faults = self._ask_witness(kind, url)

        # Also look for the store's identity file, because this machine or the witness may have lost its mount since
        # the job was launched.
        if is_own_store and not faults:
            location = open_unchecked(url)
            fault = marker_fault(location, IDENTITY) if location.is_local else None
            if fault:
                faults = [fault]

        if faults:
            raise NotSharedError(
                f"{this_node_name()} does not share the job's {kind} {redact_url(url)} ({faults[0]}); "
                f"{_ADVICE[kind]}"
            )
        if faults is not None:
            self._proven.add(url)

    def _ask_witness(self, kind: PathKind, url: str, attempt: int = 1) -> list[str] | None:
        """Compare the files at `url` with those on another machine, and return a message for each difference.

        Return None if the other machine cannot access `url`, so that nothing could be compared.
        """
        alive = {node["NodeID"]: node for node in usable_nodes()}
        heads = [node_id for node_id, node in alive.items() if _HEAD in node["Resources"]]
        preferred = [*self.machines, *heads]
        if kind != "store":
            preferred = [*self.readers, *preferred]
        here = ray.get_runtime_context().get_node_id()
        chosen = next((node_id for node_id in preferred if node_id in alive), here)
        if chosen == here:  # the other machines compare their files with this one's
            return []

        from trilith.cluster.fleet.ray.actors import make_path_checker  # slow to import

        witness = make_path_checker(self.job, Witness, chosen)
        where = f"the check of {redact_url(url)}"
        try:
            offered = call_actor(where, witness, "offer", _CALL_S, kind, url)
            if not offered:
                return None
            missed = _missing_files(kind, url, offered)
            return list(call_actor(where, witness, "withdraw", _CALL_S, kind, url, offered, missed))
        except ShardUnavailableError:
            ray.kill(witness)  # the actor may hang, so make the next attempt create a new one
            if attempt == _ATTEMPTS:
                raise
            return self._ask_witness(kind, url, attempt + 1)


class Witness:
    """A Ray actor that lets processes on other machines check that they see the same files as its machine."""

    def offer(self, kind: PathKind, url: str) -> dict[str, int]:
        """Return the names and sizes of files that the caller must find. Call withdraw() afterward.

        The result is empty if this machine lacks the path or cannot write to it, as during a store's outage.
        """
        if kind == "input":
            from trilith.ingest.errors import SourceError
            from trilith.ingest.sources.file_access.files import find_files

            with suppress(SourceError):
                return {file.path: _file_size(file.path) for file in find_files(url)}
            return {}
        with suppress(StoreError):
            location = open_unchecked(url, MARKER_DEADLINE_S)
            if not location.is_local or Path(location.url).is_dir():
                return {write_marker(location): 0}
        return {}

    def withdraw(
        self, kind: PathKind, url: str, offered: Mapping[str, int], missed: Mapping[str, str]
    ) -> list[str]:
        """Delete any marker file that offer() wrote, and return the messages in `missed` whose files still exist here.

        A file that has meanwhile disappeared here too does not show that the machines differ.
        missed: An error message for each offered file that the caller did not find, by file name.
        """
        gone = _missing_files(kind, url, {name: offered[name] for name in missed})
        if kind != "input":
            remove_marker(open_unchecked(url, MARKER_DEADLINE_S), *offered)
        return [fault for name, fault in missed.items() if name not in gone]


def _missing_files(kind: PathKind, url: str, offered: Mapping[str, int]) -> dict[str, str]:
    """Return an error message, by file name, for each file in `offered` that is missing or incomplete here."""
    if kind == "input":
        short = (name for name, size in offered.items() if _file_size(name) < size)
        return {name: f"{name} is missing or shorter there" for name in short}
    location = open_unchecked(url, MARKER_DEADLINE_S)
    return {name: fault for name in offered if (fault := marker_fault(location, name))}


def _file_size(name: str) -> int:
    """Return a file's size, or 0 if it is unreadable. Opening the file bypasses NFS's cache of sizes."""
    with suppress(OSError), Path(name).open("rb") as file:
        return file.seek(0, os.SEEK_END)
    return 0
