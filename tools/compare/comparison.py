"""Several settings of a job learn side by side from one stream, each by the engine that runs a job alone.

1. The stream is read and made into batches once for all settings with the same examples, whether they learn in this process
   (SharedBatches) or in several (LearnerProcesses).
2. Each setting is a LocalRun of its own, so its model and its figures are those of `trilith train`, bit for bit.
3. What was predicted is counted by block of the stream, the same for all (BlockSums).
4. Whenever the stream has doubled, models that are hopeless are stopped (Race), unless all are to be kept. Whether one is
   depends on the stream alone, not on which model was faster.
"""

from __future__ import annotations

from dataclasses import dataclass, replace
from typing import TYPE_CHECKING

from trilith.model.model import LayeredModel
from trilith.tools.compare.entrants import Entrant
from trilith.tools.compare.learners import learn_here
from trilith.tools.compare.race import Race
from trilith.tools.compare.shared_batches import StreamOfSeveral

if TYPE_CHECKING:
    import threading
    from collections.abc import Callable, Mapping, Sequence

    from trilith.base.clock import Clock
    from trilith.cluster.progress import RunProgress
    from trilith.job.plan import Plan
    from trilith.tools.compare.blocks import Blocks
    from trilith.tools.compare.entrants import Look
    from trilith.tools.compare.learner_processes import LearnerProcesses
    from trilith.worker.metrics.progressive import ProgressiveMetrics


@dataclass(frozen=True, slots=True)
class Setting:
    """One contender. name: what tells it from the others."""

    name: str
    plan: Plan


@dataclass(frozen=True, slots=True)
class Contender:
    """What became of one setting.

    learning_s: of processor, to predict, learn and validate. reading_s: of processor, to read and prepare what it
    learned from, which it shared. blocks: by block of the stream. stopped_with: the blocks of all that still learned when it
    was stopped as hopeless, by number; None: it was not. error: why it learned no further, if something went wrong.
    """

    name: str
    plan: Plan
    progress: RunProgress
    metrics: ProgressiveMetrics
    digest: str | None
    blocks: Blocks
    learning_s: float
    reading_s: float
    stopped_with: Mapping[int, Blocks] | None = None
    error: Exception | None = None


def alone(plan: Plan) -> Plan:
    """The plan of a run that only learns: it keeps nothing, listens nowhere and compares itself with nothing."""
    train = replace(
        plan.train,
        workers=1,
        standbys=0,
        quarantine=None,
        metrics=replace(plan.train.metrics, frozen_s=None),
    )
    return replace(
        plan, train=train, store=None, admin=None, guard=None, events=None, open_join=None
    )


def compare(
    settings: Sequence[Setting],
    clock: Clock,
    stop: threading.Event,
    *,
    keep_all: bool,
    hashed: bool = False,
    on_look: Callable[[Sequence[Look]], None] | None = None,
    processes: LearnerProcesses | None = None,
) -> list[Contender]:
    """Let all settings learn to the end of the stream, or until stop is set; in the order given.

    keep_all: stop none as hopeless. hashed: with a digest of each. on_look: told twice a second how they stand. processes: they
    learn there; None: here, where their kernels are compiled. What one ends with is its own matter (Contender.error); raises what
    a run raises that cannot begin, and RunError where a process has died.
    """
    entrants: list[Entrant] = []
    streams: dict[int, StreamOfSeveral] = {}
    for stream, same in enumerate(_same_examples([alone(setting.plan) for setting in settings])):
        with_lookups = any(_looks_up(plan) for _, plan in same)
        streams[stream] = StreamOfSeveral(same[0][1], with_lookups)
        entrants += [Entrant(n, settings[n].name, plan, stream) for n, plan in same]
    entrants.sort(key=lambda one: one.number)

    def tell(looks: Mapping[int, Look]) -> None:
        if on_look is not None:
            on_look([looks[number] for number in sorted(looks)])

    race = Race(len(entrants), keep_all=keep_all)
    learn = learn_here if processes is None else processes.learn
    learned = learn(entrants, streams, stop, race, clock, hashed=hashed, on_look=tell)
    return [
        Contender(
            name=one.name,
            plan=one.plan,
            progress=learned[one.number].progress,
            metrics=learned[one.number].metrics,
            digest=learned[one.number].digest,
            blocks=learned[one.number].blocks,
            learning_s=learned[one.number].learning_s,
            reading_s=learned[one.number].reading_s,
            stopped_with=race.stopped.get(one.number),
            error=learned[one.number].error,
        )
        for one in entrants
    ]


def _same_examples(plans: Sequence[Plan]) -> list[list[tuple[int, Plan]]]:
    """The plans with their numbers, those together that learn the same batches."""
    found: list[list[tuple[int, Plan]]] = []
    for number, plan in enumerate(plans):
        for group in found:
            first = group[0][1]
            if first.examples == plan.examples and _stream_of(first) == _stream_of(plan):
                group.append((number, plan))
                break
        else:
            found.append([(number, plan)])
    return found


def _stream_of(plan: Plan) -> tuple[object, ...]:
    train = plan.train
    return (
        train.batch_size,
        train.grows,
        train.passes,
        train.max_examples,
        train.max_jump_s,
        train.replay,
        train.metrics.columns,
    )


def _looks_up(plan: Plan) -> bool:
    """Whether its learner wants the lookups of whole batches; where this errs it only costs time."""
    return plan.train.grain == "batch" or isinstance(plan.make_model(), LayeredModel)
