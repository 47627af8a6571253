"""The marks of the files that a worker has trained on, which its state carries into checkpoints."""

from __future__ import annotations

from typing import TYPE_CHECKING

from trilith.ingest.stream.file_marks import furthest_marks
from trilith.ps.stream import max_positions

if TYPE_CHECKING:
    from collections.abc import Mapping

    from trilith.ingest.stream.file_marks import FileMark
    from trilith.ingest.stream.source import Source
    from trilith.ps.stream import Positions


class TrainedFiles:
    """The link between a ledger and the source that marks its files. Not thread-safe.

    own: The marks that this worker reports.
    others: The marks that the coordinator already has.
    resumed: The shards' offsets when the worker claimed its partitions. After a failure, they may be ahead of the
        ledger's. They lack the retired offsets, so that the marks of deleted files do not pile up.
    event_ts_us: The latest event time that had been trained on at that moment.
    """

    def __init__(
        self,
        own: Mapping[str, FileMark] | None = None,
        others: Mapping[str, FileMark] | None = None,
    ) -> None:
        self._own = dict(own or {})
        self._others = others or {}
        self._source: Source | None = None
        self.resumed: Positions = {}
        self.event_ts_us = 0

    def attach(self, source: Source) -> None:
        """Have a source check its files against the marks of the partitions that have offsets."""
        self._source = source
        marks = furthest_marks([self._others, self.marks({})])
        trained = {name: mark for name, mark in marks.items() if self.resumed.get(name)}
        source.check_files(trained, self.event_ts_us)

    def detach(self, positions: Positions) -> None:
        """Take the source's last marks, and release it."""
        self.marks(positions)
        self._source = None

    def marks(self, positions: Positions) -> dict[str, FileMark]:
        """Return the marks to report after training up to these offsets. The result is never changed."""
        if self._source is not None:
            marks = self._source.file_marks(max_positions([self.resumed, positions]))
            if marks:
                self._own = {**self._own, **marks}
        return self._own
