"""The lease of a store: the right to write to it, held by one process at a time.

Who holds it: the process whose record (ps.store.lease_record) has the highest fencing token. Every
block and manifest that a holder writes bears its token as the generation.

End: a lease ends when it is released or when its process is seen to be dead. Where neither can be
seen (another machine, a store without locks) it ends when it has not been renewed for its length.
Renewal: writing a manifest renews the lease.

Fencing: a new holder creates the record of the next token exclusively, and the old holder checks
for a higher token before and after it writes. A process that was thought dead and wakes up finds
the higher token and stops; whatever it still writes bears the older token and is never taken as the
newest.
"""

from __future__ import annotations

import errno
import fcntl
import os
import threading
from dataclasses import replace
from typing import TYPE_CHECKING, Self

from trilith.base.errors import (
    CorruptFileError,
    FencedError,
    FileMissingError,
    StoreError,
    StoreInUseError,
    StoreUnavailableError,
)
from trilith.ps.store.identity import ensure_identity
from trilith.ps.store.lease_record import (
    LeaseRecord,
    decode_lease,
    encode_lease,
    fencing_tokens,
    newest_lease,
    read_lease,
)
from trilith.ps.store.local import LocalLocation
from trilith.ps.store.names import LOCK, lease_name

if TYPE_CHECKING:
    from collections.abc import Callable

    from trilith.base.clock import Clock
    from trilith.ps.store.lease_record import LeaseHolder, LockState
    from trilith.ps.store.location import Location

# How long a job's lease holds without renewal, for processes that cannot see whether it is alive.
LEASE_S = 60.0

_MICROSECONDS = 1_000_000
# Attempts to create the next record; each failure means that another process was faster.
_ATTEMPTS = 16
# A lease is renewed once 1 / _RENEWALS_PER_LEASE of its length has passed: on other machines nothing else says that its
# holder lives.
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
    """Become the store's writer:

    1. refuse a store of another version; make the folder a store if it is none yet
    2. take the lock if the store is local: success proves that its last owner is gone
    3. read the newest lease; stop if it is in force, unless this is a takeover; then stop if this process has been replaced
    4. create the record of the next fencing token, exclusively; if another was faster, go back to 3
    5. read the records again: ours is the newest, and still ours

    A crash after 4 leaves a lease whose process is dead. lease_s: how long the lease holds without
    renewal, for those who cannot see whether its process lives. above: the fencing token must exceed this, even if no lease had it
    (Catalog.newest_cursor()). is_current: returns False once a successor of this process may have been started. It is asked
    between reading and writing, so a successor's lease either makes step 4 or 5 fail, or comes later and wins.

    Raises StoreInUseError, naming the holder; ForeignFileError, StoreUnavailableError.
    """
    ensure_identity(location, clock.now_us())  # 1
    lock, lock_state = _StoreLock.try_take(location)  # 2
    try:
        return _next_lease(
            location, holder, clock, lease_s, takeover, above, is_current, lock, lock_state
        )
    except BaseException:
        if lock is not None:
            lock.release()
        raise


def current_holder(location: Location, now_us: int) -> LeaseHolder | None:
    """Who keeps acquire_lease() from succeeding now; None: nobody. Writes no lease. Raises StoreUnavailableError."""
    _, record = newest_lease(location)
    if record is None or record.released:
        return None
    lock, lock_state = _StoreLock.try_take(location)
    if lock is not None:
        lock.release()
    return record.holder if record.is_in_force(now_us, lock=lock_state) else None


def _next_lease(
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
    """Steps 3 to 5 of acquire_lease(). The lease owns the lock, if there is one."""
    for _ in range(_ATTEMPTS):
        newest, record = newest_lease(location)  # 3
        is_ours = record is not None and record.holder.nonce == holder.nonce
        now_us = clock.now_us()
        if (
            record is not None
            and not is_ours
            and not takeover
            and record.is_in_force(now_us, lock=lock_state)
        ):
            raise StoreInUseError(location.url, str(record.holder))
        if is_current is not None and not is_current():
            raise StoreInUseError(location.url, f"the successor of {holder}")
        own = LeaseRecord(
            fencing_token=max(newest, above) + 1,
            holder=holder,
            taken_us=now_us,
            renewed_us=now_us,
            lease_us=int(lease_s * _MICROSECONDS),
            locked=lock is not None,
        )
        if not location.create(lease_name(own.fencing_token), encode_lease(own)):  # 4
            continue
        lease = Lease(location, own, clock, lock)
        try:
            lease.check()  # 5
        except FencedError as error:
            raise StoreInUseError(location.url, _newest_holder(location)) from error
        return lease
    raise StoreUnavailableError(
        f"store {location.url}: {_ATTEMPTS} other processes took its lease one after the other; find "
        "out what starts them"
    )


class Lease:
    """The right to write to a store, until another process takes it. Owned by one thread."""

    def __init__(
        self, location: Location, record: LeaseRecord, clock: Clock, lock: _StoreLock | None
    ) -> None:
        self._location = location
        self._record = record
        self._clock = clock
        self._lock = lock
        # The last token that advance() tried to take. Its record may exist although the store reported an error.
        self._attempted_token = record.fencing_token

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.release()

    @property
    def fencing_token(self) -> int:
        """The generation that this writer's blocks and manifests bear."""
        return self._record.fencing_token

    def check(self) -> None:
        """Make sure that no other process has taken the lease.

        Raises FencedError, StoreError if the lease's file was deleted, StoreUnavailableError.
        """
        own = self.fencing_token
        newest = max(fencing_tokens(self._location), default=0)
        if newest > own:
            is_attempted = newest == self._attempted_token
            record = read_lease(self._location, newest) if is_attempted else None
            if record is None or record.holder.nonce != self._record.holder.nonce:
                raise FencedError(self._location.url, own, newest)
            self._record = record
            return
        name = lease_name(own)
        try:
            found = decode_lease(self._location.read(name), name)
        except CorruptFileError:
            # Damage is no takeover; the next renewal writes the record anew.
            return
        except FileMissingError as error:
            raise StoreError(
                f"{self._location.full_name(name)}, the lease that lets this process write, has "
                "been deleted; start again once the store is in order"
            ) from error
        if found.holder.nonce != self._record.holder.nonce:
            raise FencedError(self._location.url, own, found.fencing_token)

    def renew(self, admin: str | None = None) -> None:
        """Postpone the expiry, and publish the admin service's address if it is new.

        Call it with every manifest, and more often than the lease is long; it writes only once a
        part of the lease has passed. Raises what check() raises.
        """
        now_us = self._clock.now_us()
        holder = self._record.holder
        if admin is not None and admin != holder.admin:
            holder = replace(holder, admin=admin)
        elif now_us - self._record.renewed_us < self._record.lease_us // _RENEWALS_PER_LEASE:
            return
        if self._lock is None:
            # After a takeover the process before may still have had it.
            self._lock, _ = _StoreLock.try_take(self._location)
        locked = self._lock is not None
        self._write(replace(self._record, holder=holder, renewed_us=now_us, locked=locked))

    def release(self) -> None:
        """Give the lease up, so that the next process may take it at once.

        Has no effect if released already, or fenced. Raises StoreUnavailableError; then the lease
        ends by expiry or with its process.
        """
        try:
            if not self._record.released:
                self._write(replace(self._record, released=True, renewed_us=self._clock.now_us()))
        except FencedError:
            return
        finally:
            if self._lock is not None:
                self._lock.release()

    def advance(self) -> int:
        """Take the very next fencing token, so that no other holder can have come in between, and return it.

        Raises FencedError if another process has taken the lease. After StoreUnavailableError the lease is still held,
        under the old token or the new one.
        """
        self.check()
        now_us, token = self._clock.now_us(), self.fencing_token + 1
        record = replace(self._record, fencing_token=token, taken_us=now_us, renewed_us=now_us)
        self._attempted_token = token
        if self._location.create(lease_name(token), encode_lease(record)):
            self._record = record
        self.check()
        if self.fencing_token != token:
            raise StoreUnavailableError(
                f"store {self._location.url} rejected lease {token} but does not list it; try again"
            )
        return token

    def _write(self, record: LeaseRecord) -> None:
        self.check()
        record = replace(record, fencing_token=self.fencing_token)  # check() may have advanced it
        self._location.write(lease_name(record.fencing_token), [encode_lease(record)])
        self._record = record


class StoreLease(Lease):
    """A job's lease for as long as its process lives, through any number of fencing tokens.

    What is written bears the newest token. Safe to use from several threads: a check sees either
    the lease before advance() or the one after.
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
        """Take the first lease. successor: this process replaces one of the same job, dead or not.
        is_current: see acquire_lease.

        Raises StoreInUseError, StoreUnavailableError, ForeignFileError.
        """
        self._renewing = threading.Lock()
        takeover = successor and _is_held_by_the_same_job(location, holder)
        self._newest = acquire_lease(
            location,
            holder,
            clock=clock,
            lease_s=LEASE_S,
            above=above,
            takeover=takeover,
            is_current=is_current,
        )
        self._first_fencing_token = self._newest.fencing_token

    @property
    def fencing_token(self) -> int:
        """The newest lease's."""
        return self._newest.fencing_token

    @property
    def first_fencing_token(self) -> int:
        """The oldest lease's: no file of this process bears a lower generation."""
        return self._first_fencing_token

    def advance(self) -> int:
        """Take the next lease and return its fencing token, which everything bears from now on.

        Raises FencedError if another process has taken it, StoreUnavailableError.
        """
        with self._renewing:
            return self._newest.advance()

    def check(self) -> None:
        with self._renewing:
            self._newest.check()

    def renew(self, admin: str | None = None) -> None:
        with self._renewing:
            self._newest.renew(admin)

    def release(self) -> None:
        with self._renewing:
            self._newest.release()


class _StoreLock:
    """The lock of a local store, held until release() or until the process ends.

    The kernel drops it the moment its owner dies, and not before: whoever gets it knows that its last
    owner is gone, whoever does not, that it lives.
    """

    def __init__(self, fd: int) -> None:
        self._fd: int | None = fd

    @staticmethod
    def try_take(location: Location) -> tuple[_StoreLock | None, LockState]:
        """The lock, if it is free; and what was found.

        Raises StoreUnavailableError if the folder has no lock yet and cannot be written.
        """
        if not isinstance(location, LocalLocation):
            return None, "unknown"
        path = location.path / LOCK
        # Created only where it is missing: a full disk must not hide that the store is in use.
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
            # Any other error: a file system without locks.
            return None, "held" if error.errno == errno.EWOULDBLOCK else "unknown"
        return _StoreLock(fd), "free"

    def release(self) -> None:
        """Drop the lock; no effect if dropped already."""
        fd, self._fd = self._fd, None
        if fd is not None:
            os.close(fd)


def _is_held_by_the_same_job(location: Location, holder: LeaseHolder) -> bool:
    """Whether the newest lease is held by a process of the same job.

    Such a process may be on a node that is gone, where nobody can see whether it lives. A process
    that knows it has replaced it need not wait for the expiry. Raises StoreUnavailableError.
    """
    _, record = newest_lease(location)
    return record is not None and record.holder.who == holder.who


def _newest_holder(location: Location) -> str:
    fencing_token, record = newest_lease(location)
    return str(record.holder) if record else f"the process with fencing token {fencing_token}"
