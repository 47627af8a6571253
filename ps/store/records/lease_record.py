"""Lease records, which state which process may write to a store, under which fencing token, and until when.

Each is a file claims/gTOKEN.claim (ps.store.names). Only the record with the highest token can be valid.
Reading records needs no lease.
"""

from __future__ import annotations

import os
import secrets
import socket
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Literal

from trilith.base.errors import CorruptFileError, FileMissingError
from trilith.base.system import boot_and_namespace_ids, is_process_alive, process_start_ticks
from trilith.ps.block.fields import FieldReader
from trilith.ps.store.formats.envelope import FileKind, decode_record, encode_record
from trilith.ps.store.names import LEASES, lease_name, parse_fencing_token

if TYPE_CHECKING:
    from trilith.ps.store.location import Location

# The result of trying a local store's lock. "free" means that it was acquired, "held" that another process
# has it, and "unknown" that the store has no locks or the lock was not tried.
LockState = Literal["free", "held", "unknown"]

# The nonce suffix of a process that is replaced if it dies. A separate field would make earlier releases
# treat the record as corrupt, and so the store as free.
_REPLACED = "-replaced"


@dataclass(frozen=True, slots=True)
class LeaseHolder:
    """The identity of a process that holds or held a lease.

    who: The job's name.
    boot, namespace: The boot ID and PID namespace, or "" if unavailable.
    started: The start time in clock ticks since boot, which makes the PID unique.
    nonce: A random ID by which a process recognizes its own lease. Only readers of the store know it, so it is also
        the secret of the process's admin service (cluster.admin.secret). Never print it.
    admin: Its admin service's address, if any.
    """

    who: str
    host: str
    pid: int
    boot: str
    namespace: str
    started: int
    nonce: str = field(repr=False)
    admin: str | None = None

    @staticmethod
    def for_this_process(
        who: str, admin: str | None = None, *, is_replaced: bool = False
    ) -> LeaseHolder:
        """Describe this process, with a new nonce on every call."""
        boot, namespace = boot_and_namespace_ids()
        return LeaseHolder(
            who=who,
            host=socket.gethostname(),
            pid=os.getpid(),
            boot=boot,
            namespace=namespace,
            started=process_start_ticks(os.getpid()) or 0,
            nonce=secrets.token_hex(16) + (_REPLACED if is_replaced else ""),
            admin=admin,
        )

    @property
    def is_replaced_on_failure(self) -> bool:
        """Whether another process takes over if this one dies, as on a cluster."""
        return self.nonce.endswith(_REPLACED)

    def is_same_machine_and_boot(self) -> bool:
        """Return whether the holder ran on this machine since the last boot, possibly in another container."""
        return bool(self.boot) and self.boot == boot_and_namespace_ids()[0]

    def is_running(self) -> bool | None:
        """Return whether the holder is alive, or None if this process cannot tell."""
        # A PID has a meaning only within one boot and one PID namespace.
        pid_scope = (self.boot, self.namespace)
        if not all(pid_scope) or pid_scope != boot_and_namespace_ids():
            return None
        return is_process_alive(self.pid, self.started)

    def __str__(self) -> str:
        admin = f", admin service at {self.admin}" if self.admin else ""
        return f"{self.who} (process {self.pid} on {self.host}{admin})"


@dataclass(frozen=True, slots=True)
class LeaseRecord:
    """The contents of a lease file. The lease expires lease_us after its last renewal, renewed_us.

    locked: Whether the holder also has a local store's lock.
    released: Whether it has given up the lease.
    """

    fencing_token: int
    holder: LeaseHolder
    taken_us: int
    renewed_us: int
    lease_us: int
    locked: bool = False
    released: bool = False

    def is_valid(self, now_us: int, *, lock: LockState = "unknown") -> bool:
        """Return whether the lease is still valid, so that its holder may write.

        A released lease or a dead holder makes it invalid. On the same machine, the store's file lock
        decides, even if renewals have stopped. Otherwise the lease is valid until it expires.
        """
        if self.released:
            return False
        is_running = self.holder.is_running()
        if is_running is False:  # None means that this process cannot tell
            return False

        if self.locked and self.holder.is_same_machine_and_boot():
            if lock == "free":
                return False
            if lock == "held" or is_running:
                return True
        return now_us < self.renewed_us + self.lease_us


def read_leases(location: Location) -> list[LeaseRecord]:
    """Return every readable lease record, oldest first. Raises StoreUnavailableError."""
    records = []
    for fencing_token in fencing_tokens(location):
        record = read_lease(location, fencing_token)
        if record is not None:
            records.append(record)
    return records


def active_lease(location: Location, now_us: int) -> LeaseRecord | None:
    """Return the lease of the store's current writer, if one is visible. Raises StoreUnavailableError."""
    _, record = newest_lease(location)
    return record if record is not None and record.is_valid(now_us) else None


def newest_lease(location: Location) -> tuple[int, LeaseRecord | None]:
    """Return the highest fencing token, or 0, and its lease record, or None if that is corrupt.

    Raises StoreUnavailableError.
    """
    fencing_token = max(fencing_tokens(location), default=0)
    record = read_lease(location, fencing_token) if fencing_token else None
    return fencing_token, record


def fencing_tokens(location: Location) -> list[int]:
    """Return the fencing tokens of all lease records in ascending order, including corrupt records."""
    tokens = (parse_fencing_token(info.name) for info in location.list(LEASES))
    return sorted(fencing_token for fencing_token in tokens if fencing_token is not None)


def read_lease(location: Location, fencing_token: int) -> LeaseRecord | None:
    """Return a token's lease record, or None if it is missing, corrupt or has another token."""
    name = lease_name(fencing_token)
    try:
        record = decode_lease(location.read(name), name)
    except CorruptFileError, FileMissingError:
        return None
    return record if record.fencing_token == fencing_token else None


def check_lease_file(location: Location, name: str) -> None:
    """Verify one lock (lease) file of a checkpoint store. Raises a StoreError if it is unusable."""
    record = decode_lease(location.read(name), name)
    if record.fencing_token != parse_fencing_token(name):
        raise CorruptFileError(
            name,
            f"the file is corrupt: it holds lease number {record.fencing_token}, which its name "
            "does not match",
        )


def encode_lease(record: LeaseRecord) -> bytes:
    holder = record.holder
    return encode_record(
        FileKind.LEASE,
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
    """Parse the lease file `name`. Raises CorruptFileError or ForeignFileError."""
    fields = FieldReader(name, decode_record(FileKind.LEASE, data, name), "lease", 7)
    fencing_token = fields.read_int()
    holder = fields.read_nested("holder", 8)
    # Each call reads the next field, so the arguments must stay in the order of encode_lease().
    return LeaseRecord(
        fencing_token=fencing_token,
        holder=LeaseHolder(
            who=holder.read_str(),
            host=holder.read_str(),
            pid=holder.read_int(),
            boot=holder.read_str(),
            namespace=holder.read_str(),
            started=holder.read_int(),
            nonce=holder.read_str(),
            admin=holder.read_optional_str(),
        ),
        taken_us=fields.read_time_us(),
        renewed_us=fields.read_time_us(),
        lease_us=fields.read_int(),
        locked=fields.read_bool(),
        released=fields.read_bool(),
    )
