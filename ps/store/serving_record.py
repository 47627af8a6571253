"""The serving record of a store: which models the servers of its job answer with, besides or instead of the job's own.

A job that never had another model has none. It is written by whoever holds the store's lease, and replaced as a whole.
"""

from __future__ import annotations

from dataclasses import dataclass, field
from typing import TYPE_CHECKING

from trilith.base.errors import FileMissingError
from trilith.ps.store.envelope import Kind, open_record, seal_record
from trilith.ps.store.fields import Fields
from trilith.ps.store.names import SERVING

if TYPE_CHECKING:
    from collections.abc import Mapping

    from trilith.ps.store.location import Location

# Shares are kept as whole numbers of millionths.
_MILLION = 1_000_000


@dataclass(frozen=True, slots=True)
class ModelSource:
    """The job file of another model, as whoever added it had it.

    name: of the job. text: of the file; file, folder: its name, and where its relative paths begin. store: URL instead of
    that in the file. added: the version of the record that brought it.
    """

    name: str
    text: str = field(repr=False)
    file: str = "job.yaml"
    folder: str = "."
    store: str | None = field(default=None, repr=False)
    added: int = 0


@dataclass(frozen=True, slots=True)
class ServingRecord:
    """version: rises with every change; 0: there never was one. live: the name of the model that answers what is no other's
    share. shares: of the others, by name. sources: of all models but the job's own.
    """

    version: int = 0
    live: str = ""
    shares: Mapping[str, float] = field(default_factory=dict)
    sources: tuple[ModelSource, ...] = ()


def read_serving_record(location: Location) -> ServingRecord:
    """The record; that of version 0 where there is none. Raises as check_serving_record does."""
    try:
        return check_serving_record(location)
    except FileMissingError:
        return ServingRecord()


def check_serving_record(location: Location) -> ServingRecord:
    """The record. Raises FileMissingError, CorruptFileError, ForeignFileError, StoreUnavailableError."""
    payload = open_record(Kind.SERVING, location.read(SERVING), SERVING)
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
    """Replace the record. Raises StoreUnavailableError; then the one before is still there."""
    shares = [[name, round(share * _MILLION)] for name, share in record.shares.items()]
    sources = [
        [one.name, one.text, one.file, one.folder, one.store, one.added] for one in record.sources
    ]
    fields: list[object] = [record.version, record.live, shares, sources]
    location.write(SERVING, [seal_record(Kind.SERVING, fields)])
