"""The results of operations on a store that need no running job."""

from __future__ import annotations

from dataclasses import dataclass
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from collections.abc import Mapping, Sequence

    from trilith.ps.store.reading import verify


@dataclass(frozen=True, slots=True)
class DamagedFile:
    """A missing or damaged file. `fault` describes the damage."""

    name: str
    fault: str


@dataclass(frozen=True, slots=True)
class VerifiedCheckpoint:
    """The verification result of one checkpoint. It may be restorable despite damaged files."""

    epoch: int
    generation: int
    restorable: bool
    damaged_files: int


@dataclass(frozen=True, slots=True)
class VerifyReport:
    """The result of verifying a store.

    `files` and `bytes` count the data read. Checkpoints are listed oldest first, and damaged files by name.
    `unneeded` lists files that pruning would delete, and `foreign` files that are not part of a store.
    """

    url: str
    files: int
    bytes: int
    checkpoints: Sequence[VerifiedCheckpoint]
    newest_restorable_epoch: int | None
    damaged: Sequence[DamagedFile]
    unneeded: Sequence[str]
    foreign: Sequence[str]


@dataclass(frozen=True, slots=True)
class ExportReport:
    """The result of exporting a checkpoint."""

    source: str
    destination: str
    epoch: int
    generation: int
    files: int
    bytes: int


@dataclass(frozen=True, slots=True)
class ChangesReport:
    """The result of exporting changes. `files` has each table's file. See trilith.Changes for the other fields."""

    destination: str
    epoch: int
    version: str
    is_full: bool
    reason: str | None
    updated: int
    removed: int
    files: Mapping[str, str]


@dataclass(frozen=True, slots=True)
class SnapshotDeletion:
    """The result of deleting a snapshot. `epoch` is None if the snapshot was damaged."""

    dry_run: bool
    snapshot: str
    epoch: int | None


def build_verify_report(verification: verify.StoreVerification) -> VerifyReport:
    newest = verification.newest_intact
    faults = {problem.name: problem.fault for problem in verification.problems}
    for state in verification.checkpoints:
        # A file may be intact but differ from the file that this checkpoint references.
        faults.update((fault.name, fault.fault) for fault in state.faults)

    return VerifyReport(
        url=verification.url,
        files=verification.files,
        bytes=verification.bytes,
        checkpoints=tuple(
            VerifiedCheckpoint(state.at.epoch, state.at.generation, state.whole, len(state.faults))
            for state in verification.checkpoints
        ),
        newest_restorable_epoch=None if newest is None else newest.epoch,
        damaged=tuple(DamagedFile(name, faults[name]) for name in sorted(faults)),
        unneeded=verification.orphans,
        foreign=verification.strangers,
    )
