"""Warn if stray quotes enclose records, which then become one value.

Such a file is valid if quoted values may span lines, and a value may really hold delimited text. The reader therefore
keeps the value.
"""

from __future__ import annotations

import logging
from typing import TYPE_CHECKING

from trilith.ingest.sources.text.records import split_records

if TYPE_CHECKING:
    from trilith.ingest.sources.csv.delimited_format import DelimitedFormat
    from trilith.ingest.sources.file_access.files import DataFile
    from trilith.ingest.sources.text.records import RecordText

logger = logging.getLogger(__name__)

# This share of a chunk's enclosed lines must look like records. The margin allows for some invalid ones.
_COMPLETE_SHARE = 0.8
# An address or a letter can have the right number of commas in a few lines by chance. So the enclosed lines must have
# at least this many delimiters in total.
_LEAST_DELIMITERS = 10

# One command may open a file several times, so this is shared by all readers.
_reported_files: set[str] = set()


def warn_of_merged_records(
    file: DataFile, text: RecordText, file_format: DelimitedFormat, width: int
) -> None:
    """Warn once per file if the lines inside a chunk's quoted values look like records with `width` fields."""
    if not file_format.newlines_in_values or str(file) in _reported_files:
        return
    if text.data.count(b"\n") == len(text.offsets):
        return

    delimiter = file_format.delimiter.encode()
    records = split_records(text.data, file_format.framing)
    enclosed_count = 0
    # The offset of a record occurs here once for each of its enclosed lines that looks like a record.
    suspects: list[int] = []
    for offset, record in zip(text.offsets.tolist(), records, strict=False):
        # The first and the last line hold the two quotes, and the other fields of the record.
        for line in filter(None, record.splitlines()[1:-1]):
            enclosed_count += 1
            if line.count(delimiter) == width - 1:
                suspects.append(offset)

    has_enough_evidence = len(suspects) * (width - 1) >= _LEAST_DELIMITERS
    if has_enough_evidence and len(suspects) >= _COMPLETE_SHARE * enclosed_count:
        _reported_files.add(str(file))
        logger.warning(
            "%s has lines that look like records, but are read as parts of quoted values: at least %s, from record %s on. "
            "If the quotes are stray, remove or escape them",
            file,
            f"{len(suspects):,}",
            f"{suspects[0] + 1:,}",
        )
