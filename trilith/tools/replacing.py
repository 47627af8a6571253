"""Write an output file so that a failure leaves the previous file whole."""

import errno
import os
import shutil
import uuid
from contextlib import contextmanager
from pathlib import Path
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from collections.abc import Iterator


@contextmanager
def atomic_replace(file: Path) -> Iterator[Path]:
    """Yield a path to write, which replaces `file` on success. Keeps symbolic links and permissions.

    Devices, pipes and files in read-only folders cannot be replaced, so they are written in place.
    """
    real = Path(os.path.realpath(file))
    is_stream = str(file).startswith(("/dev/std", "/dev/fd/", "/proc/"))
    is_replaceable = real.is_file() and os.access(real, os.W_OK) and os.access(real.parent, os.W_OK)
    if is_stream or (file.exists() and not is_replaceable):
        yield file
        return

    draft = real.with_name(f".{uuid.uuid4().hex}.unfinished")
    try:
        if is_replaceable:
            draft.touch()
            shutil.copymode(real, draft)
        yield draft
        try:
            draft.replace(real)
        except OSError as error:
            if error.errno != errno.EBUSY:
                raise
            shutil.copyfile(draft, real)  # the file is mounted into a container
    finally:
        draft.unlink(missing_ok=True)
