"""The counts that each joiner publishes in its state folder, so that a server can report separate joiners."""

from __future__ import annotations

import os
from contextlib import suppress
from typing import TYPE_CHECKING

import msgspec

from trilith.base.metrics import sum_records
from trilith.base.private_files import PRIVATE_FILE
from trilith.ingest.joiner.records import JoinCounts

if TYPE_CHECKING:
    from collections.abc import Sequence
    from pathlib import Path

_NAME = "counts.json"


def publish_counts(folder: Path, counts: JoinCounts) -> None:
    """Replace a joiner's published counts. They are not synced, because its state also has them."""
    draft = folder / f"{_NAME}.new"
    with suppress(OSError):  # the next commit reports a full disk
        descriptor = os.open(draft, os.O_WRONLY | os.O_CREAT | os.O_TRUNC, PRIVATE_FILE)
        with os.fdopen(descriptor, "wb") as file:
            file.write(msgspec.json.encode(counts))
        draft.replace(folder / _NAME)


def read_published_counts(folders: Sequence[Path]) -> JoinCounts | None:
    """Return the sum of the joiners' counts, or None unless all of them have published theirs on this machine."""
    try:
        documents = [(folder / _NAME).read_bytes() for folder in folders]
        return sum_records(
            JoinCounts, [msgspec.json.decode(data, type=JoinCounts) for data in documents]
        )
    except OSError, msgspec.MsgspecError:
        return None
