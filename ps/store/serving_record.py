"""The stored record of which models a job serves, and each model's share of the traffic.

It exists only if the job has ever served another job's model. The store's writer replaces it atomically.
"""

from __future__ import annotations

from dataclasses import dataclass, field
from typing import TYPE_CHECKING

from trilith.base.errors import FileMissingError
from trilith.ps.block.fields import Fields
from trilith.ps.store.envelope import FileKind, open_record, seal_record
from trilith.ps.store.names import SERVING

if TYPE_CHECKING:
    from collections.abc import Mapping

    from trilith.ps.store.location import Location

# Traffic shares are stored as integer millionths.
_MILLION = 1_000_000


@dataclass(frozen=True, slots=True)
class ModelSource:
    """The job file of an additional model, as it was when the model was added.

    name: The job's name. text, file, folder: The file's contents, name, and base folder for relative paths.
    store: Overrides the file's store URL. added: The record version that added the model.
    """

    name: str
    text: str = field(repr=False)
    file: str = "job.yaml"
    folder: str = "."
    store: str | None = field(default=None, repr=False)
    added: int = 0


@dataclass(frozen=True, slots=True)
class ServingRecord:
    """The models that a job serves, and how it splits traffic among them.

    version: Increases with every change, from 0. live: The model that gets all traffic not given in `shares`.
    shares: The challenger models' traffic shares, by name. sources: All models except the job's own.
    """

    version: int = 0
    live: str = ""
    shares: Mapping[str, float] = field(default_factory=dict)
    sources: tuple[ModelSource, ...] = ()


def read_serving_record(location: Location) -> ServingRecord:
    """Read the record of which models the job serves, or return an empty record if there is none."""
    try:
        return check_serving_record(location)
    except FileMissingError:
        return ServingRecord()


def check_serving_record(location: Location) -> ServingRecord:
    """Read and verify the record of which models the job serves. Raises StoreError if that fails."""
    payload = open_record(FileKind.SERVING, location.read(SERVING), SERVING)
    fields = Fields(SERVING, payload, "serving record", 4)
    return ServingRecord(
        version=fields.integer(),
        live=fields.text(),
        shares={
            entry.text(): entry.integer(most=_MILLION) / _MILLION
            for entry in fields.entries("share", 2)
        },
        sources=tuple(
            ModelSource(
                name=entry.text(),
                text=entry.text(),
                file=entry.text(),
                folder=entry.text(),
                store=entry.optional_text(),
                added=entry.integer(),
            )
            for entry in fields.entries("model", 6)
        ),
    )


def write_serving_record(location: Location, record: ServingRecord) -> None:
    """Atomically replace the record of which models the job serves. Raises StoreUnavailableError."""
    shares = [[name, round(share * _MILLION)] for name, share in record.shares.items()]
    sources = [
        [one.name, one.text, one.file, one.folder, one.store, one.added] for one in record.sources
    ]
    fields: list[object] = [record.version, record.live, shares, sources]
    location.write(SERVING, [seal_record(FileKind.SERVING, fields)])
