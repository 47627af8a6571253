"""Removal of the server's paths from the errors that clients get."""

from __future__ import annotations

import re
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from pathlib import Path

# The folders of an absolute path or of a file URL, up to its last name.
_FOLDERS = re.compile(r"""(?<![^\s'"(])(?:file://)?/(?:[^\s/'"]+/)+""")


def without_paths(message: str, streams_folder: Path | None = None) -> str:
    """Reduce each absolute path in a message to its last name, or to its place within `streams_folder`."""
    if streams_folder is not None and streams_folder.is_absolute():
        message = message.replace(str(streams_folder), streams_folder.name)
    return _FOLDERS.sub("", message)
