"""Warm start: a new model begins with what another one's checkpoint holds, where that fits."""

from __future__ import annotations

from dataclasses import dataclass, replace
from typing import TYPE_CHECKING

from trilith.base.errors import CorruptFileError, FileMissingError, NoCheckpointError
from trilith.base.redaction import printable_url
from trilith.job.plan import Learned
from trilith.ps.store.catalog import Catalog
from trilith.ps.store.description import describe
from trilith.ps.store.opening import open_location
from trilith.ps.store.reshard import reshard_bases
from trilith.ps.store.resume import ThrottledProgress
from trilith.ps.store.transfer import TransferFilter, misfits

if TYPE_CHECKING:
    from collections.abc import Callable, Collection

    from trilith.job.plan import Plan
    from trilith.ps.block.block import Cursor
    from trilith.ps.store.location import Location
    from trilith.ps.store.manifest import Manifest
    from trilith.ps.store.settings import InitFromSection


@dataclass(frozen=True, slots=True)
class WarmStart:
    """What to begin with.

    plan: with features in the slots that the other model has them in. manifest: the other model's checkpoint. reset:
    names of which nothing is taken over. told: what is taken over and what is not, a line each.
    """

    plan: Plan
    manifest: Manifest
    reset: frozenset[str]
    told: tuple[str, ...]


def fit_to_other(plan: Plan, wanted: InitFromSection, reset: Collection[str]) -> WarmStart:
    """Compare a new job with the model that it begins with; nothing of that is read yet.

    reset: names that are to begin afresh in any case. Raises NoCheckpointError, SpecError, StoreUnavailableError,
    ForeignFileError, JobFileError.
    """
    location = open_location(wanted.url)
    catalog = Catalog(location)
    manifest = (
        catalog.newest_whole() if wanted.checkpoint is None else catalog.named(wanted.checkpoint)
    )
    where = printable_url(location.url)
    if manifest is None or not manifest.holds_model:
        raise NoCheckpointError(
            f"store {where} holds no model to begin with; init_from needs the store of a job that has learned "
            "something"
        )
    stored, dropped = manifest.description, frozenset(reset)
    while True:
        # What is dropped frees slots, and what reads it changes too.
        fitted = plan.fitted(Learned(stored, tuple(dropped)))
        found = misfits(stored, describe(fitted.shards), dropped)
        if not found.reset:
            break
        dropped |= found.reset
    named = misfits(stored, describe(fitted.shards), frozenset(reset))
    told = (f"begins with checkpoint {manifest.at.epoch} of {where}", *named.told())
    return WarmStart(fitted, manifest, dropped, told)


def write_start(
    start: WarmStart, location: Location, at: Cursor, say: Callable[[str], None]
) -> Manifest:
    """Write what goes over as bases of the job's own store; the checkpoint they are of.

    No manifest names them yet, so a crash leaves files that nobody uses. at: an epoch that the store has nothing of,
    and the caller's generation. Memory: see ps.store.reshard. Raises SpecError, StoreError.
    """
    plan, other = start.plan, start.manifest
    assert plan.init_from is not None and plan.store is not None  # noqa: S101, PT018  # else there is no start
    source = open_location(plan.init_from.url)
    specs = plan.shards
    progress = ThrottledProgress("taking over the other model", say)
    transfer = TransferFilter(other, specs, start.reset)
    # Shards may be mixed though they stood at different positions: these are of the other model's stream.
    chains = tuple(replace(chain, positions={}) for chain in other.shards)
    manifest, damaged = replace(other, shards=chains, positions={}, aligned=True), set[str]()
    while True:
        try:
            made, n_bytes = reshard_bases(
                location,
                manifest,
                len(specs),
                at,
                memory_bytes=plan.store.compact_after.memory_bytes,
                reset_filter=transfer,
                source=source,
                on_progress=progress.note,
            )
        except (CorruptFileError, FileMissingError) as error:
            damaged.add(error.name)
            way = Catalog(source).chain_without(manifest, damaged)
            if way is None:
                raise
            say(f"{error}; taking other files")
            manifest = way
        else:
            return replace(
                manifest,
                at=at,
                model=specs[0].model,
                description=describe(specs),
                shards=made,
                event_ts_us=0,
                ingest_us=None,
                bytes_written=n_bytes,
                skips={},
                worker=b"",
            )
