"""The root of all errors, their groups, and the errors of the parameter server.

An error has two base classes. The first names the component that raises it, such as PsError. The second is its
group, which tells the caller what to do. Each error keeps its details as attributes.
"""

from __future__ import annotations

from typing import Any, Self

from trilith.base.redaction import redact_text


class TrilithError(Exception):
    """The base class of all errors that Trilith raises.

    An error can be pickled with its attributes. Credentials in URLs are always redacted from its message.
    """

    def __str__(self) -> str:
        return redact_text(super().__str__())

    def __reduce__(self) -> tuple[Any, ...]:
        """Pickle the class, message and attributes, so that unpickling bypasses __init__."""
        return _revived, (type(self), self.args), self.__dict__


def _revived(kind: type[TrilithError], args: tuple[object, ...]) -> TrilithError:
    return kind.__new__(kind, *args)


class ArgumentError(TrilithError, ValueError):
    """An argument, setting or request is invalid. Correct it, because the same call will fail again."""


class DataError(TrilithError):
    """The input data cannot be read or trained on. Correct the data."""


class OperationalError(TrilithError):
    """A store, a process or the environment has failed. The message explains what to repair."""


class TemporaryError(OperationalError):
    """A store or service is busy or unreachable. The same call may succeed later."""


class PartlyWrittenError(DataError):
    """A broker rejected `rejected` records of an append, and stored the others."""

    def __init__(self, rejected: int, message: str) -> None:
        self.rejected = rejected
        super().__init__(message)


class PsError(TrilithError):
    """The base class of all parameter server errors."""


class SpecError(PsError, ArgumentError):
    """A specification is invalid. The message explains what to change."""


class OptimizerSettingError(SpecError):
    """An optimizer's settings are invalid. `keys` are the settings at fault."""

    def __init__(self, message: str, keys: list[str]) -> None:
        self.keys = keys
        super().__init__(message)


class UnknownTableError(PsError, ArgumentError):
    """A pull or push named a table this shard does not have."""

    def __init__(self, table: str, known: list[str]) -> None:
        self.table = table
        self.known = known
        super().__init__(f"unknown table {table!r}; this shard has {', '.join(known) or 'none'}")


class ShapeError(PsError, ArgumentError):
    """An array has the wrong shape or dtype. No update was applied."""


class NonFiniteGradientError(PsError, DataError):
    """A push contains a NaN, infinite or excessively large gradient. No update was applied."""

    def __init__(self, where: str, limit: float) -> None:
        self.where = where
        self.limit = limit
        super().__init__(
            f"the gradient for {where} is not finite or exceeds {limit:g}, so the whole push was "
            "dropped. Lower the learning rate or check this batch for bad input."
        )


class NonFiniteWeightsError(PsError, DataError):
    """Training diverged, so the model is neither saved nor served."""


class TableFullError(PsError, OperationalError):
    """A table has no room for more rows. No update was applied.

    `capacity_rows` is the table's capacity in one shard. The default message is for a table that fills up in training.
    """

    def __init__(self, table: str, capacity_rows: int, message: str = "") -> None:
        self.table = table
        self.capacity_rows = capacity_rows
        super().__init__(
            message
            or f"table {table!r} is full at {capacity_rows:,} rows in one shard; raise its capacity_rows, "
            "set on_full: evict, or give its features a shorter ttl"
        )

    @classmethod
    def while_loading(
        cls, table: str, capacity_rows: int, *, shards: int = 1, suggests_evict: bool = False
    ) -> Self:
        """Return the error for stored rows that do not fit into one of `shards` shards."""
        message = f"table {table!r} has room for {capacity_rows:,} rows"
        if shards > 1:
            message += (
                f" in each of {shards} shards, but the stored model has more for one of them, as IDs never "
                "divide quite evenly"
            )
        else:
            message += ", but the stored model has more"
        message += "; raise its capacity_rows"
        if suggests_evict:
            message += ", or set on_full: evict to drop the excess"
        return cls(table, capacity_rows, message)

    @classmethod
    def in_replica(cls, table: str, capacity_rows: int, *, has_set_capacity: bool) -> Self:
        """Return the error for a serving replica, which never evicts rows by itself."""
        advice = (
            "raise the table's capacity_rows to that of the job which trains it"
            if has_set_capacity
            else "give the replica more memory, or split the model with serve.parts"
        )
        message = (
            f"a replica has room for {capacity_rows:,} rows of table {table!r} per shard, but the model "
            f"has more; {advice}"
        )
        return cls(table, capacity_rows, message)


class PositionGapError(PsError, OperationalError):
    """A push skips or overlaps the stream offsets that the shard has applied. No update was applied."""

    def __init__(self, partition: str, expected: int, begin: int, end: int) -> None:
        self.partition = partition
        self.expected = expected
        self.begin = begin
        self.end = end
        super().__init__(
            f"the push for offsets [{begin}, {end}) of partition {partition!r} does not start at this "
            f"shard's position, {expected}; split batches at the positions that the shards report"
        )


class StaleGenerationError(PsError, OperationalError):
    """A push came from a worker that no longer owns the partition. No update was applied."""

    def __init__(self, partition: str, current: int, sent: int) -> None:
        self.partition = partition
        self.current = current
        self.sent = sent
        super().__init__(
            f"partition {partition!r} is owned by generation {current}, but the push is from generation "
            f"{sent}; this worker has been replaced and must stop"
        )


class BlockError(PsError, OperationalError):
    """A block of model updates cannot be read or applied."""


class BlockGapError(BlockError):
    """A block of model updates is out of sequence, so its reader must reload a full snapshot."""

    def __init__(self, shard: int, expected: int, found: int) -> None:
        self.shard = shard
        self.expected = expected
        self.found = found
        super().__init__(
            f"shard {shard}: expected the block of epoch {expected} but found epoch {found}; reload "
            "from a base snapshot"
        )


class ForeignBlockError(BlockError):
    """A block of model updates belongs to another model, shard or shard leader."""


class CorruptBlockError(BlockError):
    """A serialized block of model updates is truncated or corrupt."""


class StoreError(PsError, OperationalError):
    """The checkpoint store cannot be read or written."""


class StoreUnavailableError(StoreError, TemporaryError):
    """A checkpoint store operation failed or timed out. Partial writes are never visible to readers.

    Attributes:
        is_denied: Whether the store responded, but this process lacks a permission.
    """

    is_denied = False


class StoreInUseError(StoreError):
    """Another process is writing to the checkpoint store."""

    def __init__(self, url: str, holder: str) -> None:
        self.url = url
        self.holder = holder
        super().__init__(
            f"store {url} is in use by {holder}; stop that process, or give this job its own store"
        )


class NotSharedError(StoreError):
    """A machine of a cluster does not see the store or the input that the job's other machines see."""


class FencedError(StoreError):
    """A newer writer has taken over the checkpoint store, so this process must stop."""

    def __init__(self, url: str, own: int, newest: int) -> None:
        self.url = url
        self.own = own
        self.newest = newest
        super().__init__(
            f"store {url} was taken over by a writer of generation {newest}; this process (generation "
            f"{own}) has been replaced and must stop"
        )


class FileMissingError(StoreError):
    """A file is missing from the checkpoint store."""

    def __init__(self, url: str, name: str) -> None:
        self.url = url
        self.name = name
        super().__init__(f"{url}/{name} is missing")


class ForeignFileError(StoreError):
    """A file in the checkpoint store is intact, but this release cannot read its format version."""

    def __init__(self, name: str, found: int, known: int) -> None:
        self.name = name
        self.fault = (
            f"has format version {found}, but this release reads version {known}; use the "
            "release that wrote the file"
        )
        super().__init__(f"{name} {self.fault}")


class CorruptFileError(StoreError):
    """A file in the checkpoint store is truncated, corrupt, or not the file that its name indicates."""

    def __init__(self, name: str, fault: str) -> None:
        self.name = name
        self.fault = fault
        super().__init__(f"{name}: {fault}")


class NoCheckpointError(StoreError):
    """The store has no readable checkpoint, or the requested checkpoint cannot be read."""


class IncompatibleModelError(StoreError, ArgumentError):
    """The job cannot use the stored model's weights, or would predict clearly worse with them.

    Attributes:
        differences: One line of text per incompatibility.
    """

    def __init__(self, url: str, differences: list[str], advice: str = "") -> None:
        self.url = url
        self.differences = differences
        listed = "\n".join(f"  - {difference}" for difference in differences)
        advice = advice or (
            "revert the change, use another store, rename the changed feature, or reset it "
            "(trilith train --reset NAME)"
        )
        super().__init__(f"the job no longer matches store {url}:\n{listed}\n{advice}")


class SealInProgressError(PsError, TemporaryError):
    """The shard is still copying the changes of its last model version. Call gather() until it finishes."""


class JobBusyError(PsError, TemporaryError):
    """The job could not be paused between two batches before the deadline."""


class OperationCancelledError(JobBusyError):
    """An operation was canceled while it was waiting to start. Nothing was changed."""


class ResumeError(PsError, OperationalError):
    """A job's tables are not in the state that a training loop needs. The message says how to resume."""

    def __init__(self, reason: str) -> None:
        super().__init__(
            f"{reason}; to resume, load the loop's last checkpoint with load_state_dict(), which restores "
            "its mark, or keep the current rows with trilith.torch.connect(..., continue_training=True)"
        )


class TablesInUseError(PsError, OperationalError):
    """A job's tables were not rolled back, because another loop trains them or the caller may only read."""


class NoStoreError(PsError, ArgumentError):
    """An operation needs a checkpoint store, but the job has none."""

    def __init__(self, requested: str) -> None:
        self.requested = requested
        super().__init__(
            f"{requested} needs a checkpoint store, but this job has none; add store: {{url: ...}} to the "
            "job file, or run the job with --store URL"
        )


class ShardUnavailableError(PsError, TemporaryError):
    """A shard process did not respond in time. The request may or may not have taken effect."""

    def __init__(self, where: str, why: str) -> None:
        self.where = where
        self.why = why
        super().__init__(
            f"{where} is not responding ({why}); it may be slow, restarting or unreachable from here"
        )


class NotLeadingError(PsError, TemporaryError):
    """A request reached a process that is not the shard's leader. The caller must refresh its routing table."""

    def __init__(self, where: str, requested: str, holds: str) -> None:
        self.where = where
        self.requested = requested
        self.holds = holds
        super().__init__(
            f"{where} rejected a request for {requested} because {holds}; look up the current leader of the "
            "shard"
        )


class StaleTermError(PsError, OperationalError):
    """A command came from a coordinator that has been replaced. The command was ignored."""

    def __init__(self, current: int, sent: int) -> None:
        self.current = current
        self.sent = sent
        super().__init__(
            f"rejected a command from coordinator term {sent}, because the current term is {current}; "
            "the sender has been replaced and must stop"
        )


class CorruptMessageError(PsError, OperationalError):
    """A message between processes is truncated, corrupt or from another protocol version."""


class TokenRefusedError(PsError, OperationalError):
    """A process rejected the caller's authentication token."""

    def __init__(self, where: str) -> None:
        self.where = where
        super().__init__(
            f"{where} rejected the token; only processes of the same job may connect, so either the "
            "caller belongs to another job or another job now uses this address"
        )


class ShardFaultError(PsError, OperationalError):
    """A request failed because of an internal error in the shard's process."""

    def __init__(self, requested: str, fault: str) -> None:
        self.requested = requested
        self.fault = fault
        super().__init__(
            f"{requested} failed inside the shard's process ({fault}); see that process's log"
        )


class CodeMismatchError(PsError, OperationalError):
    """A process runs a different code version than the rest of the job, so the job does not use it."""

    def __init__(self, where: str, node: str, own: str, found: str) -> None:
        self.where = where
        self.node = node
        self.own = own
        self.found = found
        super().__init__(
            f"{where} on node {node} runs {found}, but the job runs {own}; install the same versions of "
            "trilith and Python on that node, and restart it"
        )


_PERMANENT = (
    ArgumentError,
    TableFullError,
    NonFiniteWeightsError,
    CorruptBlockError,
    CorruptFileError,
    FileMissingError,
    ForeignFileError,
    NoCheckpointError,
    NotSharedError,
)


def is_permanent(error: BaseException) -> bool:
    """Return whether the failed call will fail again until someone changes the job or repairs its store.

    The result depends only on the error's class and attributes, so it is the same after a call over Ray or gRPC.
    """
    if isinstance(error, StoreUnavailableError):
        return error.is_denied
    return isinstance(error, _PERMANENT)


def error_signature(message: str) -> str:
    """Return an error message without the paths and numbers in which repeats of one fault differ."""
    words = message.split()
    return " ".join(word for word in words if "/" not in word and not any(map(str.isdigit, word)))
