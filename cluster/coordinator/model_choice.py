"""The choice of models that the job's servers answer with: kept in its store, told to replicas in reply to heartbeats."""

from __future__ import annotations

import threading
from dataclasses import replace
from typing import TYPE_CHECKING

from trilith.base.errors import PsError, SpecError
from trilith.cluster.coordinator.trainers import Trainers
from trilith.cluster.coordinator.under_way import NOBODY
from trilith.ps.store.serving_record import ServingRecord
from trilith.serving.server.served_models import ServedModels

if TYPE_CHECKING:
    from collections.abc import Callable

    from trilith.cluster.coordinator.job import Job
    from trilith.cluster.coordinator.under_way import Waiting
    from trilith.ps.store.serving_record import ModelSource
    from trilith.serving.server.served_models import FollowedModel, ModelsReport

# A model that could not be read when the job started is tried again so often.
_RETRY_S = 10.0


def check_servers(job: Job) -> None:
    """Raise SpecError, with what to change, where the servers of a job can answer with its own model only."""
    serve = job.plan.serve
    if not job.fleet.replicas:
        raise SpecError("this job has no servers; start it with trilith serve")
    if serve.processes > 1:
        raise SpecError(
            "serve.processes is more than 1, and such processes answer with one model; set it to 1, and serve.replicas "
            "to more if one process is too slow"
        )
    if serve.parts > 1:
        raise SpecError(
            "serve.parts is more than 1, and each server would need all rows of the other model; leave it out"
        )


class ModelChoice:
    """Safe to use from several threads. What a replica is told is always what the store has.

    record: what is wanted. A job that never had another model has that of version 0, and replicas are told nothing.
    trainers: looks after the jobs that learn the others.
    """

    def __init__(self, job: Job) -> None:
        self._job = job
        self._changing = threading.Lock()
        self._followed: dict[str, FollowedModel] = {}
        self._wanted: ServedModels | None = None
        self.record = ServingRecord()
        self.faults: dict[str, str] = {}
        self.trainers = Trainers(job.clock, job.lifecycle.stopped)

    def begin(self) -> None:
        """Go on with what the store has. A model that cannot be had now is tried again until it can."""
        job = self._job
        try:
            self.record = job.store.serving()
        except PsError as error:
            job.say(f"{error}; serving the job's own model alone")
            return
        if not self.record.version:
            return
        try:
            check_servers(job)
        except SpecError as error:
            self.record = ServingRecord()
            job.say(f"serving the job's own model alone: {error}")
            return
        self._read_again()
        self._tell()
        if self.faults:
            threading.Thread(target=self._retry, name="models", daemon=True).start()

    def told(self, report: ModelsReport) -> ServedModels | None:
        """What a replica is to answer with; None: it knows."""
        wanted = self._wanted
        return None if wanted is None or wanted.version == report.version else wanted

    @property
    def live(self) -> str:
        """The name of the model that answers what is no other's share."""
        return self.record.live or self._job.plan.name

    @property
    def names(self) -> list[str]:
        """Of all models, the job's own first."""
        return [self._job.plan.name, *(source.name for source in self.record.sources)]

    def followed(self, name: str) -> FollowedModel | None:
        """Another job's model; None: it is the job's own, or cannot be had."""
        return self._followed.get(name)

    def read(self, source: ModelSource) -> FollowedModel:
        """What a job file and its store say of a model. Raises what reading a job does, and StoreError."""
        follow = self._job.plan.follow_model
        if follow is None:
            raise SpecError("this job was not made from a job file, and cannot serve other models")
        return follow(source)

    def change(
        self,
        update: Callable[[ServingRecord], ServingRecord],
        added: FollowedModel | None = None,
        asked: Waiting = NOBODY,
    ) -> int:
        """Write what is wanted from now on, then tell the replicas; returns the version that they will report.

        update: makes the new record of the present one. added: the model of its newest source. Raises what update does,
        NoStoreError, StoreError, OperationCancelledError; then nothing has changed.
        """
        with self._changing:
            version = self.record.version + 1
            record = replace(update(self.record), version=version)
            if added is not None:
                *others, newest = record.sources
                record = replace(record, sources=(*others, replace(newest, added=version)))
            asked.changes()
            asked.waits_for("the store")
            self._job.store.keep_serving(record)
            asked.goes_on()
            self.record = record
            if added is not None:
                self._followed = {**self._followed, added.name: replace(added, added=version)}
            self._tell()
        self._job.fleet.nudge()
        return version

    def _tell(self) -> None:
        names = {source.name for source in self.record.sources}
        self._followed = {n: one for n, one in self._followed.items() if n in names}
        self.faults = {name: fault for name, fault in self.faults.items() if name in names}
        self._wanted = ServedModels(
            version=self.record.version,
            live=self.live,
            shares=dict(self.record.shares),
            followed=tuple(self._followed.values()),
        )
        self.trainers.follow(self._followed.values())

    def _read_again(self) -> bool:
        """Read the models that are missing; whether there is a new one."""
        has_new = False
        for source in self.record.sources:
            if source.name in self._followed:
                continue
            try:
                model = self.read(source)
            except Exception as error:  # noqa: BLE001  # a job file may be wrong in any way; the job itself goes on
                if source.name not in self.faults:
                    self._job.say(f"model {source.name} cannot be served: {error}; trying again")
                self.faults = {**self.faults, source.name: str(error)}
                continue
            with self._changing:
                self._followed = {**self._followed, source.name: model}
                self.faults = {n: why for n, why in self.faults.items() if n != source.name}
            has_new = True
        return has_new

    def _retry(self) -> None:
        while self.faults and not self._job.lifecycle.stopped.wait(_RETRY_S):
            if self._read_again():
                try:
                    self.change(lambda record: record)
                except PsError as error:
                    self._job.say(f"the choice of models cannot be written: {error}")
