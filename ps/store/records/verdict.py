"""The guard's verdict on a job's model, which other jobs read if they serve that model (docs/design/replicas.md#challengers).

The record exists once the guard has finished its warm-up. It is replaced atomically when an alarm begins or ends.
An alarm lasts until the model may be published again. A serving job writes the record only to accept an alarm.
"""

from __future__ import annotations

from contextlib import suppress
from dataclasses import dataclass, replace
from typing import TYPE_CHECKING

from trilith.base.errors import CorruptFileError, FileMissingError
from trilith.ps.block.fields import FieldReader
from trilith.ps.store.formats.envelope import FileKind, decode_record, encode_record
from trilith.ps.store.names import VERDICT

if TYPE_CHECKING:
    from trilith.ps.store.location import Location


@dataclass(frozen=True, slots=True)
class GuardVerdict:
    """The current alarm about a model. The defaults describe a model without one.

    reasons: The anomalies that began the alarm.
    since_us: The wall time at which it began, which also identifies it.
    good_until_us: The event time up to which the data is known to be normal, or 0 if that is unknown.
    is_accepted: Whether the operator of a serving job has accepted the data as normal.
    """

    reasons: tuple[str, ...] = ()
    since_us: int = 0
    good_until_us: int = 0
    is_accepted: bool = False

    @property
    def holds_model(self) -> bool:
        """Whether readers must not use the store's newest checkpoint."""
        return bool(self.reasons) and not self.is_accepted


def read_verdict(location: Location) -> GuardVerdict | None:
    """Return the verdict, or None if the store has none. Raises StoreError."""
    try:
        return check_verdict(location)
    except FileMissingError:
        return None


def check_verdict(location: Location) -> GuardVerdict:
    """Read and verify the verdict. Raises StoreError."""
    payload = decode_record(FileKind.VERDICT, location.read(VERDICT), VERDICT)
    fields = FieldReader(VERDICT, payload, "verdict")
    if fields.length < 3:
        raise fields.corruption_error("is not a list of at least 3")
    return GuardVerdict(
        reasons=tuple(entry.read_str() for entry in fields.read_entries("reason", 1)),
        since_us=fields.read_time_us(),
        good_until_us=fields.read_time_us(),
        is_accepted=fields.length > 3 and fields.read_bool(),
    )


def write_verdict(location: Location, verdict: GuardVerdict) -> None:
    """Atomically replace the verdict. Raises StoreUnavailableError."""
    reasons = [[reason] for reason in verdict.reasons]
    fields: list[object] = [reasons, verdict.since_us, verdict.good_until_us, verdict.is_accepted]
    location.write(VERDICT, [encode_record(FileKind.VERDICT, fields)])


def accept_verdict(location: Location) -> None:
    """Mark the store's alarm as accepted, if it has one. Raises StoreError."""
    verdict = read_verdict(location)
    if verdict is not None and verdict.holds_model:
        write_verdict(location, replace(verdict, is_accepted=True))


def delete_normal_verdict(location: Location) -> None:
    """Delete the verdict unless it has an alarm, because the guard has lost its baseline. Raises StoreError.

    Serving jobs then warn that the model is not checked. An alarm lasts until the guard can judge the model again.
    """
    with suppress(CorruptFileError):  # The next verdict replaces a damaged one.
        if read_verdict(location) == GuardVerdict():
            location.delete([VERDICT])
