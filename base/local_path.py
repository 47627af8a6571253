"""Paths as people write them, and why one of them can lead nowhere."""

from __future__ import annotations

from pathlib import Path

from trilith.base.errors import SpecError

# Linux takes no longer ones (PATH_MAX), in bytes.
_LONGEST = 4_095
# Of a path in a message.
_SHOWN = 60


def local_path(text: str, folder: Path | None = None) -> Path:
    """The path that a text names: ~ is the home folder, ~NAME that of another user.

    folder: where a relative path starts. Nothing is read. Raises SpecError for a text that no file can have as its
    path, with the reason.
    """
    if not text:
        raise SpecError("an empty path names nothing; name a file or a folder")
    if "\0" in text:
        raise SpecError(f"path {text[:_SHOWN]!r} has a zero byte, which no path can have")
    try:
        size = len(text.encode())
        found = Path(text).expanduser()
    except UnicodeEncodeError as error:
        raise SpecError(
            f"path {text[:_SHOWN]!r} has bytes that are not UTF-8; give the file or folder another name"
        ) from error
    except RuntimeError as error:
        home = text.partition("/")[0]
        raise SpecError(
            f"path {text[:_SHOWN]} cannot be found: this machine knows no home folder {home[:_SHOWN]}; write the "
            "whole path"
        ) from error
    if size > _LONGEST:
        raise SpecError(
            f"path {text[:_SHOWN]}… has {size:,} bytes, and no path more than {_LONGEST:,}; name a shorter one"
        )
    return found if folder is None else folder / found
