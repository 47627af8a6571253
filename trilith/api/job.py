"""The public Job class, which trains or serves a job from Python."""

from __future__ import annotations

import json
import os
import tempfile
from contextlib import ExitStack, closing, contextmanager
from dataclasses import replace
from functools import partial
from itertools import islice
from pathlib import Path
from typing import TYPE_CHECKING, Any, cast

from trilith.api.blas_threads import limit_blas_threads
from trilith.api.errors import NotFittedError, notify_trainer, warn
from trilith.api.frames import is_table
from trilith.api.inline.saving import EngineCopy
from trilith.api.input_data import plan_for_data, with_another_pass
from trilith.api.iterable_events import IterableEvents, without_log_link
from trilith.api.loading import load, model_from_state_copy
from trilith.api.loop import Loop
from trilith.api.model_keys import job_from_keys, to_json_types
from trilith.api.progress_line import progress_line
from trilith.base.clock import SystemClock
from trilith.cluster.fleet.local.run import LocalRun
from trilith.job import load_job
from trilith.job.plan import with_cli_overrides
from trilith.job.planner import resolve_plan
from trilith.job.schema.compatibility import require_compatible
from trilith.job.schema.document import parse_document, read_document
from trilith.job.warmup import warm_up
from trilith.ps.block.codec import encode_block
from trilith.ps.store.description import describe_model
from trilith.ps.store.resume import ResumeSpec
from trilith.worker.accounting.state import WorkerState

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable, Iterator, Mapping

    from trilith.api.model import Model
    from trilith.cluster.fleet.local.local_fleet import LocalInstance
    from trilith.job.plan import Plan
    from trilith.job.schema.job_file import LoadedJob
    from trilith.worker.metrics.progress import RunProgress

    Events = Iterable[Mapping[str, Any]]


class Job:
    """A job that can be trained or served any number of times. Nothing is read or started until then.

    Args:
        job: The path of a job file, or a mapping with the same keys. In a mapping, a computed column's `function` may
            be the function itself. `source` is optional if you pass events to train() or serve().
            A job without `source` and `model` consists of tables alone, which your own loop trains inside serve().

    Examples:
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
        >>> job.model.predict_one({"item": "lamp"}) > 0.5
        True
    """

    def __init__(self, job: Mapping[str, Any] | str | Path) -> None:
        self._job = job
        # This is None before train(), and then a function that the `model` property replaces with the Model it builds.
        self._model: Model | Callable[[], Model] | None = None

    @property
    def model(self) -> Model:
        """The Model that the last train() call produced. Raises NotFittedError before that."""
        if self._model is None:
            raise NotFittedError("the job has no model yet; call train(), or use trilith.load()")
        if callable(self._model):
            self._model = self._model()
        return self._model

    def train(
        self, events: Any = None, *, max_examples: int | None = None, accept_change: bool = False
    ) -> RunProgress:
        """Train to the end of the stream, and return the final metrics. `model` then holds the trained model.

        With a store, the job resumes from it and saves to it. It then reads only the new records of files.
        Other events that it gets again are trained on again, but do not count in the metrics.

        Args:
            events: Replaces the job's source with a DataFrame, an Arrow table, a path, or an iterable of records in
                time order. The records are all read before training starts.
            accept_change: Apply an edit of the job or its code that raises the loss, cannot be measured, or renames the job.

        Raises:
            JobFileError: If the job is invalid.
            SourceError: If the source cannot be read.
        """
        limit = None if max_examples is None else int(max_examples)
        with ExitStack() as stack:
            stack.enter_context(progress_line())
            plan = with_cli_overrides(
                self._build_plan(events, limit, stack), max_examples=limit, keep_going=False
            )
            notify = _warn_about_settings(plan)
            stack.enter_context(limit_blas_threads(plan))

            prepare = partial(warm_up, plan, duty="training")
            resume = ResumeSpec(accepts_change=accept_change)
            with LocalRun(
                plan,
                clock=SystemClock(),
                serve=False,
                resume_from=resume,
                notify=notify,
                prepare=prepare,
            ) as run:
                if run.coordinator.holds.is_training_paused:
                    warn("training is paused; it continues after ps-admin resume training")
                progress = run.run()
                self._model = _model_factory(run)

        has_trained = progress.examples != progress.examples_before
        if events is not None and not has_trained:
            warn(
                "nothing was trained: the events are empty, or the store has already read this file"
            )
        return progress

    @contextmanager
    def serve(self, events: Events | None = None, *, accept_change: bool = False) -> Iterator[Loop]:
        """Train and serve in this process for the duration of a `with` block, and yield a Loop.

        Args:
            events: Replaces the job's source, and may be endless because a background thread consumes it.
            accept_change: Apply an edit of the job or its code that raises the loss, cannot be measured, or renames the job.

        Raises:
            JobFileError: If the job is invalid.
            SourceError: If the source cannot be read.
        """
        with _temporary_event_log(events) as folder:
            job = self._load_and_validate(folder)
            writer = None
            if events is not None and folder is not None:
                writer = IterableEvents(events, folder, SystemClock())
            with progress_line():
                plan = resolve_plan(job, follow=True)
                if writer is not None:
                    plan = without_log_link(plan)
                notify = _warn_about_settings(plan)
                resume = ResumeSpec(accepts_change=accept_change)
                loop = Loop(plan, writer, actions=plan.actions, say=notify, resume_from=resume)
            with limit_blas_threads(plan), loop:
                yield loop

    def _build_plan(self, events: Any, limit: int | None, stack: ExitStack) -> Plan:
        """Return the plan for training on `events`, or on the job's own source if that is None.

        The first `limit` records of an iterable are written to a temporary event log, which `stack` deletes.
        """
        if events is None:
            job = self._load_and_validate(log=None)
            require_compatible(job.document, "Job.train")
            return resolve_plan(job)
        if is_table(events) or isinstance(events, str | os.PathLike):
            return plan_for_data(events, *self._read_job_keys())

        folder = Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="trilith-")))
        log = folder / "given"
        writer = IterableEvents(islice(events, limit), log, SystemClock())
        with closing(writer):
            writer.write()

        job = self._load_and_validate(log)
        plan = resolve_plan(job)
        plan = replace(plan, source=writer.with_stable_name(plan.source), open_source=None)
        return with_another_pass(without_log_link(plan), job, writer.records)

    def _read_job_keys(self) -> tuple[dict[str, Any], Path]:
        """Return the job's keys, and the folder to which their paths are relative."""
        if isinstance(self._job, str | Path):
            document = read_document(Path(self._job), os.environ)
        else:
            text = json.dumps(to_json_types(self._job))
            document = parse_document(text, "job", Path.cwd(), os.environ)
        return document.root, document.folder

    def _load_and_validate(self, log: Path | None) -> LoadedJob:
        """Load and validate the job. If given, `log` replaces the job's source."""
        if log is None and isinstance(self._job, str | Path):
            return load_job(self._job)
        keys, folder = self._read_job_keys()
        source = {} if log is None else {"source": {"format": "log", "path": str(log)}}
        return job_from_keys(keys | source, folder, "job")


def _warn_about_settings(plan: Plan) -> Callable[[str], None]:
    """Issue the plan's warnings, and return a receiver for the run's messages that does not repeat them."""
    for warning in plan.warnings:
        warn(warning)

    def notify(message: str) -> None:
        if message not in plan.warnings:
            notify_trainer(message)

    return notify


def _model_factory(run: LocalRun) -> Callable[[], Model]:
    """Return a function that builds the Model of a run that has ended."""
    job = run.coordinator.job
    plan = run.coordinator.plan
    if plan.store is not None:
        return partial(load, plan.store.url)

    # Without a store, the state is copied from the shards now, because they end with the run.
    leaders = [
        cast("LocalInstance", led.instance) for _, led in sorted(job.leaders.by_shard().items())
    ]
    blocks = [encode_block(leader.port.export()) for leader in leaders]
    state = job.members.merged_state() or WorkerState({})
    copy = EngineCopy(describe_model(plan.shards), blocks, state.encode())
    assert plan.definition is not None  # noqa: S101  # it comes from a job
    return partial(model_from_state_copy, plan.definition, copy)


@contextmanager
def _temporary_event_log(events: Events | None) -> Iterator[Path | None]:
    """Yield a temporary path for the log of these events, or None if `events` is None."""
    if events is None:
        yield None
        return
    with tempfile.TemporaryDirectory(prefix="trilith-") as folder:
        yield Path(folder) / "given"
