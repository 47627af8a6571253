"""The public Job class, which trains or serves a job from Python."""

from __future__ import annotations

import json
import tempfile
from contextlib import contextmanager
from itertools import islice
from pathlib import Path
from typing import TYPE_CHECKING, Any

from trilith.api.iterable_events import IterableEvents
from trilith.api.loop import Loop
from trilith.base.clock import SystemClock
from trilith.base.errors import SpecError
from trilith.cluster.fleet.local.run import LocalRun
from trilith.job import load_job, parse_job
from trilith.job.plan import with_options
from trilith.job.planner import resolve
from trilith.job.warmup import warm_up

if TYPE_CHECKING:
    from collections.abc import Iterable, Iterator, Mapping

    from trilith.cluster.progress import RunProgress
    from trilith.job.job_file import LoadedJob as CheckedJob

    Events = Iterable[Mapping[str, Any]]


class Job:
    """A job that can be trained or served any number of times. Nothing is read or started until then.

    `job` is the path of a job file, or a mapping with the same keys. In a mapping, a computed column's
    `function` may be the function itself. `source` is optional if you pass events to train() or serve().

    >>> job = trilith.Job({
    ...     "job": "shop",
    ...     "label": {"column": "click"},
    ...     "features": [{"name": "item", "kind": "categorical"}],
    ...     "model": {"kind": "logistic"},
    ...     "serve": {"listen": "127.0.0.1:0"},
    ... })
    >>> events = [{"item": "lamp", "click": 1}, {"item": "chair", "click": 0}] * 50
    >>> job.train(events).examples
    100
    """

    def __init__(self, job: Mapping[str, Any] | str | Path) -> None:
        self._job = job

    def train(
        self, events: Events | None = None, *, max_examples: int | None = None
    ) -> RunProgress:
        """Train to the end of the stream, save to the job's store (if any), and return the final metrics.

        `events` replaces the job's source with records in time order, which are all read before training
        starts. Raises JobFileError or SourceError.
        """
        with _log_of(events) as folder:
            if events is not None and folder is not None:
                given = IterableEvents(islice(events, max_examples), folder, SystemClock())
                try:
                    given.write()
                finally:
                    given.close()
            plan = with_options(
                resolve(self._checked(folder)), max_examples=max_examples, keep_going=False
            )
            with LocalRun(
                plan,
                clock=SystemClock(),
                serve=False,
                prepare=lambda: warm_up(plan, duty="training"),
            ) as run:
                return run.run()

    @contextmanager
    def serve(self, events: Events | None = None) -> Iterator[Loop]:
        """Train and serve in this process for the duration of a `with` block, and yield a Loop.

        `events` replaces the job's source, and may be endless because a background thread consumes it. Raises
        JobFileError or SourceError if the job cannot start.
        """
        with _log_of(events) as folder:
            job = self._checked(folder)
            given = None
            if events is not None and folder is not None:
                given = IterableEvents(events, folder, SystemClock())
            plan = resolve(job, follow=True)
            with Loop(plan, given, actions=plan.actions) as loop:
                yield loop

    def _checked(self, log: Path | None) -> CheckedJob:
        """Load and validate the job. If given, `log` replaces the job's source."""
        if log is None and not isinstance(self._job, dict):
            return load_job(Path(str(self._job)))
        if isinstance(self._job, str | Path):
            found = load_job(self._job)
            root, folder = found.document.root, found.document.folder
        else:
            root, folder = _with_names(self._job), Path.cwd()
        if log is not None:
            root = {**root, "source": {"format": "log", "path": str(log)}}
        return parse_job(json.dumps(root), file="job", folder=folder)


@contextmanager
def _log_of(events: Events | None) -> Iterator[Path | None]:
    if events is None:
        yield None
        return
    with tempfile.TemporaryDirectory(prefix="trilith-") as folder:
        yield Path(folder) / "given"


def _with_names(value: Any) -> Any:
    if callable(value):
        name = f"{value.__module__}:{value.__qualname__}"
        if "<" in name:
            raise SpecError(
                f"{name} cannot be imported by the serving processes; define the function at the top of "
                "a module"
            )
        return name
    if isinstance(value, dict):
        return {key: _with_names(one) for key, one in value.items()}
    if isinstance(value, list | tuple):
        return [_with_names(one) for one in value]
    return value
