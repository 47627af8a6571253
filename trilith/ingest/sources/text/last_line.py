"""The handling of a file's last line if it has no newline."""

from __future__ import annotations

import logging
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from trilith.ingest.sources.file_access.files import DataFile
    from trilith.ingest.sources.text.records import RecordText
    from trilith.ingest.stream.events import EventChunk

logger = logging.getLogger(__name__)
_SHOWN_CHARS = 80


class LastLinePolicy:
    """The policy for a file's last line if it has no newline. Such a line is read if it is a valid record.

    An invalid line may be half written. It is rejected if `are_final`, and otherwise left for a later read.
    """

    def __init__(self, *, are_final: bool = False) -> None:
        self._are_final = are_final
        self._reported: set[str] = set()

    def is_complete_chunk(self, file: DataFile, text: RecordText, chunk: EventChunk) -> bool:
        """Return False if `chunk` holds only a half-written last line, which should be read again later."""
        if text.ended or not chunk.rejected or self._are_final:
            return True
        if file.partition not in self._reported:
            self._reported.add(file.partition)
            logger.warning(
                "%s ends with an incomplete record, which will be read once its line is complete: %s",
                file,
                chunk.rejected[0].record[:_SHOWN_CHARS],
            )
        return False
