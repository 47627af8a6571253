"""The frozen models beneath those that learn: snapshots of another job's store (model.tiers).

Each is in the memory of a process once, however many models of it are over the same one, and goes with its last user.
"""

from __future__ import annotations

import logging
import threading
from dataclasses import dataclass, field, replace
from typing import TYPE_CHECKING, Self
from weakref import WeakValueDictionary

from trilith.base.errors import NoCheckpointError, NoStoreError, PsError, SpecError
from trilith.base.redaction import printable_url
from trilith.job.checkpoint_model import read_model
from trilith.ps.features import feature_differences
from trilith.ps.store.catalog import Catalog
from trilith.ps.store.names import LAST_GOOD
from trilith.ps.store.opening import open_location

if TYPE_CHECKING:
    from trilith.base.arrays import F32
    from trilith.base.clock import Clock
    from trilith.job.plan import Plan
    from trilith.model.batch import Batch
    from trilith.model.features import FeatureLayout
    from trilith.ps.features import Features
    from trilith.ps.store.manifest import Snapshot
    from trilith.serving.predict.predictor import Predictor

logger = logging.getLogger(__name__)
# Which base users get is news to whoever runs the job, though nothing is wrong.
logger.setLevel(logging.INFO)


class StoredBase:
    """See model.tiers.Base. number: when the snapshot was made, in microseconds."""

    def __init__(self, number: int, predictor: Predictor) -> None:
        self.number = number
        self.layout: FeatureLayout = predictor.spec.layout
        self._predictor = predictor

    def logits(self, batch: Batch) -> F32:
        return self._predictor.logits(batch)


# Of this process, by store and number.
_HELD: WeakValueDictionary[tuple[str, int], StoredBase] = WeakValueDictionary()
_READING = threading.RLock()


@dataclass(slots=True)
class _Newest:
    """The newest base at hand, which is kept for those that will need it. refused: names of snapshots that do not fit."""

    base: StoredBase | None = None
    looked_s: float | None = None
    refused: set[str] = field(default_factory=set)

    def __reduce__(self) -> tuple[type[_Newest], tuple[()]]:
        """Another process has its own."""
        return _Newest, ()


@dataclass(frozen=True, slots=True)
class StoredBases:
    """See model.tiers.Bases. The newest snapshot of the store counts, except the guard's own.

    plan: of the job that learns them. look_every_s: how often new ones are looked for. features: of the model above; None:
    not known yet.
    """

    plan: Plan
    clock: Clock
    look_every_s: float
    features: Features | None = None
    _newest: _Newest = field(default_factory=_Newest, repr=False)

    def beneath(self, features: Features) -> Self:
        """The same for a model with these features."""
        return replace(self, features=features)

    @property
    def url(self) -> str:
        """The store's. Raises NoStoreError."""
        if self.plan.store is None:
            raise NoStoreError("a base")
        return self.plan.store.url

    def snapshots(self) -> list[Snapshot]:
        """Newest first. Raises NoCheckpointError where there is none, StoreError."""
        found = [
            one for one in Catalog(open_location(self.url)).snapshots() if one.name != LAST_GOOD
        ]
        if not found:
            raise NoCheckpointError(
                f"store {printable_url(self.url)} has no snapshot to use as a base; once job {self.plan.name} has learned, "
                f"make one: ps-admin snapshot create -t {printable_url(self.url)}"
            )
        return sorted(found, key=lambda one: one.created_us, reverse=True)

    def check(self) -> None:
        """Raise SpecError where no snapshot fits the features; the reason is that of the newest. And as snapshots() does."""
        snapshots = self.snapshots()
        if all(self._misfit(one) for one in snapshots):
            raise SpecError(
                f"snapshot {snapshots[0].name} does not fit: {self._misfit(snapshots[0])}"
            )

    def newest(self) -> int:
        newest, now_s = self._newest, self.clock.monotonic_s()
        if newest.looked_s is None or now_s - newest.looked_s >= self.look_every_s:
            newest.looked_s = now_s
            threading.Thread(target=self._look, name="bases", daemon=True).start()
        return 0 if newest.base is None else newest.base.number

    def base(self, number: int) -> StoredBase:
        """For one that is gone, a newer one stands in; a warning says so."""
        held = _HELD.get((self.url, number)) if number else self._newest.base
        if held is not None:
            return held
        with _READING:
            snapshots = self.snapshots()
            chosen = next((one for one in snapshots if one.created_us == number), None)
            if chosen is None:
                fitting = (one for one in snapshots if not self._misfit(one))
                chosen = next(fitting, None)
                if chosen is None or chosen.created_us < number:
                    raise NoCheckpointError(
                        f"the base of this model is in store {printable_url(self.url)} no more, nor is a newer one that "
                        f"fits; learn another with job {self.plan.name}, and make a snapshot of it"
                    )
                if number:
                    logger.warning(
                        "the base of this model is in store %s no more; snapshot %s takes its place",
                        printable_url(self.url),
                        chosen.name,
                    )
            found = self._read(chosen)
            if number:
                _HELD[self.url, number] = found
            else:
                self._newest.base = found
            return found

    def look(self) -> None:
        """Have the newest snapshot at hand that fits. Raises StoreError."""
        newest = self._newest
        for snapshot in self.snapshots():
            if newest.base is not None and snapshot.created_us <= newest.base.number:
                return
            misfit = self._misfit(snapshot)
            if not misfit:
                newest.base = self._read(snapshot)
                logger.info("the base is snapshot %s from the next event on", snapshot.name)
                return
            if snapshot.name not in newest.refused:
                newest.refused.add(snapshot.name)
                logger.warning("snapshot %s is no base for this job: %s", snapshot.name, misfit)

    def _look(self) -> None:
        try:
            self.look()
        except PsError as error:
            logger.warning("no newer base could be read; the present one stays: %s", error)

    def _read(self, snapshot: Snapshot) -> StoredBase:
        """The base, read unless somebody has it."""
        key = self.url, snapshot.created_us
        with _READING:
            held = _HELD.get(key)
            if held is None:
                location = open_location(self.url)
                model = read_model(
                    self.plan, location, snapshot.manifest, self.clock, logger.warning
                )
                held = _HELD[key] = StoredBase(snapshot.created_us, model.predictor(self.clock))
            return held

    def _misfit(self, snapshot: Snapshot) -> str:
        """Why a snapshot cannot be a base; empty: it can."""
        manifest = snapshot.manifest
        if not manifest.holds_model:
            return f"job {self.plan.name} had learned nothing when it was made"
        stored, own = manifest.description.features, self.features
        if own is None:
            return ""
        if stored is None:
            return "it is of a version that did not keep what features mean"
        # Rows may lie in other tables.
        read = tuple(replace(one, table="") for one in stored if one.in_use)
        names = {one.name for one in read}
        there = tuple(replace(one, table="") for one in own if one.name in names and one.in_use)
        missing = names - {one.name for one in there}
        if missing:
            return f"it reads {', '.join(sorted(missing))}; add the same features to the job"
        changed = feature_differences(read, there)
        return "; ".join(f"feature {name}: {how}" for name, how in changed.items())
