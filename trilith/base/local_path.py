"""Expand and validate file paths given by users."""

from __future__ import annotations

from pathlib import Path

from trilith.base.errors import SpecError

# Linux's limit on path length (PATH_MAX), in bytes.
_LONGEST = 4_095
# How many characters of a path an error message shows.
_SHOWN = 60


def resolve_local_path(text: str, folder: Path | None = None) -> Path:
    """Expand ~ and ~USER in a path, and resolve a relative path against `folder`.

    No file is accessed. Raises SpecError if the string cannot be a valid path.
    """
    if not text:
        raise SpecError("the path is empty; give the path of a file or folder")
    if "\0" in text:
        raise SpecError(f"path {text[:_SHOWN]!r} contains a NUL byte, which is not allowed")

    try:
        size = len(text.encode())
        path = Path(text).expanduser()
    except UnicodeEncodeError as error:
        raise SpecError(
            f"path {text[:_SHOWN]!r} is not valid UTF-8; rename the file or folder"
        ) from error
    except RuntimeError as error:
        home = text.partition("/")[0]
        raise SpecError(
            f"cannot expand path {text[:_SHOWN]}: the home folder {home[:_SHOWN]} is unknown on this "
            "machine; use an absolute path"
        ) from error

    if size > _LONGEST:
        raise SpecError(
            f"path {text[:_SHOWN]}… is {size:,} bytes long, but the limit is {_LONGEST:,}; use a "
            "shorter path"
        )
    return path if folder is None else folder / path
