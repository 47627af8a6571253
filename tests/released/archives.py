"""Read the archive of a release with today's code."""

from __future__ import annotations

import json
import shutil
from pathlib import Path
from typing import Any

from trilith.ingest.sources.log_source import LogSource


def unpacked(release: str, folder: Path) -> dict[str, Any]:
    """Extract an archive into the folder, and return the results that the release reported."""
    shutil.unpack_archive(Path(__file__).with_name(f"{release}.zip"), folder)
    said: dict[str, Any] = json.loads((folder / "said.json").read_text())
    return said


def records_of(stream: Path) -> list[dict[str, Any]]:
    """Return all records of a stream of the embedded log."""
    source = LogSource(stream, follow=False)
    chunks = (chunk for part in source.partitions() for chunk in source.read(part, 0))
    return [record for chunk in chunks for record in chunk.columns.to_pylist()]
