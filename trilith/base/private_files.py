"""The modes of files and folders that hold users' data.

Other accounts get no access, whatever the umask is. The umask still decides about the group, through which several
accounts can share a store or an event log.
"""

import os

PRIVATE_FILE = 0o660
PRIVATE_FOLDER = 0o770


def open_private(path: str, flags: int) -> int:
    """Open a file, which is private if it is new. This is an `opener` for open()."""
    return os.open(path, flags, PRIVATE_FILE)
