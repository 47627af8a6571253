"""The jobs that learn the models of others: whether each of them lives, as the lease of its store says."""

from __future__ import annotations

import threading
from dataclasses import replace
from typing import TYPE_CHECKING

from trilith.base.errors import PsError
from trilith.base.redaction import printable_url
from trilith.cluster.coordinator.reports import Trainer
from trilith.ps.store.lease_record import newest_lease
from trilith.ps.store.opening import open_location

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable

    from trilith.base.clock import Clock
    from trilith.cluster.coordinator.reports import TrainerState
    from trilith.ps.store.lease_record import LeaseRecord
    from trilith.ps.store.location import Location
    from trilith.serving.server.served_models import FollowedModel

_LOOK_S = 1.0
# A store that has not answered for so long says nothing of now.
_UNANSWERED_S = 10.0
# A cluster takes some seconds to start another coordinator, and may have to look for room.
REPLACED_WITHIN_S = 30.0
# Beyond two renewals that did not come.
_LATE_S = 2.0
# Until two renewals were seen: a fourth of the lease, as processes of the first release do it, and the pause between two looks.
_RENEWALS_PER_LEASE, _PAUSE_S = 4, 5.0
# What follows sooner is no renewal by the clock: the holder had something to say.
_LEAST_S = 4.0


class TrainerSigns:
    """What the store of one job says of whoever writes to it. Reads only; one thread's own.

    A process of this machine is looked up, so its death is seen at once. One elsewhere renews its lease every few seconds: how
    long it has not is measured by the clock of this process alone, whatever the two machines take for the time.
    """

    def __init__(self, job: str, location: Location, clock: Clock) -> None:
        self._job = job
        self._location = location
        self._clock = clock
        self._newest: LeaseRecord | None = None
        self._heard_s = 0.0
        self._every_s: float | None = None

    def look(self) -> Trainer:
        """How the job stands now. Raises StoreUnavailableError."""
        _, record = newest_lease(self._location)
        url = printable_url(self._location.url)
        if record is None:
            return Trainer(self._job, url, "unknown")
        if record != self._newest:
            self._note(record)
        silent_s = self._clock.monotonic_s() - self._heard_s
        state = self._state(record, silent_s)
        return Trainer(
            job=self._job,
            store=url,
            state=state,
            host=record.holder.host,
            pid=record.holder.pid,
            silent_s=silent_s,
            ended_us=record.renewed_us if state == "ended" else None,
        )

    def _note(self, record: LeaseRecord) -> None:
        """There is news of it."""
        before, self._newest = self._newest, record
        self._heard_s = self._clock.monotonic_s()
        if before is None:
            if record.holder.is_on_this_kernel():
                self._heard_s -= max(0.0, (self._clock.now_us() - record.renewed_us) / 1e6)
        elif before.holder.nonce != record.holder.nonce:
            self._every_s = None
        else:
            every_s = (record.renewed_us - before.renewed_us) / 1e6  # both by its own clock
            self._every_s = every_s if every_s >= _LEAST_S else self._every_s

    def _state(self, record: LeaseRecord, silent_s: float) -> TrainerState:
        lease_s = record.lease_us / 1e6
        is_running = record.holder.is_running()
        if record.released:
            return "ended"
        if is_running is False:
            is_replaced = record.holder.is_replaced and silent_s < REPLACED_WITHIN_S
            return "replacing" if is_replaced else "vanished"
        if silent_s > lease_s and is_running is None:
            return "vanished"
        usual_s = lease_s / _RENEWALS_PER_LEASE + _PAUSE_S
        every_s = min(self._every_s or usual_s, usual_s)
        return "silent" if silent_s > 2 * every_s + _LATE_S else "alive"


class Trainers:
    """Looks after the jobs behind some models, each in a thread of its own, so that no store holds up another.

    Safe to use from several threads.
    """

    def __init__(self, clock: Clock, stopped: threading.Event) -> None:
        self._clock = clock
        self._stopped = stopped
        self._changing = threading.Lock()
        self._watches: dict[tuple[str, int], _Watch] = {}

    def follow(self, models: Iterable[FollowedModel]) -> None:
        """Look after the jobs of these, and no others."""
        wanted = {(one.name, one.added): one for one in models}
        with self._changing:
            for key in self._watches.keys() - wanted.keys():
                self._watches.pop(key).is_wanted = False
            for key in wanted.keys() - self._watches.keys():
                watch = self._watches[key] = _Watch(wanted[key], self._clock)
                threading.Thread(
                    target=watch.run, args=(self._stopped.wait,), name="trainer", daemon=True
                ).start()

    def of(self, name: str) -> Trainer | None:
        """The job behind a model; None: nobody looks after it, or the first look is not over."""
        with self._changing:
            found = [watch for (known, _), watch in self._watches.items() if known == name]
        return found[0].now() if found else None


class _Watch:
    """One job. is_wanted: False ends it."""

    def __init__(self, model: FollowedModel, clock: Clock) -> None:
        self.is_wanted = True
        self._model = model
        self._clock = clock
        self._said: Trainer | None = None
        self._said_s = clock.monotonic_s()

    def now(self) -> Trainer | None:
        """What was seen last, unless that is too long ago."""
        said, ago_s = self._said, self._clock.monotonic_s() - self._said_s
        if ago_s <= _UNANSWERED_S:
            return said
        said = said or Trainer(self._model.name, printable_url(self._model.store), "unknown")
        return replace(said, state="unknown")

    def run(self, wait: Callable[[float], bool]) -> None:
        signs: TrainerSigns | None = None
        while self.is_wanted:
            try:
                if signs is None:
                    location = open_location(self._model.store)
                    signs = TrainerSigns(self._model.name, location, self._clock)
                self._said, self._said_s = signs.look(), self._clock.monotonic_s()
            except PsError:
                pass  # now() tells of it once it lasts; replicas say why they cannot read
            if wait(_LOOK_S):
                return
