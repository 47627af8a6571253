"""The lease, an expiring lock that lets one process at a time write to a checkpoint store.

The holder is the process whose record (ps.store.records.lease_record) has the highest fencing token. The holder
labels every checkpoint file with that token, and each checkpoint renews the lease.

A lease ends when it is released or its process is seen to be dead. If that cannot be seen, on another machine
or in a store without locks, the lease expires unless it is renewed.

A new holder creates the next token's record exclusively, and every holder checks for a higher token before
and after it writes. A process that was presumed dead therefore stops when it wakes up, and anything it still
writes has an older token and never counts as the newest.

The *lease* is that record. The *file lock* is an flock that the holder of a local store also takes, only to show that it
is alive.
"""

from __future__ import annotations

import errno
import fcntl
import os
import threading
from dataclasses import replace
from typing import TYPE_CHECKING, Self

from trilith.base.crash_points import crash_point
from trilith.base.errors import (
    CorruptFileError,
    FencedError,
    FileMissingError,
    StoreError,
    StoreInUseError,
    StoreUnavailableError,
)
from trilith.ps.store.backends.local import LocalLocation
from trilith.ps.store.names import LOCK, lease_name
from trilith.ps.store.records.identity import ensure_identity
from trilith.ps.store.records.lease_record import (
    LeaseRecord,
    decode_lease,
    encode_lease,
    fencing_tokens,
    newest_lease,
    read_lease,
)

if TYPE_CHECKING:
    from collections.abc import Callable

    from trilith.base.clock import Clock
    from trilith.ps.store.location import Location
    from trilith.ps.store.records.lease_record import LeaseHolder, LockState

# How long a lease lasts without renewal, for processes that cannot see whether its holder is alive.
LEASE_S = 60.0

_MICROSECONDS = 1_000_000
# The attempts to create the next record. Each failure means that another process was faster.
_ATTEMPTS = 16
# A lease is renewed up to this many times within its duration. Other machines have no other sign of life.
_RENEWALS_PER_LEASE = 15


def acquire_lease(
    location: Location,
    holder: LeaseHolder,
    *,
    clock: Clock,
    lease_s: float,
    takeover: bool = False,
    above: int = 0,
    is_current: Callable[[], bool] | None = None,
) -> Lease:
    """Become the store's only writer.

    1. Reject a store of another version, or initialize a new one.
    2. Try to take a local store's lock. Success proves that its last owner is gone.
    3. Read the newest lease. Fail if it is valid and `takeover` is not set, or if this process was replaced.
    4. Create the next fencing token's record exclusively. If another process was faster, go back to 3.
    5. Check that this record is still the newest and still belongs to this process.

    A crash after step 4 leaves a lease whose process is dead. Raises StoreInUseError, ForeignFileError or
    StoreUnavailableError.

    lease_s: The lease's duration.
    takeover: Whether to replace a holder whose lease is still valid.
    above: A value that the token must exceed (CheckpointCatalog.newest_cursor()).
    is_current: Returns False once a successor may have been started. It is called between steps 3 and 4, so a
        successor's lease either makes step 4 or 5 fail, or comes later and wins.
    """
    crash_point("lease.ensure_identity")
    ensure_identity(location, clock.now_us())
    crash_point("lease.lock")
    lock, lock_state = _StoreLock.try_acquire(location)
    try:
        return _claim_next_lease(
            location, holder, clock, lease_s, takeover, above, is_current, lock, lock_state
        )
    except BaseException:
        if lock is not None:
            lock.release()
        raise


def current_holder(location: Location, now_us: int) -> LeaseHolder | None:
    """Return the process that holds the store's lease, or None. Raises StoreUnavailableError."""
    _, record = newest_lease(location)
    if record is None or record.released:
        return None
    # The file lock is tried only to see whether the holder is alive.
    lock, lock_state = _StoreLock.try_acquire(location)
    if lock is not None:
        lock.release()
    return record.holder if record.is_valid(now_us, lock=lock_state) else None


def _claim_next_lease(
    location: Location,
    holder: LeaseHolder,
    clock: Clock,
    lease_s: float,
    takeover: bool,
    above: int,
    is_current: Callable[[], bool] | None,
    lock: _StoreLock | None,
    lock_state: LockState,
) -> Lease:
    """Run steps 3 to 5 of acquire_lease(). `lock` and `lock_state` are the result of step 2."""
    for _ in range(_ATTEMPTS):
        crash_point("lease.read")
        newest_token, record = newest_lease(location)
        # The nonce is a random ID by which a process recognizes its own records.
        is_ours = record is not None and record.holder.nonce == holder.nonce
        now_us = clock.now_us()
        may_replace = is_ours or takeover
        if record is not None and not may_replace and record.is_valid(now_us, lock=lock_state):
            raise StoreInUseError(location.url, str(record.holder))
        if is_current is not None and not is_current():
            raise StoreInUseError(location.url, f"the successor of {holder}")

        claim = LeaseRecord(
            fencing_token=max(newest_token, above) + 1,
            holder=holder,
            taken_us=now_us,
            renewed_us=now_us,
            lease_us=int(lease_s * _MICROSECONDS),
            locked=lock is not None,
        )
        crash_point("lease.create")
        if not location.create(lease_name(claim.fencing_token), encode_lease(claim)):
            continue

        lease = Lease(location, claim, clock, lock)
        try:
            crash_point("lease.check")
            lease.check()
        except FencedError as error:
            raise StoreInUseError(location.url, _describe_newest_holder(location)) from error
        return lease
    raise StoreUnavailableError(
        f"cannot lock store {location.url}: {_ATTEMPTS} other processes in a row locked it first; stop "
        "whatever keeps starting them"
    )


class Lease:
    """The right to write to a store until another process takes it over. Not thread-safe."""

    def __init__(
        self, location: Location, record: LeaseRecord, clock: Clock, lock: _StoreLock | None
    ) -> None:
        self._location = location
        self._record = record
        self._clock = clock
        self._lock = lock
        # The last token that next_fencing_token() tried to take. Its record may exist although the store reported an error.
        self._attempted_token = record.fencing_token

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.release()

    @property
    def fencing_token(self) -> int:
        """The lease's fencing token, which labels every checkpoint file that this process writes."""
        return self._record.fencing_token

    def check(self) -> None:
        """Raise FencedError if another process has taken the lease.

        If the newest record is this process's own, from an interrupted next_fencing_token(), the lease adopts its token.
        Also raises StoreError if the lease file was deleted, or StoreUnavailableError.
        """
        token = self.fencing_token
        newest = max(fencing_tokens(self._location), default=0)
        if newest > token:
            # The newer lease may be this process's own, from a write whose response was lost.
            is_attempted = newest == self._attempted_token
            record = read_lease(self._location, newest) if is_attempted else None
            if record is None or record.holder.nonce != self._record.holder.nonce:
                raise FencedError(self._location.url, token, newest)
            self._record = record
            return

        # No token is higher, but another process may have overwritten this token's record.
        name = lease_name(token)
        try:
            stored = decode_lease(self._location.read(name), name)
        except CorruptFileError:
            # Corruption is not a takeover. The next renewal rewrites the record.
            return
        except FileMissingError as error:
            raise StoreError(
                f"the lease file {self._location.full_name(name)} has been deleted, so this process may "
                "no longer write; check the store and restart the job"
            ) from error
        if stored.holder.nonce != self._record.holder.nonce:
            raise FencedError(self._location.url, token, stored.fencing_token)

    def renew(self, admin: str | None = None) -> None:
        """Extend the lease, and record the admin service's address in it if that changed.

        Call this often, including at every checkpoint. It writes only when a renewal is due, and raises the
        same errors as check().
        """
        now_us = self._clock.now_us()
        holder = self._record.holder
        is_due = now_us - self._record.renewed_us >= self._record.lease_us // _RENEWALS_PER_LEASE
        has_new_address = admin is not None and admin != holder.admin
        if not (is_due or has_new_address):
            return
        if has_new_address:
            holder = replace(holder, admin=admin)

        if self._lock is None:
            # At a takeover, the previous process may still have held the file lock.
            self._lock, _ = _StoreLock.try_acquire(self._location)
        locked = self._lock is not None
        self._write(replace(self._record, holder=holder, renewed_us=now_us, locked=locked))

    def release(self) -> None:
        """Release the lease so that another process can take it immediately. Idempotent.

        This has no effect if the lease was taken over. After StoreUnavailableError, the lease ends by expiry
        or when the process exits.
        """
        try:
            if not self._record.released:
                self._write(replace(self._record, released=True, renewed_us=self._clock.now_us()))
        except FencedError:
            return
        finally:
            if self._lock is not None:
                self._lock.release()

    def next_fencing_token(self) -> int:
        """Increment the lease's fencing token, and return the new token.

        Raises FencedError if another process has taken the lease. After StoreUnavailableError, the lease is
        still held under the old or the new token.
        """
        self.check()
        now_us = self._clock.now_us()
        token = self.fencing_token + 1
        record = replace(self._record, fencing_token=token, taken_us=now_us, renewed_us=now_us)
        self._attempted_token = token
        if self._location.create(lease_name(token), encode_lease(record)):
            self._record = record
        self.check()
        if self.fencing_token != token:
            raise StoreUnavailableError(
                f"store {self._location.url} rejected the new lock file (lease {token}) but does not "
                "list it; try again"
            )
        return token

    def _write(self, record: LeaseRecord) -> None:
        self.check()
        record = replace(record, fencing_token=self.fencing_token)  # check() may have advanced it
        self._location.write(lease_name(record.fencing_token), [encode_lease(record)])
        self._record = record


class StoreLease(Lease):
    """A thread-safe lease of a checkpoint store, which a job holds for as long as its process runs.

    It forwards every call to an ordinary Lease, `_newest`, under `_renew_lock`. It inherits from Lease only for the type
    and the context manager, so it does not call the base constructor.
    """

    def __init__(
        self,
        location: Location,
        holder: LeaseHolder,
        clock: Clock,
        above: int = 0,
        *,
        successor: bool = False,
        is_current: Callable[[], bool] | None = None,
    ) -> None:
        """Acquire the lease, raising the same errors as acquire_lease().

        successor: Take over from a process of the same job, even a live one.
        above, is_current: See acquire_lease().
        """
        self._renew_lock = threading.Lock()
        takeover = successor and _is_held_by_same_job(location, holder)
        self._newest = acquire_lease(
            location,
            holder,
            clock=clock,
            lease_s=LEASE_S,
            above=above,
            takeover=takeover,
            is_current=is_current,
        )
        # The token at which this process acquired the lease. None of its files has a lower token.
        self.first_fencing_token = self._newest.fencing_token

    @property
    def fencing_token(self) -> int:
        return self._newest.fencing_token

    def next_fencing_token(self) -> int:
        """Take and return the next fencing token for writes. Raises FencedError or StoreUnavailableError."""
        with self._renew_lock:
            return self._newest.next_fencing_token()

    def check(self) -> None:
        with self._renew_lock:
            self._newest.check()

    def renew(self, admin: str | None = None) -> None:
        with self._renew_lock:
            self._newest.renew(admin)

    def release(self) -> None:
        with self._renew_lock:
            self._newest.release()


class _StoreLock:
    """The file lock of a local store, held until release() or process exit.

    The kernel drops it exactly when its owner dies, so trying to take it shows whether the owner is alive.
    """

    def __init__(self, fd: int) -> None:
        self._fd: int | None = fd

    @staticmethod
    def try_acquire(location: Location) -> tuple[_StoreLock | None, LockState]:
        """Try to lock a local store. Return the lock or None, and whether it was free, held or unknown.

        Raises StoreUnavailableError if the lock file is missing and cannot be created.
        """
        if not isinstance(location, LocalLocation):
            return None, "unknown"
        path = location.path / LOCK
        # Create the file only if it is missing, so that a full disk does not hide that the store is in use.
        if not path.exists():
            location.create(LOCK, b"")

        try:
            fd = os.open(path, os.O_RDWR | os.O_NOFOLLOW)
        except OSError:
            return None, "unknown"
        try:
            fcntl.flock(fd, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except OSError as error:
            os.close(fd)
            # Any other error means that the file system has no locks.
            return None, "held" if error.errno == errno.EWOULDBLOCK else "unknown"
        return _StoreLock(fd), "free"

    def release(self) -> None:
        """Release the lock. Safe to call twice."""
        fd = self._fd
        self._fd = None
        if fd is not None:
            os.close(fd)


def _is_held_by_same_job(location: Location, holder: LeaseHolder) -> bool:
    """Return whether the store's last writer is a process of the same job. Raises StoreUnavailableError."""
    _, record = newest_lease(location)
    return record is not None and record.holder.who == holder.who


def _describe_newest_holder(location: Location) -> str:
    fencing_token, record = newest_lease(location)
    return str(record.holder) if record else f"the process with fencing token {fencing_token}"
