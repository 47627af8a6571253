"""Load frozen base models from another job's snapshots, so that this job can train a model on top.

A process holds one shared copy of each base model, and frees it when no model uses it.

A base model's number is its snapshot's creation time in microseconds. The number 0 stands for no particular model,
and requests the newest one.
"""

from __future__ import annotations

import logging
import threading
from dataclasses import dataclass, field, replace
from typing import TYPE_CHECKING
from weakref import WeakValueDictionary

from trilith.base.errors import NoCheckpointError, PsError, SpecError
from trilith.base.formatting import format_timestamp
from trilith.base.redaction import redact_url
from trilith.job.opening.checkpoint import Checkpoint
from trilith.job.recipe.trained_before import checkpoint_records, with_inherited
from trilith.model.features.pair_counts import PairCount
from trilith.ps.features import feature_differences
from trilith.ps.store.catalog import CheckpointCatalog
from trilith.ps.store.names import BEFORE_CHANGE, HELD_BY, LAST_GOOD
from trilith.ps.store.opening import open_location
from trilith.ps.store.removals.clean import trained_skips
from trilith.ps.store.removals.skips import read_skip_history
from trilith.ps.store.removals.stored import read_removals

if TYPE_CHECKING:
    from collections.abc import Mapping

    from trilith.base.arrays import F32
    from trilith.base.clock import Clock
    from trilith.job.model_spec import ModelSpec
    from trilith.model.batch import Batch
    from trilith.model.features import FeatureLayout
    from trilith.ps.features import Features
    from trilith.ps.store.manifest import Skips, Snapshot
    from trilith.ps.store.removals.skips import SkipHistory
    from trilith.serving.predict.predictor import Predictor
    from trilith.worker.stream.known_records import TrainedRecords

logger = logging.getLogger(__name__)
# Operators want to see when the base model changes, although that is no warning.
logger.setLevel(logging.INFO)


class StoredBaseModel:
    """A frozen base model loaded from a snapshot. `number` is the snapshot's creation time in microseconds.

    url: Its store. records: The records that it was trained on, for a job with and without event times.
    """

    def __init__(
        self, number: int, predictor: Predictor, url: str, records: Mapping[bool, TrainedRecords]
    ) -> None:
        self.number = number
        self.url = url
        self.records = records
        self.layout: FeatureLayout = predictor.spec.layout
        self._predictor = predictor

    def logits(self, batch: Batch) -> F32:
        return self._predictor.logits(batch)


def _trained_records(checkpoint: Checkpoint, *, is_timed: bool) -> TrainedRecords:
    records = checkpoint_records(checkpoint.location, checkpoint.manifest, is_timed=is_timed)
    return with_inherited(records, checkpoint.spec.recipe.trained_before, is_timed=is_timed)


# The base models loaded in this process, by store URL and number.
_HELD: WeakValueDictionary[tuple[str, int], StoredBaseModel] = WeakValueDictionary()
# This lock is held while a snapshot loads, so that two threads do not load the same one.
_READING = threading.RLock()


@dataclass(slots=True)
class _NewestBaseModel:
    """The newest loaded base model, and the names of the snapshots rejected as incompatible or damaged.

    The callers' threads and the polling thread share these fields without a lock. A loaded model never changes,
    and `base` is only ever replaced whole, so a reader always gets a complete model. `rejected` only serves to
    avoid repeated warnings.

    polled_s: The monotonic time at which the last poll started, or None before the first.
    """

    base: StoredBaseModel | None = None
    polled_s: float | None = None
    rejected: set[str] = field(default_factory=set)

    def __reduce__(self) -> tuple[type[_NewestBaseModel], tuple[()]]:
        """Pickle as an empty cache, because each process loads its own base model."""
        return _NewestBaseModel, ()


@dataclass(frozen=True, slots=True)
class StoredBases:
    """A provider of frozen base models that polls another job's checkpoint store for new snapshots.

    `spec` and `url` are that job's model and store. `features` are those of the model trained on top, if known.
    """

    spec: ModelSpec
    url: str = field(repr=False)
    clock: Clock
    poll_every_s: float
    features: Features | None = None
    _newest: _NewestBaseModel = field(default_factory=_NewestBaseModel, repr=False)

    def snapshots(self) -> list[Snapshot]:
        """Return the snapshots, newest first. Raises StoreError, or NoCheckpointError if there are none.

        This omits snapshots that are damaged or have trained on skipped records, and those that Trilith creates by
        itself during a pause or before a change.
        """
        location = open_location(self.url)
        history = read_removals(location).skips
        damaged: list[str] = []
        named = [
            snapshot
            for snapshot in CheckpointCatalog(location).snapshots(damaged.append)
            if snapshot.name != LAST_GOOD and not snapshot.name.startswith((HELD_BY, BEFORE_CHANGE))
        ]
        snapshots = [
            snapshot
            for snapshot in named
            if not trained_skips(location, snapshot.manifest, history)
        ]
        if not snapshots:
            cause = ", because all of them have trained on skipped records" if named else ""
            raise NoCheckpointError(
                f"store {redact_url(self.url)} has no snapshot to use as a base model{cause}; train job "
                f"{self.spec.name}, then run: ps-admin snapshot create -t {redact_url(self.url)}"
            )

        snapshots.sort(key=lambda snapshot: snapshot.created_us, reverse=True)
        for name in sorted(set(damaged) - self._newest.rejected):
            self._newest.rejected.add(name)
            logger.warning(
                "%s of store %s is damaged, so it cannot be the base model. The newest readable "
                "snapshot is %s (checkpoint %d), which lacks all training after %s. Restore the file "
                "from a backup, or delete that snapshot and create a new one",
                name,
                redact_url(self.url),
                snapshots[0].name,
                snapshots[0].manifest.at.epoch,
                format_timestamp(snapshots[0].manifest.created_us),
            )
        return snapshots

    def check(self) -> None:
        """Raise SpecError if none of the store's snapshots is compatible with this job's features."""
        snapshots = self.snapshots()
        if all(self._incompatibility_reason(snapshot) for snapshot in snapshots):
            raise SpecError(
                f"snapshot {snapshots[0].name} cannot be the base model: {self._incompatibility_reason(snapshots[0])}"
            )

    def newest_model_number(self) -> int:
        """Return the number of the newest loaded model, or 0. Start a background poll if one is due."""
        newest = self._newest
        now_s = self.clock.monotonic_s()
        if newest.polled_s is None or now_s - newest.polled_s >= self.poll_every_s:
            newest.polled_s = now_s
            threading.Thread(target=self._try_poll, name="bases", daemon=True).start()
        return 0 if newest.base is None else newest.base.number

    def get_base_model(self, number: int) -> StoredBaseModel:
        """Return the base model with this version number, or a newer one (with a warning) if it was deleted.

        The number 0 returns the newest loaded model, or loads the newest compatible one if none is loaded.
        """
        held = _HELD.get((self.url, number)) if number else self._newest.base
        if held is not None:
            return held

        with _READING:
            base = self._load_snapshot(self._choose_snapshot(number))
            if number:
                # If a newer snapshot stands in for a deleted one, cache it under the requested number too.
                _HELD[self.url, number] = base
            else:
                self._newest.base = base
            return base

    def trained_records(self, *, is_timed: bool) -> list[TrainedRecords]:
        """Return the records of each base model that this process has loaded from the store."""
        # valuerefs() copies the entries at once, so other threads may load models meanwhile.
        held = (reference() for reference in _HELD.valuerefs())
        return [
            base.records[is_timed] for base in held if base is not None and base.url == self.url
        ]

    def trained_skips(self, history: SkipHistory) -> Skips:
        """Return the skipped ranges of another job that the newest base model has trained on. Raises StoreError."""
        location = open_location(self.url)
        # The base model's job may count another number of offsets for each record.
        history = read_skip_history(location).merged(history)
        return trained_skips(location, self._choose_snapshot(0).manifest, history)

    def _choose_snapshot(self, number: int) -> Snapshot:
        """Return the snapshot with this number, or else the newest compatible one. The number 0 means any.

        Raises NoCheckpointError instead of returning a snapshot that is older than the requested one.
        """
        snapshots = self.snapshots()
        for snapshot in snapshots:
            if snapshot.created_us == number:
                return snapshot

        compatible = (
            snapshot for snapshot in snapshots if not self._incompatibility_reason(snapshot)
        )
        chosen = next(compatible, None)
        if chosen is None or chosen.created_us < number:
            raise NoCheckpointError(
                f"the base model is no longer in store {redact_url(self.url)}, and no newer "
                f"snapshot is compatible; train job {self.spec.name} again and create a snapshot"
            )
        if number:
            logger.warning(
                "the base model is no longer in store %s; using snapshot %s instead",
                redact_url(self.url),
                chosen.name,
            )
        return chosen

    def refresh(self) -> None:
        """Load the newest compatible snapshot, unless it is loaded already. Raises StoreError."""
        newest = self._newest
        for snapshot in self.snapshots():
            if newest.base is not None and snapshot.created_us <= newest.base.number:
                return

            reason = self._incompatibility_reason(snapshot)
            if not reason:
                newest.base = self._load_snapshot(snapshot)
                logger.info(
                    "using snapshot %s as the base model from the next event on", snapshot.name
                )
                return
            if snapshot.name not in newest.rejected:
                newest.rejected.add(snapshot.name)
                logger.warning(
                    "snapshot %s cannot be this job's base model: %s", snapshot.name, reason
                )

    def _try_poll(self) -> None:
        try:
            self.refresh()
        except PsError as error:
            logger.warning(
                "cannot read a newer base model, so the current one stays in use: %s", error
            )

    def _load_snapshot(self, snapshot: Snapshot) -> StoredBaseModel:
        key = self.url, snapshot.created_us
        with _READING:
            held = _HELD.get(key)
            if held is None:
                location = open_location(self.url)
                checkpoint = Checkpoint.of(self.spec, location, snapshot.manifest, logger.warning)
                records = {
                    timed: _trained_records(checkpoint, is_timed=timed) for timed in (False, True)
                }
                held = _HELD[key] = StoredBaseModel(
                    snapshot.created_us, checkpoint.predictor(self.clock), self.url, records
                )
            return held

    def _incompatibility_reason(self, snapshot: Snapshot) -> str:
        """Return why a snapshot cannot be the base model, or an empty string if it can."""
        manifest = snapshot.manifest
        if not manifest.has_trained_model:
            return f"it was created before job {self.spec.name} had trained"

        stored = manifest.description.features
        job_features = self.features
        if job_features is None:
            return ""
        if stored is None:
            return "it was written by a release that did not store feature definitions"

        # The two jobs may keep a feature in different tables.
        base_features = tuple(replace(feature, table="") for feature in stored if feature.in_use)
        names = {feature.name for feature in base_features}
        features = tuple(
            replace(feature, table="")
            for feature in job_features
            if feature.name in names and feature.in_use
        )

        missing = names - {feature.name for feature in features}
        lacks_pair_counts = any(
            feature.kind == PairCount.kind and feature.name in missing for feature in base_features
        )
        if lacks_pair_counts:
            return "it uses pair counts; copy its `pairs` and its features to this job"
        if missing:
            return f"it uses the features {', '.join(sorted(missing))}; add them to this job"
        changed = feature_differences(base_features, features)
        return "; ".join(f"feature {name}: {how}" for name, how in changed.items())
