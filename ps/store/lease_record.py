"""Lease records: who holds a store's lease, under which fencing token, and until when.

A record is the file claims/gTOKEN.claim (ps.store.names). Only the newest record, which has the
highest fencing token, can be in force. Reading records needs no lease.
"""

from __future__ import annotations

import os
import secrets
import socket
from dataclasses import dataclass
from pathlib import Path
from typing import TYPE_CHECKING, Literal

from trilith.base.errors import CorruptFileError, FileMissingError
from trilith.ps.store.envelope import Kind, open_record, seal_record
from trilith.ps.store.fields import Fields
from trilith.ps.store.names import LEASES, fencing_token_of, lease_name

if TYPE_CHECKING:
    from trilith.ps.store.location import Location

# The lock of a local store as a process finds it that tries to take it. free: it got the lock; held:
# another process has it; unknown: the store has no locks, or nobody tried.
LockState = Literal["free", "held", "unknown"]

_PROC = Path("/proc")
# Fields of /proc/PID/stat, counted after the program's name, which may hold spaces and parentheses.
_STATE, _START_TICKS = 0, 19
# Ends the nonce of a process that is replaced if it dies. A field of its own would make the record look damaged, and so the
# store free, to processes of an earlier release.
_REPLACED = "-replaced"


@dataclass(frozen=True, slots=True)
class LeaseHolder:
    """The process that holds a lease, or held it.

    who: the job's name, for people. boot, namespace: its kernel and its process namespace; empty if
    the system does not say. started: clock ticks from boot to its start; pid and started together
    are never reused. nonce: drawn anew for every holder, so that a process recognises its own
    lease. admin: address of its admin service, if it has one.
    """

    who: str
    host: str
    pid: int
    boot: str
    namespace: str
    started: int
    nonce: str
    admin: str | None = None

    @staticmethod
    def of_this_process(
        who: str, admin: str | None = None, *, is_replaced: bool = False
    ) -> LeaseHolder:
        """This process, with a new nonce at every call. is_replaced: see the property."""
        boot, namespace = _kernel()
        return LeaseHolder(
            who=who,
            host=socket.gethostname(),
            pid=os.getpid(),
            boot=boot,
            namespace=namespace,
            started=_start_ticks(os.getpid()) or 0,
            nonce=secrets.token_hex(8) + (_REPLACED if is_replaced else ""),
            admin=admin,
        )

    @property
    def is_replaced(self) -> bool:
        """Whether another process takes over if this one dies, as on a cluster."""
        return self.nonce.endswith(_REPLACED)

    def is_on_this_kernel(self) -> bool:
        """Whether it ran on this machine since the last boot, perhaps in another container."""
        return bool(self.boot) and self.boot == _kernel()[0]

    def is_running(self) -> bool | None:
        """Whether the process is alive; None if that cannot be seen from this process."""
        if not self.boot or not self.namespace or (self.boot, self.namespace) != _kernel():
            return None
        return _start_ticks(self.pid) == self.started

    def __str__(self) -> str:
        admin = f", admin service at {self.admin}" if self.admin else ""
        return f"{self.who} (process {self.pid} on {self.host}{admin})"


@dataclass(frozen=True, slots=True)
class LeaseRecord:
    """What a lease's file says.

    The lease expires lease_us after renewed_us, the holder's last renewal. locked: the holder also
    has the lock of a local store. released: the holder gave the lease up.
    """

    fencing_token: int
    holder: LeaseHolder
    taken_us: int
    renewed_us: int
    lease_us: int
    locked: bool = False
    released: bool = False

    def is_in_force(self, now_us: int, *, lock: LockState = "unknown") -> bool:
        """Whether the holder may still write.

        On one kernel the lock decides, whatever the age of the record: a full disk or a stopped
        process keeps the holder from renewing, not from writing later. Without a lock, or on
        another machine, the lease ends when it expires. A process known to be dead holds nothing.
        """
        if self.released:
            return False
        is_running = self.holder.is_running()
        if self.locked and self.holder.is_on_this_kernel():
            if lock == "free" or is_running is False:
                return False
            if lock == "held" or is_running:
                return True
        return is_running is not False and now_us < self.renewed_us + self.lease_us


def read_leases(location: Location) -> list[LeaseRecord]:
    """Every readable lease record, oldest first. Raises StoreUnavailableError."""
    found = []
    for fencing_token in fencing_tokens(location):
        record = read_lease(location, fencing_token)
        if record is not None:
            found.append(record)
    return found


def lease_in_force(location: Location, now_us: int) -> LeaseRecord | None:
    """The lease of the process that writes to the store now, as far as this process can see.

    Raises StoreUnavailableError.
    """
    _, record = newest_lease(location)
    return record if record is not None and record.is_in_force(now_us) else None


def newest_lease(location: Location) -> tuple[int, LeaseRecord | None]:
    """The highest fencing token (0: none) and its record.

    The record is None if it is damaged: it is not in force, and its writer is fenced by the next
    one. Raises StoreUnavailableError.
    """
    fencing_token = max(fencing_tokens(location), default=0)
    return fencing_token, read_lease(location, fencing_token) if fencing_token else None


def fencing_tokens(location: Location) -> list[int]:
    """The fencing tokens of all lease records, damaged ones included, ascending."""
    found = (fencing_token_of(info.name) for info in location.list(LEASES))
    return sorted(fencing_token for fencing_token in found if fencing_token is not None)


def read_lease(location: Location, fencing_token: int) -> LeaseRecord | None:
    """One record; None if it is missing, damaged or another's."""
    name = lease_name(fencing_token)
    try:
        record = decode_lease(location.read(name), name)
    except (CorruptFileError, FileMissingError):
        return None
    return record if record.fencing_token == fencing_token else None


def check_lease_file(location: Location, name: str) -> None:
    """Read one lease's file and verify it; for ps.store.verify.

    Raises CorruptFileError, ForeignFileError, FileMissingError, StoreUnavailableError.
    """
    record = decode_lease(location.read(name), name)
    if record.fencing_token != fencing_token_of(name):
        raise CorruptFileError(name, f"holds the lease of fencing token {record.fencing_token}")


def encode_lease(record: LeaseRecord) -> bytes:
    holder = record.holder
    return seal_record(
        Kind.LEASE,
        [
            record.fencing_token,
            [
                holder.who,
                holder.host,
                holder.pid,
                holder.boot,
                holder.namespace,
                holder.started,
                holder.nonce,
                holder.admin,
            ],
            record.taken_us,
            record.renewed_us,
            record.lease_us,
            record.locked,
            record.released,
        ],
    )


def decode_lease(data: bytes, name: str) -> LeaseRecord:
    """The record in `data`, from the file `name`. Raises CorruptFileError, ForeignFileError."""
    fields = Fields(name, open_record(Kind.LEASE, data, name), "lease", 7)
    fencing_token = fields.integer()
    who = fields.inner("holder", 8)
    return LeaseRecord(
        fencing_token=fencing_token,
        holder=LeaseHolder(
            who=who.text(),
            host=who.text(),
            pid=who.integer(),
            boot=who.text(),
            namespace=who.text(),
            started=who.integer(),
            nonce=who.text(),
            admin=who.optional_text(),
        ),
        taken_us=fields.time_us(),
        renewed_us=fields.time_us(),
        lease_us=fields.integer(),
        locked=fields.flag(),
        released=fields.flag(),
    )


def _kernel() -> tuple[str, str]:
    """(boot id, process namespace); empty strings on a system without /proc."""
    try:
        boot = (_PROC / "sys/kernel/random/boot_id").read_text().strip()
        return boot, str((_PROC / "self/ns/pid").readlink())
    except OSError:
        return "", ""


def _start_ticks(pid: int) -> int | None:
    """When a living process was started; None if there is no process of that number."""
    try:
        fields = (_PROC / str(pid) / "stat").read_bytes().rpartition(b")")[2].split()
    except OSError:
        return None
    # A zombie holds nothing any more.
    return None if fields[_STATE] in {b"Z", b"X"} else int(fields[_START_TICKS])
