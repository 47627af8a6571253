"""A preview of a job's data: the first records of a few partitions."""

from __future__ import annotations

from contextlib import suppress
from dataclasses import dataclass
from functools import cached_property
from typing import TYPE_CHECKING

from trilith.ingest.errors import SourceError
from trilith.ingest.sources.datasets.synthetic import SyntheticSource
from trilith.ingest.sources.file_access.parts import in_file_order
from trilith.ingest.sources.memory import MemorySource
from trilith.ingest.stream.closing import close_stream
from trilith.job.schema.event_source import FilesSource

if TYPE_CHECKING:
    from collections.abc import Iterable, Iterator, Sequence

    import pyarrow as pa

    from trilith.ingest.stream.events import EventChunk
    from trilith.ingest.stream.source import Source
    from trilith.job.schema.job_file import LoadedJob
    from trilith.model.assembly.assemble import ExampleSpec


@dataclass(frozen=True)
class DataPreview:
    """A job and a sample of its data, which the checks for data warnings inspect.

    heads: The first records of up to three partitions.
    source: The source from which checks can read more records, or None if only `heads` is available.
    workers: The number of workers that read the data.
    advises_drop: Whether the warning about a leak names the `--drop` option of `trilith init`.
    """

    job: LoadedJob
    examples: ExampleSpec
    heads: Sequence[EventChunk]
    source: Source | None = None
    workers: int = 1
    advises_drop: bool = False

    @cached_property
    def chunks(self) -> list[pa.RecordBatch]:
        """The sample that all checks share: the first chunk of each previewed partition."""
        return [self._extend(head).columns for head in self.heads]

    def _extend(self, head: EventChunk) -> EventChunk:
        section = self.job.settings.source
        # Read a whole chunk only from plain files. With order_by, the preview already is a whole chunk, and reading a
        # live source could block.
        is_plain = isinstance(section, FilesSource) and not (section.order_by or section.follow)
        if not is_plain or self.source is None:
            return head
        return first_chunk(self.source.read(in_file_order(head.span.partition), 0)) or head


def first_chunk(chunks: Iterable[EventChunk]) -> EventChunk | None:
    """Return a stream's first chunk, and close the stream. Return None after a read error, which training will report."""
    try:
        return next(iter(chunks), None)
    except SourceError:
        return None
    finally:
        close_stream(chunks)


def first_records(source: Source) -> Iterator[EventChunk]:
    """Yield the records for a preview. Read errors are ignored here, because training reports them."""
    if isinstance(source, MemorySource | SyntheticSource):
        return  # trilith.Model checks in-memory data itself, and synthetic data needs no checks
    with suppress(SourceError):
        names = source.partitions()
        if not names:
            return
        for index in sorted({0, len(names) // 2, len(names) - 1}):
            head = next(iter(source.preview(names[index])), None)
            if head is not None and head.columns.num_rows:
                yield head
