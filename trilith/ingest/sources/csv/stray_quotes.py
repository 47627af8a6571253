"""Warn if two stray quotes enclose many records, which then become one value.

Such a file is valid if quoted values may span lines, and a value may really hold delimited text. So it is read as it is.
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

# This share of a record's lines must look like records. The margin allows for some invalid ones.
_COMPLETE_SHARE = 0.8
# An address or a letter can have the right number of commas in a few lines by chance. So the enclosed lines must have
# at least this many delimiters in total.
_LEAST_DELIMITERS = 10

# One command may open a file several times, so this is shared by all readers.
_reported_files: set[str] = set()


def warn_of_merged_records(
    file: DataFile, text: RecordText, file_format: DelimitedFormat, width: int
) -> None:
    """Log the first record of a file whose lines look like separate records with `width` fields."""
    if not file_format.newlines_in_values or str(file) in _reported_files:
        return
    if text.data.count(b"\n") == len(text.offsets):
        return

    delimiter = file_format.delimiter.encode()
    records = split_records(text.data, file_format.framing)
    for offset, record in zip(text.offsets.tolist(), records, strict=False):
        lines = record.splitlines()
        if len(lines) > 1 and _look_like_records(lines, delimiter, width):
            _reported_files.add(str(file))
            logger.warning(
                "record %s of %s has a quoted value that spans %s lines, which look like separate records. If its "
                "quotes are stray, correct them, or set source.quote to null and remove source.newlines_in_values",
                f"{offset + 1:,}",
                file,
                f"{len(lines):,}",
            )
            return


def _look_like_records(lines: list[bytes], delimiter: bytes, width: int) -> bool:
    # The first and the last line hold the two quotes, and the other fields of the record.
    enclosed = [line for line in lines[1:-1] if line]
    complete = sum(line.count(delimiter) == width - 1 for line in enclosed)
    has_enough_evidence = complete * (width - 1) >= _LEAST_DELIMITERS
    return has_enough_evidence and complete >= _COMPLETE_SHARE * len(enclosed)
