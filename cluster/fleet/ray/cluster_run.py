"""One run of a job on a cluster, as the command that follows it has it."""

from __future__ import annotations

import secrets
from contextlib import suppress
from typing import TYPE_CHECKING

from ray.exceptions import RayError

from trilith.base.errors import PsError, ShardUnavailableError
from trilith.cluster.errors import ReplacedError, RunError, UnsavedError
from trilith.cluster.fleet.ray.actors import find_coordinator
from trilith.cluster.fleet.ray.calls import call
from trilith.cluster.fleet.ray.ending import end_run
from trilith.cluster.fleet.ray.internals import actor_id
from trilith.cluster.fleet.ray.old_replicas import find_replicas
from trilith.cluster.fleet.ray.replacing import is_being_replaced

if TYPE_CHECKING:
    import threading
    from collections.abc import Callable

    from ray.actor import ActorHandle

    from trilith.base.clock import Clock
    from trilith.cluster.fleet.ray.report import JobGlance, JobResult
    from trilith.cluster.fleet.ray.shipping import Shipped
    from trilith.cluster.progress import RunProgress

_LOOK_S = 0.25
_LOOK_DEADLINE_S = 10.0
# Ray restarts a coordinator in seconds. After this long, a command that waits for the end of the stream gives up.
_LOST_S = 180.0
# Workers come to rest, everything is saved, replicas finish their calls, shards are hashed.
_FINISH_S = 600.0


class ClusterRun:
    """A job on a cluster that this process is connected to. One thread's.

    attached: it ran already. has_begun: it learns, or has; failed: it will not. ended_elsewhere: another
    command has ended it in order, and ends its processes. say: told what a person
    should know; step: what is being done before it learns. coordinator: the run's, and never that of a later one. run: see
    names.replica_name.
    """

    def __init__(
        self,
        job: Shipped,
        coordinator: ActorHandle,
        run: int,
        *,
        attached: bool,
        say: Callable[[str], None],
        step: Callable[[str], None],
        clock: Clock,
    ) -> None:
        self.job = job
        self._coordinator = coordinator
        self._run = run
        self.attached = attached
        self.has_begun = self.failed = self.ended_elsewhere = False
        self._say = say
        self._step = step
        self._clock = clock
        # The coordinator's process, and how many of its messages have been passed on.
        self._heard: tuple[str | None, int] = (None, 0)
        self._told_serving: set[str] = set()
        self._told_http: set[str] = set()
        self._told_admin: str | None = None
        self._told_page: str | None = None
        self._told_events = self._has_finished = self._has_reached_end = False
        self._told_step: str | None = None
        self._name = secrets.token_hex(8)
        self._result: JobResult | None = None
        self._is_detached = False

    def follow(
        self,
        stop: threading.Event,
        on_progress: Callable[[RunProgress], None],
        *,
        hold: bool = False,
    ) -> JobGlance | None:
        """Tell how it goes until the stream ends, or stop is set; with hold, until stop is set.

        Ends as well where somebody else ends the job in order; finish() then has what it came to. Returns
        the last look at it. Raises what the job failed with before it learned, RunError where
        it has been ended by somebody else, ReplacedError where its end was missed and the job
        is another command's by now. If the coordinator stays silent, raises RunError too, but with hold waits until stop is set.
        """
        glance: JobGlance | None = None
        lost_since_s: float | None = None
        while not stop.is_set():
            try:
                glance = self._look()
            except ShardUnavailableError as error:
                now_s = self._clock.monotonic_s()
                self._check_there()
                if not hold and lost_since_s is not None and now_s - lost_since_s >= _LOST_S:
                    raise RunError(
                        f"the coordinator of {self.job.name} has not answered for {_LOST_S:g} s; check "
                        "the cluster (ray status), then run the same command again"
                    ) from error
                if lost_since_s is None:
                    lost_since_s = now_s
                    so = (
                        "; it is being replaced, and learning and serving go on"
                        if self.has_begun
                        else " yet"
                    )
                    self._say(f"{error.where} does not answer{so}")
            else:
                if lost_since_s is not None:
                    lost_since_s = None
                    self._say("the coordinator answers again")
                if self._result is not None:
                    return glance
                if self._tell(glance, on_progress) and not hold:
                    self._has_reached_end = glance.failure is None
                    return glance
            stop.wait(_LOOK_S)
        return glance

    def finish(self, *, digest: bool = False) -> JobResult:
        """End the job in order; what it came to. Raises RunError where it cannot be ended so."""
        if self._result is not None:
            return self._result
        try:
            outcome: JobResult = call(
                "the coordinator",
                self._coordinator,
                "finish",
                _FINISH_S,
                self._name,
                digest=digest,
                # Left out by default: the job may run an earlier release, which does not know it.
                **({"to_end": True} if self._has_reached_end else {}),
            )
        except PsError as error:
            self._check_own()
            raise UnsavedError(
                f"{self.job.name} could not be ended in order, and goes on from its newest restore "
                f"point next time: {error}"
            ) from error
        self.ended_elsewhere, self._has_finished = outcome.is_handed_over, True
        return outcome

    def detach(self) -> None:
        """Leave the job running when this command ends."""
        self._is_detached = True
        self._say(
            f"{self.job.name} keeps running: trilith stop ends it. The same command attaches to it again if its "
            "coordinator is healthy; otherwise trilith serve --replace takes over from its replicas"
        )

    def end_after(self, error: BaseException) -> None:
        """Clean up after an error in this command. Replicas that may be serving are ended only if the job was told to stop.

        A job that this command only attached to is ended only if it has failed to start. Raises as end() does.
        """
        if not self._has_finished and not isinstance(error, UnsavedError):
            if self.ended_elsewhere or (self.attached and not self.failed):
                return
            if self._may_be_serving():
                self.detach()
        self.end()

    def end(self) -> None:
        """End what is left of this run, unless it was detached or another command ends it. Raises RunError where some is left."""
        name = self.job.name
        if self._is_detached or self.ended_elsewhere or self._is_superseded():
            return
        # Who replaces a job leaves alone one that was finished.
        if not self._has_finished and is_being_replaced(name):
            self._say(f"another command is replacing {name}; its processes are left to that one")
            return
        if not self.attached:
            self._step("ending the job's processes")
        end_run(name, self._run, self._say, self._clock)

    def _may_be_serving(self) -> bool:
        """Return whether clients may depend on a replica of this run. A silent one counts unless the job has never begun."""
        try:
            own = [one for one in find_replicas(self.job.name) if one.run == self._run]
        except RayError:  # the head is away
            return True
        return any(one.may_answer and (self.has_begun or one.standing is not None) for one in own)

    def _is_superseded(self) -> bool:
        """Whether its coordinator is gone, and what there is of the job belongs to another run, or waits for one."""
        name = self.job.name
        found = find_coordinator(name)
        if found is not None:
            return actor_id(found) != actor_id(self._coordinator)
        own = (one.standing for one in find_replicas(name) if one.run == self._run)
        return is_being_replaced(name) or any(one and one["is_behind"] for one in own)

    def _check_own(self) -> None:
        if self._is_superseded():
            self.ended_elsewhere = True
            raise ReplacedError(self.job.name)

    def _look(self) -> JobGlance:
        def look() -> JobGlance:
            handle, seen = self._coordinator, (*self._heard, self._name)
            glance: JobGlance = call("the coordinator", handle, "look", _LOOK_DEADLINE_S, *seen)
            return glance

        glance = look()
        if glance.result is not None:
            self._result, self.ended_elsewhere = glance.result, True
            self._say(
                f"{self.job.name} is being replaced by another command; its replicas answer until the new ones do"
                if glance.result.is_handed_over
                else f"{self.job.name} was ended by somebody else (trilith stop, or another driver)"
            )
            with suppress(PsError):
                look()  # By that the coordinator knows that it need not wait for this process.
        return glance

    def _check_there(self) -> None:
        """Raise ReplacedError or RunError if Ray no longer has this run's coordinator. Without the head, nobody can tell."""
        with suppress(RayError):
            self._check_own()
            if find_coordinator(self.job.name) is None:
                raise RunError(
                    f"the coordinator of {self.job.name} is gone: another user or Ray stopped it. Run the same "
                    "command again to resume from the newest checkpoint"
                )

    def _tell(self, glance: JobGlance, on_progress: Callable[[RunProgress], None]) -> bool:
        """Whether there is nothing more to wait for."""
        for message in glance.said:
            self._say(message)
        before = self._heard[1] if self._heard[0] == glance.process else 0
        self._heard = (glance.process, before + len(glance.said))
        if glance.step is not None:
            if glance.failure is not None:
                self.failed = True
                raise glance.failure
            if glance.step != self._told_step:
                self._told_step = glance.step
                self._step(glance.step)
            return False
        self.has_begun = True
        if glance.admin is not None and glance.admin != self._told_admin:
            self._told_admin = glance.admin
            self._say(f"ps-admin reaches this job at {glance.admin}")
        if glance.page is not None and glance.page != self._told_page:
            self._told_page = glance.page
            self._say(f"see how it stands: {glance.page}")
        if glance.events is not None and not self._told_events:
            self._told_events = True
            self._say(f"taking events on {glance.events}")
        # A new coordinator has not heard of the replicas yet.
        if glance.http and set(glance.http) != self._told_http:
            self._told_http = set(glance.http)
            self._say(f"answering HTTP at {', '.join(glance.http)}")
        if glance.serving and set(glance.serving) != self._told_serving:
            self._told_serving = set(glance.serving)
            self._say(f"serving {self.job.name} on {', '.join(glance.serving)}")
        if glance.progress is not None:
            on_progress(glance.progress)
        return glance.ended or glance.failure is not None
