"""Resolve a job's `statistics` section: which IDs get statistics, and which become model inputs."""

from __future__ import annotations

from dataclasses import replace
from typing import TYPE_CHECKING

from trilith.job.model_recipe import LEGACY_VERSION, Decision, SlateRoles, StatisticsSet
from trilith.job.recipe.defaults import Defaults
from trilith.job.recipe.slate_roles import decide_slate_roles
from trilith.job.recipe.stacking import decide_stacking
from trilith.job.schema.problems import did_you_mean
from trilith.job.schema.slates import SlatesSection
from trilith.job.tasks import task_of
from trilith.model.features.statistic import VIEW, CounterKey, Statistic
from trilith.model.features.statistics import (
    VIEWS,
    Statistics,
    StatisticsSection,
)
from trilith.ps.kernels.counters import TICK_S

if TYPE_CHECKING:
    from collections.abc import Collection, Iterator, Sequence

    from trilith.job.model_recipe import RecipeInputs, Slates
    from trilith.job.schema.job_file import LoadedJob
    from trilith.model.features import FeatureSpec
    from trilith.model.features.statistic import Context, Measure

_PATH = ("statistics",)
_LEGACY_LIMIT = 256
_IN_SLATES: tuple[Context, ...] = ("", "lead", "rank")


def with_statistics(
    given: RecipeInputs, features: FeatureSpec, slates: Slates | None
) -> tuple[FeatureSpec, Decision[StatisticsSet | None]]:
    """Add the job's statistics to its features, and return the decision too. Raises JobFileError."""
    job = given.job
    wanted = given.job.settings.statistics
    if wanted is None:
        return features, Decision(None)
    section = StatisticsSection() if wanted == "auto" else wanted
    known = {
        feature.name: feature
        for feature, field in zip(features.fid_features, features.layout.fields, strict=True)
        if field.pooling is None
    }
    _check_names(job, section.of or (), known, (*_PATH, "of"))
    labels = task_of(job).counted_labels()
    for at, window_s in enumerate(section.windows):
        if window_s % TICK_S:
            job.reject(
                (*_PATH, "windows", at),
                f"the window is {window_s:g} s; give an even number of seconds, 10 or more",
            )
    windows_s = tuple(sorted({round(window_s) for window_s in section.windows}))
    measured = _counted_outcomes(job, section.count, labels)
    has_slates = slates is not None
    is_reduced = False
    if section.of is not None:
        roles = SlateRoles(tuple(section.of))
        reason = "the full set for each listed feature"
        counted, inputs = _statistics_for_features(
            section.of, labels, windows_s, has_slates=has_slates
        )
    else:
        # A bandit's crosses, and fixed features such as the position, are neither items nor users.
        skipped = {
            *features.held,
            *(feature.name for feature in job.settings.features if feature.is_added),
        }
        known = {name: feature for name, feature in known.items() if name not in skipped}
        if isinstance(job.settings.slates, SlatesSection):
            _check_names(job, job.settings.slates.items, known, ("slates", "items"))
        roles = decide_slate_roles(given, features, known, slates)
        is_legacy = given.version == LEGACY_VERSION
        if has_slates and (roles.items or is_legacy):
            counted, inputs = _slate_statistics(roles, labels, windows_s)
            items = ", ".join(roles.items) or "none"
            reason = f"item features: {items}; user: {roles.who or 'none'}"
        else:
            names = roles.items if is_legacy else (*roles.items, *roles.shared)
            counted, inputs = _statistics_for_features(names, labels, windows_s, has_slates=False)
            reason = "the full set for each ID feature"
            if why := _reduced_statistics_reason(given, len(inputs)):
                is_reduced = True
                reason = f"a few for each ID feature, because {why}"
                inputs = tuple(_reduced_statistics(counted, labels, windows_s))
            inputs = (*inputs, *_slate_size_statistics(has_slates=has_slates))
    inputs = tuple(
        statistic
        for statistic in inputs
        if statistic.context == "size" or (statistic.outcome or VIEW) in measured
    )
    inputs = (*inputs, *_mean_statistics(section.mean, inputs, windows_s))
    used = {statistic.of for statistic in inputs}
    counted = tuple(key for key in counted if key in used)
    statistics = Statistics(counted, inputs, labels, windows_s, section.mean)
    with job.located_at(*_PATH):
        _ = statistics.rule
        features = replace(
            features,
            features=(*features.features, *inputs),
            enrichers=(*features.enrichers, statistics),
        )
    return features, Decision(
        StatisticsSet(len(inputs), roles, is_reduced), reason, "statistics.of"
    )


def _check_names(
    job: LoadedJob, names: Sequence[str], known: Collection[str], path: tuple[str, ...]
) -> None:
    for at, name in enumerate(names):
        if name not in known:
            job.reject(
                (*path, at),
                f"found {name}, which is not a feature with one ID per "
                f"example{did_you_mean(name, known)}; allowed: {', '.join(known)}",
            )


def _reduced_statistics_reason(given: RecipeInputs, full: int) -> str | None:
    """Return why a job without slates gets a few statistics, or None if it gets all `full` of them."""
    is_new = given.version > LEGACY_VERSION
    model = given.job.settings.model
    if (base := given.base) is not None:
        of_base = base.statistics.value
        is_full = (is_new or base.stacking.value) and of_base and not of_base.is_reduced
        return None if is_full else "the base model has no more"
    if not model.has_layers:
        return "more would slow this model down"
    if not is_new and full > _LEGACY_LIMIT:
        return f"the store was created with a limit of {_LEGACY_LIMIT}"
    if is_new and Defaults(given.job).loss.of_numbers and not model.dependencies:
        return None
    return None if decide_stacking(given).value else "more add noise without stacking"


def _mean_statistics(
    columns: Sequence[str], inputs: Sequence[Statistic], windows_s: Sequence[int]
) -> Iterator[Statistic]:
    """Yield the running-mean features of `columns` for each single ID feature that has statistics."""
    contexts: dict[CounterKey, dict[Context, None]] = {}
    for statistic in inputs:
        if len(statistic.of.of) == 1:
            contexts.setdefault(statistic.of, {})[statistic.context] = None
    for of, seen in contexts.items():
        yield from _expand_statistics(of, "mean", columns, windows_s, tuple(seen))


def _counted_outcomes(
    job: LoadedJob, names: Sequence[str] | None, labels: Sequence[str]
) -> Collection[str]:
    """Return the event types (views and labels) that the job file key statistics.count selects."""
    outcomes = {VIEWS: VIEW, **{name: name for name in labels}}
    for at, name in enumerate(names or ()):
        if name not in outcomes:
            job.reject(
                (*_PATH, "count", at),
                f"found {name}, which is not a label{did_you_mean(name, outcomes)}; allowed: "
                f"{', '.join(outcomes)}",
            )
    return {outcomes[name] for name in names or outcomes}


def _expand_statistics(
    of: CounterKey,
    measure: Measure,
    outcomes: Sequence[str],
    windows_s: Sequence[int] = (0,),
    contexts: Sequence[Context] = ("",),
) -> Iterator[Statistic]:
    for outcome in outcomes:
        for window_s in windows_s:
            for context in contexts:
                yield Statistic(of, measure, outcome, window_s, context)


def _full_statistics(
    of: CounterKey, labels: Sequence[str], windows_s: Sequence[int], contexts: Sequence[Context]
) -> Iterator[Statistic]:
    yield from _expand_statistics(of, "count", (VIEW, *labels), windows_s, contexts)
    yield from _expand_statistics(of, "rate", labels, windows_s, contexts)
    yield from _expand_statistics(of, "age", ("",), (0,), contexts)
    yield from _expand_statistics(of, "since", (VIEW, *labels), (0,), contexts)


def _statistics_for_features(
    names: Sequence[str], labels: Sequence[str], windows_s: Sequence[int], *, has_slates: bool
) -> tuple[tuple[CounterKey, ...], tuple[Statistic, ...]]:
    contexts = _IN_SLATES if has_slates else ("",)
    counted = tuple(CounterKey((name,)) for name in names)
    inputs = [
        statistic
        for of in counted
        for statistic in _full_statistics(of, labels, windows_s, contexts)
    ]
    return counted, (*inputs, *_slate_size_statistics(has_slates=has_slates))


def _slate_size_statistics(*, has_slates: bool) -> Iterator[Statistic]:
    if has_slates:
        yield Statistic(CounterKey(()), "count", VIEW, 0, "size")


def _reduced_statistics(
    counted: Sequence[CounterKey], labels: Sequence[str], windows_s: Sequence[int]
) -> Iterator[Statistic]:
    for of in counted:
        yield from _expand_statistics(of, "count", (VIEW,), windows_s[-1:])
        yield from _expand_statistics(of, "rate", labels, windows_s[-2:])


def _slate_statistics(
    roles: SlateRoles, labels: Sequence[str], windows_s: Sequence[int]
) -> tuple[tuple[CounterKey, ...], tuple[Statistic, ...]]:
    day = windows_s[-2:][:1]
    longest = windows_s[-1:]
    found: list[Statistic] = []
    for item in roles.items:
        found += _full_statistics(CounterKey((item,)), labels, windows_s, _IN_SLATES)
        for name in roles.shared:
            pair = CounterKey((name, item))
            if name == roles.who:
                found += _expand_statistics(pair, "count", (VIEW, *labels), longest)
                found += _expand_statistics(pair, "rate", labels, longest)
                found += _expand_statistics(pair, "age", ("",))
                found += _expand_statistics(pair, "since", (VIEW,))
            else:
                found += _expand_statistics(pair, "count", labels, day, _IN_SLATES)
                found += _expand_statistics(pair, "rate", labels, day, _IN_SLATES)
    if roles.who is not None:
        who = CounterKey((roles.who,))
        found += _expand_statistics(who, "rate", labels, windows_s[-2:])
        found += _expand_statistics(who, "count", (VIEW,), day)
        found += _expand_statistics(who, "since", (VIEW, *labels))
        if roles.items:
            after = CounterKey((roles.who, roles.items[0]), after=True)
            found += _expand_statistics(after, "count", labels[:1], day, _IN_SLATES)
            found += _expand_statistics(after, "count", labels[:1], longest, _IN_SLATES)
            found += _expand_statistics(after, "rate", labels[:1], longest, _IN_SLATES)
            found += _expand_statistics(after, "count", (VIEW,), longest)
    counted = tuple(dict.fromkeys(statistic.of for statistic in found))
    # With few windows, some inputs are duplicates.
    return counted, (*dict.fromkeys(found), *_slate_size_statistics(has_slates=True))
