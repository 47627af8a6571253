"""A channel that atomically passes values and file descriptors between the processes of one replica.

A value is sent as an in-memory file that the receiver maps, so arrays are copied once for any number of
receivers. Both ends belong to Trilith processes, and no other process can reach them.
Channels use Linux's socket options, so check `base.system.has_memory_files` first.
"""

from __future__ import annotations

import mmap
import os
import pickle
import select
import socket
import struct
from array import array
from contextlib import suppress
from typing import TYPE_CHECKING, Any, Self

import numpy as np

from trilith.base.system import memory_file

if TYPE_CHECKING:
    from collections.abc import Sequence

# Linux's limit on file descriptors per message, minus the one that carries the value.
MOST_FILES = 252
# Each part of a payload starts at a multiple of this offset.
_ALIGNED_BYTES = 64
_INT64_BYTES = 8
# Linux's struct ucred: process, user and group ID.
_CREDENTIALS = "3i"


class SharedPayload:
    """A value serialized to an in-memory file, which can be sent to any number of processes.

    The file has the number of parts and their sizes as int64, and then the aligned parts: the pickle and its arrays.
    """

    def __init__(self, value: object) -> None:
        buffers: list[pickle.PickleBuffer] = []
        head = pickle.dumps(value, protocol=5, buffer_callback=buffers.append)
        parts = [memoryview(head), *(buffer.raw() for buffer in buffers)]
        sizes = np.array([len(parts), *(part.nbytes for part in parts)], dtype=np.int64)

        self.file = memory_file("trilith-parcel")
        with open(self.file, "wb", closefd=False) as file:  # it has no path
            file.write(sizes.tobytes())
            for part in parts:
                file.seek(_align_offset(file.tell()))
                file.write(part)

    def __del__(self) -> None:
        """Close the file. Receivers keep their mappings."""
        with suppress(AttributeError):
            os.close(self.file)


def _load_payload(file: int) -> Any:
    """Deserialize the value in a SharedPayload's file. Arrays are mapped copy-on-write."""
    whole = memoryview(mmap.mmap(file, 0, access=mmap.ACCESS_COPY))
    count = int.from_bytes(whole[:_INT64_BYTES], "little")
    sizes = np.frombuffer(whole, dtype=np.int64, count=count, offset=_INT64_BYTES)

    offset = _INT64_BYTES * (1 + count)
    parts = []
    for size in sizes.tolist():
        offset = _align_offset(offset)
        parts.append(whole[offset : offset + size])
        offset += size
    return pickle.loads(parts[0], buffers=parts[1:])  # noqa: S301  # sent by another Trilith process


def _align_offset(offset: int) -> int:
    """Round an offset up to a multiple of _ALIGNED_BYTES."""
    return -(-offset // _ALIGNED_BYTES) * _ALIGNED_BYTES


def socket_creator_pid(end: socket.socket) -> int:
    """Return the ID of the process that created this socket pair or listened for this connection."""
    size = struct.calcsize(_CREDENTIALS)
    pid: int = struct.unpack(
        _CREDENTIALS, end.getsockopt(socket.SOL_SOCKET, socket.SO_PEERCRED, size)
    )[0]
    return pid


class ProcessChannel:
    """One end of an inter-process channel. Any thread may send, but only one at a time may receive."""

    def __init__(self, end: socket.socket) -> None:
        """Take ownership of one end of a SOCK_SEQPACKET socket pair."""
        self._end = end

    @classmethod
    def pair(cls) -> tuple[Self, socket.socket]:
        """Return a new channel, and the socket to hand to the other process."""
        ours, theirs = socket.socketpair(socket.AF_UNIX, socket.SOCK_SEQPACKET)
        return cls(ours), theirs

    @property
    def creator_pid(self) -> int:
        """The ID of the process that created the channel, regardless of which processes now hold its ends."""
        return socket_creator_pid(self._end)

    def send(self, value: object, files: Sequence[int] = (), *, wait: bool = True) -> bool:
        """Send a value and file descriptors to the other process. Raises OSError if that process has exited.

        If the channel is full and `wait` is False, return False instead of blocking.
        """
        payload = value if isinstance(value, SharedPayload) else SharedPayload(value)
        flags = socket.MSG_NOSIGNAL | (0 if wait else socket.MSG_DONTWAIT)
        try:
            rights = array("i", [payload.file, *files])
            # socket.send_fds() would ignore the flags. The one byte of data lets receive() tell a message from the end.
            self._end.sendmsg([b"\0"], [(socket.SOL_SOCKET, socket.SCM_RIGHTS, rights)], flags)
        except BlockingIOError:
            return False
        return True

    def receive(self) -> tuple[Any, list[int]]:
        """Return the next value and file descriptors (the caller closes them). Raises EOFError if closed."""
        try:
            data, files, _, _ = socket.recv_fds(
                self._end, 1, MOST_FILES + 1, socket.MSG_CMSG_CLOEXEC
            )
        except ConnectionError as error:
            raise EOFError from error
        if not data:
            raise EOFError

        payload, *others = files
        try:
            return _load_payload(payload), others
        finally:
            os.close(payload)

    def wait_closed(self) -> None:
        """Block until the other process has exited or ended the channel. Any thread may call this."""
        poll = select.poll()
        poll.register(self._end, select.POLLRDHUP)
        poll.poll()

    def close_after_fork(self) -> None:
        """Close this process's copy of the socket after a fork. The parent's copy stays open."""
        self._end.close()

    def shutdown(self) -> None:
        """Shut the channel down for all processes, so that both sides stop receiving."""
        with suppress(OSError):
            self._end.shutdown(socket.SHUT_RDWR)
        self._end.close()
