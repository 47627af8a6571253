"""The folder in which a replay keeps what was served until the labels arrive (docs/design/joiner.md#replay).

Each partition has a subfolder with these files:

- `ends` lists the offsets at which no label was waiting: where the replay began, and where the source ended.
- `N.LAYOUT` holds the served values of the N-th SEGMENT_RECORDS records (worker.learning.served_values).
- `N.done` holds the offset in the partition of labels from which that segment is no longer needed.
"""

from __future__ import annotations

import json
import shutil
import tempfile
import threading
import weakref
from pathlib import Path
from typing import TYPE_CHECKING

from xxhash import xxh3_64_hexdigest

from trilith.ingest.sources.ordering.passes import LABELS, pass_number, strip_pass_suffix

if TYPE_CHECKING:
    from collections.abc import Mapping, Sequence

SEGMENT_RECORDS = 1 << 16
# This lock keeps two threads from each creating a temporary folder for the same object.
_CREATING = threading.Lock()


class WaitingFolder:
    """A folder in the checkpoint store, or else a temporary folder that lives as long as this object."""

    def __init__(self, path: Path | None = None) -> None:
        self._path = path
        self.is_temporary = path is None

    def __reduce__(self) -> tuple[type[WaitingFolder], tuple[Path | None]]:
        """Pickle only the path. The copy of a temporary folder starts empty, in a folder of its own."""
        return WaitingFolder, (None if self.is_temporary else self._path,)

    def partition_folder(self, partition: str) -> Path:
        """Return a partition's subfolder, which need not exist."""
        with _CREATING:
            if self._path is None:
                self._path = Path(tempfile.mkdtemp(prefix="trilith-served-"))
                weakref.finalize(self, shutil.rmtree, self._path, ignore_errors=True)
        return self._path / xxh3_64_hexdigest(strip_pass_suffix(partition).encode())

    def close(self) -> None:
        """Delete a temporary folder now, because a child process exits without running finalizers."""
        if self.is_temporary and self._path is not None:
            shutil.rmtree(self._path, ignore_errors=True)
            self._path = None

    def safe_resume_offsets(self, partition: str) -> list[int]:
        """Return the ascending offsets of a partition at which no label was waiting."""
        file = self.partition_folder(partition) / "ends"
        return json.loads(file.read_text()) if file.exists() else []

    def set_safe_offsets(self, partition: str, ends: Sequence[int]) -> None:
        _write_atomically(self.partition_folder(partition) / "ends", json.dumps(sorted({*ends})))

    def mark_segment_needed(self, partition: str, segment: int) -> None:
        (self.partition_folder(partition) / f"{segment}.done").unlink(missing_ok=True)

    def mark_segments_done(self, partition: str, before: int, position: int) -> None:
        """Mark the segments that end by the source offset `before` as done, unless they are marked already.

        position: The offset in the partition of labels from which these segments are no longer needed.
        """
        for file in [*self.partition_folder(partition).glob("*.*")]:
            done = file.with_suffix(".done")
            is_unmarked_segment = file.stem.isdigit() and not done.exists()
            if is_unmarked_segment and (int(file.stem) + 1) * SEGMENT_RECORDS <= before:
                _write_atomically(done, str(position))

    def retain_from(self, positions: Mapping[str, int]) -> None:
        """Delete the segments that are done at these stream offsets. No run may then resume from earlier ones."""
        for name, position in positions.items():
            if pass_number(name) != LABELS:
                continue
            for done in [*self.partition_folder(name).glob("*.done")]:
                if int(done.read_text()) <= position:
                    for file in [*done.parent.glob(f"{done.stem}.*")]:
                        file.unlink(missing_ok=True)


def _write_atomically(file: Path, text: str) -> None:
    """Write a file so that a reader sees either its old or its new content."""
    file.parent.mkdir(parents=True, exist_ok=True)
    with tempfile.NamedTemporaryFile("w", dir=file.parent, delete=False) as new:
        new.write(text)
    Path(new.name).replace(file)
