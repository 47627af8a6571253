"""Train several configurations of a job (trials) side by side on one stream.

1. Trials with the same examples share one reader, within a process or across processes.
2. Each trial is its own LocalRun, so its model and metrics match `trilith train` bit for bit.
3. Losses are summed over blocks of consecutive records, for confidence intervals.
4. Each time the record count doubles, losing trials are stopped early, unless `keep_all` is set. The decision
depends only on the data, not on which trial ran faster.
"""

from __future__ import annotations

from dataclasses import dataclass, replace
from typing import TYPE_CHECKING

from trilith.model.pipeline import Pipeline
from trilith.tools.compare.early_stopping import TrialPruner
from trilith.tools.compare.learners import run_trials_locally
from trilith.tools.compare.shared_batches import SharedTrialStream
from trilith.tools.compare.trials import Trial, TrialOutcome
from trilith.worker.learning.grain import trains_per_example
from trilith.worker.stream.waiting_folder import WaitingFolder

if TYPE_CHECKING:
    import threading
    from collections.abc import Callable, Mapping, Sequence

    from trilith.base.clock import Clock
    from trilith.job.plan import Plan
    from trilith.tools.compare.blocks import LossBlocks
    from trilith.tools.compare.learner_processes import LearnerProcesses
    from trilith.tools.compare.trials import TrialProgress


@dataclass(frozen=True, slots=True)
class TrialConfig:
    """One named configuration to compare."""

    name: str
    plan: Plan


@dataclass(frozen=True)
class TrialResult(TrialOutcome):
    """The result of training one job configuration (a trial) in a comparison.

    stopped_with: If this trial was stopped early, the loss sums of every trial then running, by trial number.
    """

    name: str
    plan: Plan
    stopped_with: Mapping[int, LossBlocks] | None


def training_only_plan(plan: Plan) -> Plan:
    """Return a copy of a job configuration with no checkpoint store, services or freshness metrics."""
    if not plan.train.metrics.has_labels:
        problem = (
            "a retrieval loss scores no given rows; run `trilith train`, which reports its metrics"
        )
        plan.task.job.reject(("model", "module"), problem)
    train = replace(
        plan.train,
        workers=1,
        standbys=0,
        quarantine=None,
        waiting=None if plan.train.delay is None else WaitingFolder(),
        metrics=replace(plan.train.metrics, frozen_s=None, checks_frozen=False),
    )
    return replace(
        plan, train=train, store=None, admin=None, guard=None, events=None, open_join=None
    )


def with_common_loss(
    settings: Sequence[TrialConfig], deciding: Sequence[TrialConfig]
) -> list[TrialConfig]:
    """Judge all trials by their ranking if any of `deciding` is judged so."""
    is_ranked = any(trial.plan.train.metrics.is_ranked for trial in deciding)
    ranked = (0,) if is_ranked else ()  # the indexes of the labels that are judged by ranking
    trials = []
    for trial in settings:
        train = trial.plan.train
        train = replace(train, metrics=replace(train.metrics, ranked=ranked))
        trials.append(replace(trial, plan=replace(trial.plan, train=train)))
    return trials


def compare_trials(
    settings: Sequence[TrialConfig],
    clock: Clock,
    stop: threading.Event,
    *,
    keep_all: bool,
    hashed: bool = False,
    on_progress: Callable[[Sequence[TrialProgress]], None] | None = None,
    processes: LearnerProcesses | None = None,
) -> list[TrialResult]:
    """Train all configurations until the stream ends or `stop` is set, and return the results in order.

    keep_all: Disable early stopping. hashed: Compute a hash of each trained model.
    on_progress: Receives progress twice a second. processes: Child processes to train in, if any.
    A trial's own failure goes to TrialResult.error. Raises startup errors, and RunError if a process dies.
    """
    settings = with_common_loss(settings, settings)
    plans = [training_only_plan(setting.plan) for setting in settings]

    trials: list[Trial] = []
    streams: dict[int, SharedTrialStream] = {}
    for stream, numbers in enumerate(_group_by_stream(plans)):
        with_lookups = any(_uses_batch_lookups(plans[number]) for number in numbers)
        streams[stream] = SharedTrialStream(plans[numbers[0]], with_lookups)
        trials += [
            Trial(number, settings[number].name, plans[number], stream) for number in numbers
        ]
    trials.sort(key=lambda trial: trial.number)

    def report_progress(progress: Mapping[int, TrialProgress]) -> None:
        if on_progress is not None:
            on_progress([progress[number] for number in sorted(progress)])

    pruner = TrialPruner(len(trials), keep_all=keep_all)
    run = run_trials_locally if processes is None else processes.run_trials
    outcomes = run(trials, streams, stop, pruner, clock, hashed=hashed, on_progress=report_progress)
    return [
        TrialResult(
            name=trial.name,
            plan=trial.plan,
            stopped_with=pruner.stopped.get(trial.number),
            **vars(outcomes[trial.number]),
        )
        for trial in trials
    ]


def _group_by_stream(plans: Sequence[Plan]) -> list[list[int]]:
    """Group the indexes of the job configurations that read identical training batches."""
    groups: list[list[int]] = []
    for number, plan in enumerate(plans):
        for group in groups:
            first = plans[group[0]]
            if first.examples == plan.examples and _stream_key(first) == _stream_key(plan):
                group.append(number)
                break
        else:
            groups.append([number])
    return groups


def _stream_key(plan: Plan) -> tuple[object, ...]:
    """Return the training settings on which trials must agree to share their batches."""
    train = plan.train
    return (
        train.batch_size,
        train.growth,
        train.passes,
        train.max_examples,
        train.max_jump_s,
        train.replay,
        train.delay,
        train.metrics.columns,
    )


def _uses_batch_lookups(plan: Plan) -> bool:
    """Return whether a job looks up embeddings once per batch, not per example. This only affects speed."""
    per_example = trains_per_example(plan.train.grain, len(plan.shards), is_local=True)
    return (
        not per_example or len(plan.shards) > 1 or Pipeline.from_model(plan.make_model()).is_layered
    )
