"""The set of models that a job serves. It is kept in the store and sent in heartbeat responses."""

from __future__ import annotations

import threading
from dataclasses import replace
from typing import TYPE_CHECKING

from trilith.base.errors import CorruptFileError, ForeignFileError, PsError, SpecError
from trilith.cluster.coordinator.operation_tracker import NO_REPORTER
from trilith.cluster.coordinator.publishing.removal_checks import withholding_reason
from trilith.cluster.coordinator.publishing.trainers import TrainerMonitors
from trilith.model.models.external import NO_MODEL
from trilith.ps.store.records.serving_record import ServingRecord
from trilith.serving.server.served_models import ServedModels

if TYPE_CHECKING:
    from collections.abc import Callable, Sequence

    from trilith.cluster.coordinator.context import CoordinatorContext
    from trilith.cluster.coordinator.operation_tracker import WaitReporter
    from trilith.ps.store.records.serving_record import HeldModels, ModelSource
    from trilith.serving.server.served_models import FollowedModel, ModelsReport

# How often to retry a model that could not be read when the job started, or that is withheld.
_RETRY_S = 10.0
# How often to look for the new model of a store that has been replaced.
_RENEW_S = 1.0
# The advice for a model that is withheld because it has trained on skipped records.
RUN_ITS_JOB = "run its job, which then goes back and skips them"


def check_multi_model_support(job: CoordinatorContext) -> None:
    """Raise SpecError if the job's serving configuration does not support serving additional models."""
    if not job.plan.task.has_model:
        raise SpecError(f"{NO_MODEL}, so it serves no other model; use a job that has a model")
    if not job.fleet.replicas:
        raise SpecError("this job has no servers; start it with trilith serve")


class ServedModelSet:
    """The set of models that the replicas should serve. Changes are saved before they are sent. Thread-safe.

    record: The desired models. Version 0 means that the job has only ever served its own model.
    faults: The reason why each unreadable model cannot be served, by name.
    trainers: Monitors the jobs that train the other models.

    `_lock` serializes the writes to the store. Writers replace `record`, `faults` and `_followed` instead of changing
    them in place, so readers need no lock.
    """

    def __init__(self, job: CoordinatorContext) -> None:
        self._job = job
        self._lock = threading.Lock()
        self._followed: dict[str, FollowedModel] = {}
        self._desired_models: ServedModels | None = None
        # `_stored_record` is the store's record, which also has the pauses and the hold. `record` stays empty if
        # this run cannot serve the stored models.
        self.record = self._stored_record = ServingRecord()
        self._is_save_uncertain = False
        # This is held while a thread looks for the new models of replaced stores.
        self._renewing = threading.Lock()
        # Whether a model has become readable or been withheld since the replicas' list was made.
        self._has_unsent_change = False
        self._is_retrying = False
        self.faults: dict[str, str] = {}
        self.trainers = TrainerMonitors(job.clock, job.lifecycle.stopped)

    def load(self) -> ServingRecord:
        """Read and return the store's record. Raises StoreUnavailableError."""
        try:
            self._stored_record = self._job.store.read_serving_record()
        except (CorruptFileError, ForeignFileError) as error:
            self._job.notify(f"{error}; serving only the job's own model, and ending any pause")
        return self._stored_record

    def save_hold(self, held: HeldModels | None, *, is_training_paused: bool = False) -> None:
        """Save the pauses and the hold, or their end. Raises FencedError, StoreUnavailableError."""
        with self._lock:
            record = replace(self._stored_record, held=held, is_training_paused=is_training_paused)
            if record != self._stored_record or self._is_save_uncertain:
                self._write(record)

    def start_serving(self) -> None:
        """Serve the models that load() found. Unreadable models are retried in the background."""
        job = self._job
        if not self._stored_record.version:
            return
        try:
            check_multi_model_support(job)
        except SpecError as error:
            job.notify(f"serving only the job's own model: {error}")
            return
        self.record = self._stored_record
        self._reload_failed_models()
        self._update_desired_models()
        self._has_unsent_change = False
        if self.faults:
            self._start_retries()

    def models_for_replica(self, report: ModelsReport) -> ServedModels | None:
        """Return the models that a replica should serve, or None if it reports that it has that list.

        If the replica has found that a model's store was replaced, start to load the store's new model.
        """
        wanted = self._desired_models
        if wanted is None or wanted.version != report.version:
            return wanted

        names = {status.name for status in report.models if status.is_replaced}
        replaced = [model for model in wanted.followed if model.name in names]
        if replaced and self._renewing.acquire(blocking=False):
            threading.Thread(
                target=self._renew, args=(replaced,), name="renew", daemon=True
            ).start()
        return None

    @property
    def live_model(self) -> str:
        """The name of the live model, which gets all traffic that no challenger gets."""
        return self.record.live or self._job.plan.name

    @property
    def names(self) -> list[str]:
        """The names of all models, with the job's own first."""
        return [self._job.plan.name, *(source.name for source in self.record.sources)]

    @property
    def has_own_traffic(self) -> bool:
        """Whether a model that this job trains is live, or has a share of the requests."""
        with_share = [name for name, share in self.record.shares.items() if share > 0]
        return any(map(self.is_trained_here, (self.live_model, *with_share)))

    @property
    def stored_names(self) -> list[str]:
        """The names of the other models that the store lists, even if this run does not serve them."""
        return [source.name for source in self._stored_record.sources]

    def trained_elsewhere(self) -> list[FollowedModel]:
        """Return the served models that other jobs train."""
        return [model for model in self._followed.values() if not model.shares_replica]

    def followed_model(self, name: str) -> FollowedModel | None:
        """Return a served model that another job trains, or None for an unreadable or local model."""
        return self._followed.get(name)

    def is_trained_here(self, name: str) -> bool:
        """Return whether a served model is the job's own, even if it ranks by another value."""
        model = self._followed.get(name)
        if model is None:
            return name == self._job.plan.name
        return model.shares_replica

    def read(self, source: ModelSource) -> FollowedModel:
        """Describe a model from its job file and store. Raises job-file errors and StoreError."""
        follow = self._job.plan.follow_model
        if follow is None:
            raise SpecError("this job was not made from a job file, and cannot serve other models")
        return follow(source)

    def withhold(self, name: str, reason: str) -> None:
        """Stop serving a model until it has no skipped records. Raises StoreError."""
        with self._lock:
            if name not in self._followed:
                return
            self._followed = {
                other: model for other, model in self._followed.items() if other != name
            }
            self.faults = {**self.faults, name: reason}
            self._has_unsent_change = True
        self._job.notify(f"model {name} is not served: {reason}")
        try:
            self._send_changed_models()
        finally:
            self._start_retries()

    def update_models(
        self,
        update: Callable[[ServingRecord], ServingRecord],
        added: FollowedModel | None = None,
        requested: WaitReporter = NO_REPORTER,
    ) -> int:
        """Update and save the list of served models, notify the replicas, and return the list's new version.

        `update` maps the current record to the new one, and `added` is the model that it appends, if any.
        Nothing changes if this raises NoStoreError, StoreError, OperationCancelledError or an error of
        `update`.
        """
        with self._lock:
            version = self.record.version + 1
            record = replace(
                update(self.record),
                version=version,
                held=self._stored_record.held,
                is_training_paused=self._stored_record.is_training_paused,
            )
            if added is not None:
                *others, newest = record.sources
                record = replace(record, sources=(*others, replace(newest, added=version)))
            requested.mark_uncancelable()
            requested.report_waiting("the store")
            self._write(record)
            requested.end_wait()
            self.record = record
            if added is not None:
                self._followed = {**self._followed, added.name: replace(added, added=version)}
            self._update_desired_models()
        self._job.fleet.request_heartbeat()
        return version

    def _renew(self, replaced: Sequence[FollowedModel]) -> None:
        """Try once to serve the new model of each replaced store, and then release `_renewing`."""
        try:
            for model in replaced:
                try:
                    self._add_again(model)
                except Exception as error:  # noqa: BLE001  # a job file may be wrong in any way; the job itself goes on
                    self._set_fault(model.name, f"its store was deleted or replaced: {error}")
            self._job.lifecycle.stopped.wait(_RENEW_S)
        finally:
            self._renewing.release()

    def _add_again(self, old: FollowedModel) -> None:
        """Describe a model anew from its store, and add it again with its share and its role."""

        def is_old(source: ModelSource) -> bool:
            return source.name == old.name and source.added == old.added

        source = next(filter(is_old, self.record.sources), None)
        if source is None:  # an operator has removed the model meanwhile
            return
        model = self.read(source)

        def with_source_last(record: ServingRecord) -> ServingRecord:
            if source not in record.sources:
                raise SpecError(f"{old.name} has been removed")
            others = (other for other in record.sources if other != source)
            return replace(record, sources=(*others, source))

        self.update_models(with_source_last, model)
        self._set_fault(old.name, None)
        self._job.notify(f"the store of {old.name} has been replaced; loading its new model")

    def _set_fault(self, name: str, fault: str | None) -> None:
        with self._lock:
            others = {other: why for other, why in self.faults.items() if other != name}
            is_faulty = fault is not None and name in self._followed
            self.faults = {**others, name: str(fault)} if is_faulty else others

    def _write(self, record: ServingRecord) -> None:
        self._is_save_uncertain = True  # a write that fails may still have replaced the file
        self._job.store.save_serving_record(record)
        self._stored_record = record
        self._is_save_uncertain = False

    def _update_desired_models(self) -> None:
        names = {source.name for source in self.record.sources}
        self._followed = {name: model for name, model in self._followed.items() if name in names}
        self.faults = {name: fault for name, fault in self.faults.items() if name in names}
        self._desired_models = ServedModels(
            version=self.record.version,
            live=self.live_model,
            shares=dict(self.record.shares),
            followed=tuple(self._followed.values()),
        )
        self.trainers.monitor(self.trained_elsewhere())

    def _reload_failed_models(self) -> None:
        """Retry loading the models that were unreadable or withheld."""
        for source in self.record.sources:
            if source.name in self._followed:
                continue
            try:
                model = self.read(source)
                if reason := withholding_reason(model, self._job.skips.current):
                    raise SpecError(f"{reason}; {RUN_ITS_JOB}")  # noqa: TRY301  # it is reported like any other fault
            except Exception as error:  # noqa: BLE001  # a job file may be wrong in any way; the job itself goes on
                if source.name not in self.faults:
                    self._job.notify(f"model {source.name} cannot be served: {error}; trying again")
                self.faults = {**self.faults, source.name: str(error)}
                continue
            with self._lock:
                self._followed = {**self._followed, source.name: model}
                self.faults = {
                    name: why for name, why in self.faults.items() if name != source.name
                }
                self._has_unsent_change = True

    def _send_changed_models(self) -> None:
        """Give the unchanged record a new version, which makes the replicas fetch the models. Raises StoreError."""
        self._has_unsent_change = False
        try:
            self.update_models(lambda record: record)
        except PsError:
            self._has_unsent_change = True
            raise

    def _start_retries(self) -> None:
        with self._lock:
            if self._is_retrying:
                return
            self._is_retrying = True
        threading.Thread(target=self._run_retry_loop, name="models", daemon=True).start()

    def _run_retry_loop(self) -> None:
        """Retry the models that are not served, and update the replicas' list, until the job stops."""
        has_save_failed = False
        while not self._job.lifecycle.stopped.wait(_RETRY_S):
            self._reload_failed_models()
            try:
                if self._has_unsent_change:
                    self._send_changed_models()
            except PsError as error:
                if not has_save_failed:
                    self._job.notify(f"cannot save the list of served models: {error}")
                has_save_failed = True
            else:
                has_save_failed = False
