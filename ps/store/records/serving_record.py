"""The stored record of what a job may serve: its models, their traffic shares, and any pause or hold.

Publishing of new model versions stops if an operator *pauses* it, or if the guard *holds* it after an alarm. The record
exists once the job has served another job's model or been paused or held. The store's writer replaces it atomically.
"""

from __future__ import annotations

from dataclasses import dataclass, field
from typing import TYPE_CHECKING

from trilith.base.errors import FileMissingError
from trilith.base.reasons import Reason, ReasonCode, reason_code
from trilith.migrations.reasons import hold_code
from trilith.ps.block.fields import FieldReader
from trilith.ps.store.formats.envelope import FileKind, decode_record, encode_record
from trilith.ps.store.names import SERVING

if TYPE_CHECKING:
    from collections.abc import Mapping

    from trilith.ps.block.block import Cursor
    from trilith.ps.store.location import Location

# Traffic shares are stored as integer millionths.
_MILLION = 1_000_000


@dataclass(frozen=True, slots=True)
class ModelSource:
    """The job file of an additional model, as it was when the model was added.

    name: The job's name.
    text, file, folder: The file's contents, name, and base folder for relative paths.
    store: Overrides the file's store URL.
    added: The record version that added the model.
    """

    name: str
    text: str = field(repr=False)
    file: str = "job.yaml"
    folder: str = "."
    store: str | None = field(default=None, repr=False)
    added: int = 0


@dataclass(frozen=True, slots=True)
class HeldModels:
    """Why publishing has stopped, and the checkpoints that replicas serve until it resumes.

    since_us: The wall time at which it stopped.
    is_paused: Whether an operator has paused publishing.
    reasons: The guard's alarms, which are stored with their codes, or () if only an operator paused.
    checkpoint: The checkpoint of the job's own model, if there is one.
    others: The checkpoints of the other models, by name.
    """

    since_us: int
    is_paused: bool
    reasons: tuple[str, ...]
    checkpoint: Cursor | None
    others: Mapping[str, Cursor]


@dataclass(frozen=True, slots=True)
class ServingRecord:
    """The models that a job serves, and how it splits traffic among them.

    version: Increases from 0 with every change, except of a pause or hold.
    held: None while the job publishes.
    is_training_paused: Whether an operator has paused training.
    live: The model that gets all traffic not given in `shares`.
    shares: The challenger models' traffic shares, by name.
    sources: All models except the job's own.
    """

    version: int = 0
    live: str = ""
    shares: Mapping[str, float] = field(default_factory=dict)
    sources: tuple[ModelSource, ...] = ()
    held: HeldModels | None = None
    is_training_paused: bool = False


def read_serving_record(location: Location) -> ServingRecord:
    """Read the record of which models the job serves, or return an empty record if there is none."""
    try:
        return check_serving_record(location)
    except FileMissingError:
        return ServingRecord()


def check_serving_record(location: Location) -> ServingRecord:
    """Read and verify the record of which models the job serves. Raises StoreError if that fails."""
    payload = decode_record(FileKind.SERVING, location.read(SERVING), SERVING)
    fields = FieldReader(SERVING, payload, "serving record")
    if fields.length not in (4, 5, 6):
        raise fields.corruption_error("is not a list of 4 to 6")

    # The fields are [version, live, shares, sources, held, is_training_paused], and older records may lack the last two.
    # Each call below reads the next field, so the arguments must stay in the order of write_serving_record().
    has_hold = fields.length >= 5
    has_training_pause = fields.length == 6
    return ServingRecord(
        version=fields.read_int(),
        live=fields.read_str(),
        shares={
            entry.read_str(): entry.read_int(most=_MILLION) / _MILLION
            for entry in fields.read_entries("share", 2)
        },
        sources=tuple(
            ModelSource(
                name=entry.read_str(),
                text=entry.read_str(),
                file=entry.read_str(),
                folder=entry.read_str(),
                store=entry.read_optional_str(),
                added=entry.read_int(),
            )
            for entry in fields.read_entries("model", 6)
        ),
        held=_read_pause_state(fields.read_optional_nested("hold")) if has_hold else None,
        is_training_paused=has_training_pause and fields.read_bool(),
    )


def _read_pause_state(fields: FieldReader | None) -> HeldModels | None:
    if fields is None:
        return None
    if fields.length != 5:
        raise fields.corruption_error("is not a list of 5")
    return HeldModels(
        since_us=fields.read_time_us(),
        is_paused=fields.read_bool(),
        reasons=tuple(map(_read_reason, fields.read_entries("reason", None))),
        checkpoint=fields.read_optional_cursor(),
        others={
            entry.read_str(): entry.read_cursor() for entry in fields.read_entries("checkpoint", 3)
        },
    )


def _read_reason(fields: FieldReader) -> Reason:
    if fields.length not in (1, 2):
        raise fields.corruption_error("is not a list of 1 or 2")
    text = fields.read_str()
    code = fields.read_str() if fields.length == 2 else hold_code(text)
    if code not in ReasonCode:
        raise fields.corruption_error(f"has the unknown code {code!r}")
    return Reason(text, ReasonCode(code))


def write_serving_record(location: Location, record: ServingRecord) -> None:
    """Atomically replace the record of which models the job serves. Raises StoreUnavailableError."""
    shares = [[name, round(share * _MILLION)] for name, share in record.shares.items()]
    sources = [
        [source.name, source.text, source.file, source.folder, source.store, source.added]
        for source in record.sources
    ]
    hold = _hold_fields(record.held)
    fields = [record.version, record.live, shares, sources, hold, record.is_training_paused]
    location.write(SERVING, [encode_record(FileKind.SERVING, fields)])


def _hold_fields(held: HeldModels | None) -> list[object] | None:
    if held is None:
        return None
    reasons = [[reason, reason_code(reason)] for reason in held.reasons]
    others = [[name, *at] for name, at in held.others.items()]
    return [held.since_us, held.is_paused, reasons, held.checkpoint, others]
