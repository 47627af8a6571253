"""A channel between the processes of one replica: values and open files, each message whole or not at all.

A value travels as a file in memory that the receiver maps, so arrays are copied once, however many processes get them.
Both ends are processes of ours, and nobody else can reach them.
"""

from __future__ import annotations

import mmap
import os
import pickle
import socket
import struct
from array import array
from contextlib import suppress
from typing import TYPE_CHECKING, Any, Self

import numpy as np

if TYPE_CHECKING:
    from collections.abc import Sequence

# The most open files that Linux passes with one message, without that of the value.
MOST_FILES = 252
_ALIGNED_BYTES = 64
# Of Linux: the numbers of a process, its user and its group.
_CREDENTIALS = "3i"


class Parcel:
    """A value in memory, to be sent to any number of processes."""

    def __init__(self, value: object) -> None:
        buffers: list[pickle.PickleBuffer] = []
        head = pickle.dumps(value, protocol=5, buffer_callback=buffers.append)
        parts = [memoryview(head), *(buffer.raw() for buffer in buffers)]
        sizes = np.array([len(parts), *(part.nbytes for part in parts)], dtype=np.int64)
        self.file = os.memfd_create("trilith-parcel", os.MFD_CLOEXEC)
        with open(self.file, "wb", closefd=False) as file:  # it has no path
            file.write(sizes.tobytes())
            for part in parts:
                file.seek(_aligned(file.tell()))
                file.write(part)

    def __del__(self) -> None:
        """Close the file; who has got it keeps the memory."""
        with suppress(AttributeError):
            os.close(self.file)


def _opened(file: int) -> Any:
    """The value of a parcel. Its arrays can be written, which nobody else sees."""
    whole = memoryview(mmap.mmap(file, 0, access=mmap.ACCESS_COPY))
    count = int.from_bytes(whole[:8], "little")
    sizes = np.frombuffer(whole, dtype=np.int64, count=count, offset=8)
    at, parts = 8 * (1 + count), []
    for size in sizes.tolist():
        at = _aligned(at)
        parts.append(whole[at : at + size])
        at += size
    return pickle.loads(parts[0], buffers=parts[1:])  # noqa: S301  # from a process of ours


def _aligned(at: int) -> int:
    return -(-at // _ALIGNED_BYTES) * _ALIGNED_BYTES


def maker_of(end: socket.socket) -> int:
    """The number of the process that made the pair of sockets of this one, or that listened for it."""
    size = struct.calcsize(_CREDENTIALS)
    pid: int = struct.unpack(
        _CREDENTIALS, end.getsockopt(socket.SOL_SOCKET, socket.SO_PEERCRED, size)
    )[0]
    return pid


class ProcessChannel:
    """One end of a channel. Any thread may send; one at a time may receive."""

    def __init__(self, end: socket.socket) -> None:
        """end: of a pair of sockets that keep messages apart; it is closed with the channel."""
        self._end = end

    @classmethod
    def pair(cls) -> tuple[Self, socket.socket]:
        """A channel, and the end of it that another process is to get."""
        ours, theirs = socket.socketpair(socket.AF_UNIX, socket.SOCK_SEQPACKET)
        return cls(ours), theirs

    @property
    def maker(self) -> int:
        """The number of the process that made the channel, whoever has its ends."""
        return maker_of(self._end)

    def send(self, value: object, files: Sequence[int] = (), *, wait: bool = True) -> bool:
        """Send a value or Parcel, and open files; False if the other end reads too slowly, unless told to wait.

        Raises OSError once the other process has gone.
        """
        parcel = value if isinstance(value, Parcel) else Parcel(value)
        flags = socket.MSG_NOSIGNAL | (0 if wait else socket.MSG_DONTWAIT)
        try:
            rights = array("i", [parcel.file, *files])
            # Not socket.send_fds, which ignores flags.
            self._end.sendmsg([b"\0"], [(socket.SOL_SOCKET, socket.SCM_RIGHTS, rights)], flags)
        except BlockingIOError:
            return False
        return True

    def receive(self) -> tuple[Any, list[int]]:
        """The next message; its files are the caller's to close. Raises EOFError once the other process has gone."""
        try:
            said, files, _, _ = socket.recv_fds(
                self._end, 1, MOST_FILES + 1, socket.MSG_CMSG_CLOEXEC
            )
        except ConnectionError as error:
            raise EOFError from error
        if not said:
            raise EOFError
        parcel, *others = files
        try:
            return _opened(parcel), others
        finally:
            os.close(parcel)

    def leave(self) -> None:
        """Close this process's copy of the end; a process that it was forked from keeps its own."""
        self._end.close()

    def end(self) -> None:
        """End the channel for all; both sides stop receiving."""
        with suppress(OSError):
            self._end.shutdown(socket.SHUT_RDWR)
        self._end.close()
