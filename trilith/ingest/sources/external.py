"""The source of a job whose records are read by the user's own training loop."""

from __future__ import annotations

from typing import TYPE_CHECKING, NoReturn

from trilith.ingest.errors import SourceError
from trilith.ingest.stream.source import Source

if TYPE_CHECKING:
    from collections.abc import Sequence


class ExternalRecords(Source):
    """A stream that has no partitions for workers, and never ends."""

    is_live = True

    def partitions(self) -> Sequence[str]:
        return ()

    def read(self, partition: str, begin: int) -> NoReturn:
        raise SourceError(partition, begin, "only your own training loop can read these records")
