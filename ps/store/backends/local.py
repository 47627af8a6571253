"""A checkpoint store in a local folder. Files are written under a temporary name, synced and renamed.

Paths are opened one component at a time without following symbolic links, so that no name can escape the
store. A `folder` of type int is the descriptor of an open folder. Syncing it makes the changes to the folder's entries
durable. Network mounts count as local, so calls to a hung mount have no timeout.
"""

from __future__ import annotations

import errno
import os
import stat
from contextlib import contextmanager
from typing import TYPE_CHECKING, Self

from trilith.base.errors import FileMissingError, SpecError, StoreUnavailableError
from trilith.base.local_path import resolve_local_path
from trilith.base.private_files import PRIVATE_FILE, PRIVATE_FOLDER
from trilith.base.system import start_writeback, sync_file, sync_folder
from trilith.ps.store.location import (
    UNFINISHED,
    FileInfo,
    Location,
    is_orphaned_temp_file,
    release_temporary_name,
    reserve_temporary_name,
    split_safe_name,
)
from trilith.ps.store.names import IDENTITY

if TYPE_CHECKING:
    from collections.abc import Iterable, Iterator
    from pathlib import Path

    from trilith.ps.store.location import Buffer, FileWriter, Listing

_ADVICE = {
    errno.ENOSPC: "free up space on that disk, or keep fewer checkpoints",
    errno.EDQUOT: "raise the quota, or keep fewer checkpoints",
    errno.EFBIG: "raise the limit on file sizes (ulimit -f)",
    errno.EACCES: "give this user read and write access to the folder",
    errno.EPERM: "give this user read and write access to the folder",
    errno.EROFS: "mount the file system as writable, or choose another folder",
    errno.EMFILE: "raise the limit on open files (ulimit -n)",
    errno.ELOOP: "replace the symbolic link with a folder, because a store does not follow links",
    errno.ENOTDIR: "replace it with a folder (symbolic links are not followed)",
    errno.EISDIR: "move the folder with that name out of the way",
    errno.ENAMETOOLONG: "give the folder a shorter name",
    errno.EIO: "check the disk",
}
# The errors of os.link() on a file system without hard links.
_NO_HARD_LINKS = {errno.EPERM, errno.ENOTSUP, errno.ENOSYS, errno.EMLINK}
# A file's data is handed to the disk in parts of this size while it is being written.
_SENT_BYTES = 16 << 20
# The flags that open a folder, and fail for a symbolic link.
_FOLDER = os.O_RDONLY | os.O_DIRECTORY | os.O_NOFOLLOW


class LocalLocation(Location):
    """A store in a local folder, which is created with its first file. Raises SpecError for an invalid path."""

    is_local = True

    def __init__(self, path: str) -> None:
        # The store's own path may contain symbolic links, because the operator chose it.
        try:
            self.path = resolve_local_path(path).resolve()
        except SpecError as error:
            raise SpecError(f"store: {error}") from error
        except (OSError, RuntimeError) as error:
            raise SpecError(
                f"store {path!r} cannot be resolved ({error}); give the path of a folder"
            ) from error
        self.url = str(self.path)

    def read(self, name: str) -> bytes:
        with self._translate_errors(name, "read"), self._open_for_reading(name) as fd:
            return _read_up_to(fd, os.fstat(fd).st_size)

    def read_range(self, name: str, offset: int, size: int) -> bytes:
        with self._translate_errors(name, "read"), self._open_for_reading(name) as fd:
            os.lseek(fd, offset, os.SEEK_SET)
            return _read_up_to(fd, min(size, max(0, os.fstat(fd).st_size - offset)))

    def read_into(self, name: str, offset: int, buffer: memoryview) -> int:
        with self._translate_errors(name, "read"), self._open_for_reading(name) as fd:
            done = 0
            while done < len(buffer):
                n = os.preadv(fd, [buffer[done:]], offset + done)
                if n == 0:
                    break
                done += n
            return done

    def size(self, name: str) -> int:
        with self._translate_errors(name, "read"), self._open_for_reading(name) as fd:
            return os.fstat(fd).st_size

    def create(self, name: str, data: bytes) -> bool:
        with (
            self._translate_errors(name, "written"),
            self._open_parent_folder(name, make=True) as (folder, file_name),
        ):
            unfinished, fd = _create_temporary_file(folder, file_name)
            try:
                with _DescriptorWriter(fd) as out:
                    out.write(data)
                    out.sync()

                # Unlike a rename, a link fails if the name exists.
                try:
                    os.link(unfinished, file_name, src_dir_fd=folder, dst_dir_fd=folder)
                except FileExistsError:
                    return False
                except OSError as error:
                    if error.errno not in _NO_HARD_LINKS:
                        raise
                    return _create_without_link(folder, file_name, data)
            finally:
                _unlink_if_exists(unfinished, folder)
                release_temporary_name(unfinished)
            sync_file(folder)
            return True

    @contextmanager
    def writer(self, name: str) -> Iterator[FileWriter]:
        with (
            self._translate_errors(name, "written"),
            self._open_parent_folder(name, make=True) as (folder, file_name),
        ):
            unfinished, fd = _create_temporary_file(folder, file_name)
            try:
                with _DescriptorWriter(fd) as out:
                    # Wrap an OSError from the caller's own code, so that it is not reported as a store error.
                    try:
                        yield _TranslatingWriter(self.full_name(name), out)
                    except OSError as error:
                        raise _CallersError from error
                    out.sync()
                os.rename(unfinished, file_name, src_dir_fd=folder, dst_dir_fd=folder)
            except BaseException:
                _unlink_if_exists(unfinished, folder)
                raise
            finally:
                release_temporary_name(unfinished)
            sync_file(folder)

    def list(self, folder: str = "") -> Listing:
        return [info for info in self._list_files(folder) if UNFINISHED not in info.name]

    def list_unfinished(self) -> Listing:
        return [info for info in self._list_files("") if is_orphaned_temp_file(info.name)]

    def delete(self, names: Iterable[str]) -> None:
        by_folder: dict[str, list[str]] = {}
        for name in names:
            by_folder.setdefault(name.rpartition("/")[0], []).append(name)
        for siblings in by_folder.values():
            with self._translate_errors(siblings[0], "deleted"):
                try:
                    with self._open_parent_folder(siblings[0], make=False) as (fd, _):
                        for name in siblings:
                            _unlink_if_exists(split_safe_name(name)[-1], fd)
                        sync_file(fd)
                except FileNotFoundError:
                    continue

    def explain_why_empty(self) -> str:
        # Model.save() puts the store in this subfolder, beside the job file.
        inner = self.path / "store"
        if os.path.isfile(inner / IDENTITY):  # noqa: PTH113  # Path.is_file() can raise PermissionError
            return f"the store is in its subfolder, so use {inner} instead"
        return super().explain_why_empty()

    def is_within(self, other: Location) -> bool:
        if isinstance(other, LocalLocation) and self.path.is_relative_to(other.path):
            return True
        return any((folder / IDENTITY).exists() for folder in self.path.parents)

    def _list_files(self, folder: str) -> Listing:
        start = self.path.joinpath(*split_safe_name(folder)) if folder else self.path
        with self._translate_errors(folder or ".", "listed"):
            try:
                fd = os.open(start, _FOLDER)
            except OSError as error:
                if error.errno in {errno.ENOENT, errno.ENOTDIR, errno.ELOOP}:  # there is no folder
                    return []
                raise
            try:
                files = list(_walk_files(fd, f"{folder}/" if folder else ""))
            finally:
                os.close(fd)
        return sorted(files, key=lambda info: info.name)

    @contextmanager
    def _open_parent_folder(self, name: str, *, make: bool) -> Iterator[tuple[int, str]]:
        """Yield a descriptor of the file's folder, and the file's name within it.

        make: Whether to create missing folders. Otherwise a missing one raises FileNotFoundError.
        """
        *folders, file_name = split_safe_name(name)
        if make and not self.path.is_dir():
            _make_root(self.path)

        fd = os.open(self.path, os.O_RDONLY | os.O_DIRECTORY)
        try:
            for part in folders:
                try:
                    inner = os.open(part, _FOLDER, dir_fd=fd)
                except FileNotFoundError:
                    if not make:
                        raise
                    _make_folder(part, fd)
                    inner = os.open(part, _FOLDER, dir_fd=fd)
                os.close(fd)
                fd = inner
            yield fd, file_name
        finally:
            os.close(fd)

    @contextmanager
    def _open_for_reading(self, name: str) -> Iterator[int]:
        with self._open_parent_folder(name, make=False) as (folder, file_name):
            # Without O_NONBLOCK, opening a pipe would block forever.
            flags = os.O_RDONLY | os.O_NOFOLLOW | os.O_NONBLOCK
            fd = os.open(file_name, flags, dir_fd=folder)
            try:
                if not stat.S_ISREG(os.fstat(fd).st_mode):
                    raise IsADirectoryError(errno.EISDIR, "is not a file")
                yield fd
            finally:
                os.close(fd)

    @contextmanager
    def _translate_errors(self, name: str, what: str) -> Iterator[None]:
        """Convert an OSError to a store error, and unwrap a _CallersError.

        what: A past participle for the message, such as "written". Only "read" can raise FileMissingError.
        """
        try:
            yield
        except _CallersError as wrapped:
            cause = wrapped.__cause__
            if cause is None:
                raise
            raise cause from None
        except OSError as error:
            if isinstance(error, FileNotFoundError) and what == "read":
                raise FileMissingError(self.url, name) from error
            raise _unavailable_error(self.full_name(name), what, error) from error


class _CallersError(Exception):
    """A wrapper for an OSError from the caller's code, which must not be reported as a store error."""


class _DescriptorWriter:
    """A writer that owns a file descriptor, and closes it on exit."""

    def __init__(self, fd: int) -> None:
        self._fd = fd
        # Of the bytes written so far, the first `_sent_bytes` have been passed to start_writeback().
        self._written_bytes = self._sent_bytes = 0

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        os.close(self._fd)

    def write(self, data: Buffer) -> None:
        view = memoryview(data)
        if view.nbytes == 0:
            return
        view = view.cast("B")
        while view:
            written = os.write(self._fd, view[:_SENT_BYTES])
            view = view[written:]
            self._written_bytes += written
            if self._written_bytes - self._sent_bytes >= _SENT_BYTES:
                self._start_writeback()

    def _start_writeback(self) -> None:
        """Ask Linux to start writing the data so far to disk, so that sync() waits only for the last part."""
        start_writeback(self._fd, self._sent_bytes, self._written_bytes - self._sent_bytes)
        self._sent_bytes = self._written_bytes

    def sync(self) -> None:
        sync_file(self._fd)


class _TranslatingWriter:
    """A file writer that converts its own OSErrors to StoreUnavailableError."""

    def __init__(self, full_name: str, out: _DescriptorWriter) -> None:
        self._full_name = full_name
        self._out = out

    def write(self, data: Buffer) -> None:
        try:
            self._out.write(data)
        except OSError as error:
            raise _unavailable_error(self._full_name, "written", error) from error


def _unavailable_error(full_name: str, what: str, error: OSError) -> StoreUnavailableError:
    advice = _ADVICE.get(error.errno or 0, "check the folder and the disk it is on")
    unavailable = StoreUnavailableError(
        f"{full_name} could not be {what}: {error.strerror or error}; {advice}"
    )
    unavailable.is_denied = isinstance(error, PermissionError)
    return unavailable


def _create_temporary_file(folder: int, name: str) -> tuple[str, int]:
    """Create a file under a temporary name, and return the name and descriptor."""
    while True:
        candidate = reserve_temporary_name(name)
        try:
            flags = os.O_WRONLY | os.O_CREAT | os.O_EXCL
            return candidate, os.open(candidate, flags, PRIVATE_FILE, dir_fd=folder)
        except FileExistsError:  # left by a process with the same PID, possibly on another machine
            release_temporary_name(candidate)
        except BaseException:
            release_temporary_name(candidate)
            raise


def _create_without_link(folder: int, name: str, data: bytes) -> bool:
    """Create a file exclusively on a file system without hard links.

    A reader or a crash may expose a half-written file, which its checksum detects.
    """
    try:
        fd = os.open(name, os.O_WRONLY | os.O_CREAT | os.O_EXCL, PRIVATE_FILE, dir_fd=folder)
    except FileExistsError:
        return False
    with _DescriptorWriter(fd) as out:
        out.write(data)
        out.sync()
    sync_file(folder)
    return True


def _read_up_to(fd: int, size: int) -> bytes:
    """Read `size` bytes, or fewer at the end of the file. One os.read() returns at most 2 GiB."""
    data = os.read(fd, size)
    if len(data) == size:
        return data
    pieces = [data]
    left = size - len(data)
    while left and pieces[-1]:
        pieces.append(os.read(fd, left))
        left -= len(pieces[-1])
    return b"".join(pieces)


def _make_root(path: Path) -> None:
    """Create the store's folder and its missing parents, and sync each one's parent so that it survives a crash."""
    missing = [folder for folder in (path, *path.parents) if not folder.exists()]
    for folder in reversed(missing):
        folder.mkdir(PRIVATE_FOLDER if folder == path else 0o777, exist_ok=True)
        sync_folder(folder.parent)


def _make_folder(name: str, parent: int) -> None:
    try:
        os.mkdir(name, PRIVATE_FOLDER, dir_fd=parent)
    except FileExistsError:
        return
    sync_file(parent)


def _unlink_if_exists(name: str, folder: int) -> None:
    try:
        os.unlink(name, dir_fd=folder)
    except FileNotFoundError:
        return


def _walk_files(folder: int, prefix: str) -> Iterator[FileInfo]:
    """Yield the files under an open folder recursively, with `prefix` before their names."""
    with os.scandir(folder) as entries:
        listed = list(entries)
    for entry in listed:
        try:
            if entry.is_dir(follow_symlinks=False):
                inner = os.open(entry.name, _FOLDER, dir_fd=folder)
                try:
                    yield from _walk_files(inner, f"{prefix}{entry.name}/")
                finally:
                    os.close(inner)
            elif entry.is_file(follow_symlinks=False):
                status = entry.stat(follow_symlinks=False)
                name = f"{prefix}{entry.name}"
                yield FileInfo(name, status.st_size)
        except FileNotFoundError:  # deleted since the listing
            continue
