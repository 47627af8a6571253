"""Last lines that have no end: whether they count."""

from __future__ import annotations

import logging
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from trilith.ingest.sources.files import DataFile
    from trilith.ingest.sources.records import RecordText
    from trilith.ingest.stream.events import EventChunk

logger = logging.getLogger(__name__)
_SHOWN_CHARS = 80


class LastLines:
    """A last line without an end counts if it is a whole record. Else it may be half of one.

    are_final: nobody reads on from here once more of the line has come, so that it counts as damaged. Else a
    warning says, once, that it waits for its end.
    """

    def __init__(self, *, are_final: bool = False) -> None:
        self._are_final = are_final
        self._told: set[str] = set()

    def count(self, file: DataFile, text: RecordText, chunk: EventChunk) -> bool:
        """Whether the chunk that was made of a text counts."""
        if text.ended or not chunk.rejected or self._are_final:
            return True
        if file.partition not in self._told:
            self._told.add(file.partition)
            logger.warning(
                "%s ends within a record, which counts once its line has ended: %s",
                file,
                chunk.rejected[0].record[:_SHOWN_CHARS],
            )
        return False
