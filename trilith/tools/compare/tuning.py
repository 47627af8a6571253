"""Hyperparameter search in rounds of side-by-side comparisons.

1. Optuna suggests a round of trials. The first round includes the unchanged job.
2. The trials train on one read of the stream (tools.compare.comparison).
3. Optuna receives each loss. All rounds use the same stream, so their losses are comparable. A trial that was
stopped early gets its round's best loss plus its gap to that trial.

The search ends when the trials are used up, or when another round would exceed the time limit.
"""

from __future__ import annotations

import warnings
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any

import optuna

from trilith.tools.compare.findings import rank_trials

if TYPE_CHECKING:
    from collections.abc import Callable, Mapping, Sequence

    from trilith.base.clock import Clock
    from trilith.job.schema.document import KeyPath
    from trilith.tools.compare.comparison import TrialResult
    from trilith.tools.compare.search_space import Dimension

    Changes = Mapping[KeyPath, Any]
    # Trains trials side by side. Returns None if it was interrupted.
    Compare = Callable[[Sequence[Changes]], Sequence[TrialResult] | None]

# Suggested values are rounded to this many significant digits.
_DIGITS = 3


@dataclass(frozen=True, slots=True)
class Budget:
    """The limits of a search. `trials` does not count the unchanged job, and `time_s` is optional."""

    trials: int
    time_s: float | None = None
    together: int = 8


@dataclass(frozen=True, slots=True)
class SearchTrial:
    """One tried set of overrides, with its loss on the whole stream (estimated if it was stopped early)."""

    changes: Changes
    loss: float
    trial: TrialResult


def tune(
    dimensions: Sequence[Dimension],
    budget: Budget,
    compare: Compare,
    clock: Clock,
    *,
    seed: int,
    on_round: Callable[[Sequence[SearchTrial]], None],
) -> list[SearchTrial]:
    """Run the search and return all trials, best first. `on_round` receives them after each round."""
    optuna.logging.set_verbosity(optuna.logging.WARNING)
    with warnings.catch_warnings():
        # Optuna warns that these sampler options are experimental.
        warnings.simplefilter("ignore", optuna.exceptions.ExperimentalWarning)
        sampler = optuna.samplers.TPESampler(seed=seed, multivariate=True, constant_liar=True)
    study = optuna.create_study(sampler=sampler)

    began_s = clock.monotonic_s()
    longest_round_s = 0.0
    results: list[SearchTrial] = []
    trials_left = budget.trials
    while trials_left > 0:
        round_began_s = clock.monotonic_s()
        if budget.time_s is not None and round_began_s - began_s + longest_round_s > budget.time_s:
            break

        # The empty set of overrides is the unchanged job. It joins each round until there is a result.
        unchanged: list[Changes] = [] if results else [{}]
        round_size = min(trials_left, budget.together - len(unchanged))
        requested = [study.ask() for _ in range(round_size)]
        tried = [_suggest_changes(trial, dimensions) for trial in requested]
        trials = compare([*unchanged, *tried])
        if trials is None:
            break

        losses = _trial_losses(trials)
        for trial, loss in zip(requested, losses[len(unchanged) :], strict=True):
            if loss is None:
                study.tell(trial, state=optuna.trial.TrialState.FAIL)
            else:
                study.tell(trial, loss)

        results += [
            SearchTrial(changes, loss, result)
            for changes, loss, result in zip([*unchanged, *tried], losses, trials, strict=True)
            if loss is not None
        ]
        results.sort(key=lambda trial: trial.loss)
        trials_left -= len(requested)
        longest_round_s = max(longest_round_s, clock.monotonic_s() - round_began_s)
        on_round(results)
    return results


def _suggest_changes(trial: Any, dimensions: Sequence[Dimension]) -> Changes:
    return {dimension.path: _suggest_value(trial, dimension) for dimension in dimensions}


def _suggest_value(trial: Any, dimension: Dimension) -> Any:
    if dimension.choices:
        # Choose by index, because Optuna does not accept lists or mappings.
        return dimension.choices[
            trial.suggest_categorical(dimension.key, [*range(len(dimension.choices))])
        ]
    if dimension.is_whole:
        return trial.suggest_int(
            dimension.key, int(dimension.low), int(dimension.high), log=dimension.by_ratio
        )
    value = trial.suggest_float(
        dimension.key, dimension.low, dimension.high, log=dimension.by_ratio
    )
    return min(dimension.high, max(dimension.low, float(f"{value:.{_DIGITS}g}")))


def _trial_losses(results: Sequence[TrialResult]) -> list[float | None]:
    """Return each trial's loss, or None if it failed or trained on nothing."""
    losses: list[float | None] = [None] * len(results)
    findings = rank_trials(results)
    if findings is None:
        return losses

    for trial in findings.contenders:
        if trial.error is not None:
            continue
        gap = trial.against_best.loss
        if trial.stopped and gap is not None:
            losses[trial.number] = findings.best.loss + gap.value
        else:
            losses[trial.number] = trial.loss
    return losses
