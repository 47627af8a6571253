"""Resolve a job's `statistics` section: which IDs get statistics, and which become model inputs.

A statistic is one model input. It is a measure (such as a count or rate) of an outcome (a view or a label) in a time
window, for a key (the IDs of one or two features). Its context says how it is compared within a slate. The context ""
is the plain value, and the outcome "" and the window 0 mean that the measure has none. Windows are sorted, so
`windows_s[-1]` is the longest.

For example, the click rate of an item over one day has the measure "rate", the outcome "click" and the key (item,).
`statistic.of` is a statistic's key, and `key.of` names the features of that key.
"""

from __future__ import annotations

from dataclasses import replace
from typing import TYPE_CHECKING, NamedTuple

from trilith.job.model_recipe import Decision, SlateRoles, StatisticsSet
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
    from trilith.model.features import FeatureSpec, FidFeature
    from trilith.model.features.statistic import Context, Measure

_PATH = ("statistics",)
# In a slate, a statistic gives three inputs: its value, and its lead and rank among the slate's items.
_IN_SLATES: tuple[Context, ...] = ("", "lead", "rank")


class _Selection(NamedTuple):
    """The keys to count and the model inputs to derive from them. The rest explains the choice (StatisticsSet)."""

    counted: tuple[CounterKey, ...]
    inputs: tuple[Statistic, ...]
    roles: SlateRoles
    reason: str
    is_reduced: bool = False


def with_statistics(
    recipe_inputs: RecipeInputs, features: FeatureSpec, slates: Slates | None
) -> tuple[FeatureSpec, Decision[StatisticsSet | None]]:
    """Add the job's statistics to its features, and return the decision too. Raises JobFileError."""
    job = recipe_inputs.job
    wanted = job.settings.statistics
    if wanted is None:
        return features, Decision(None)

    section = StatisticsSection() if wanted == "auto" else wanted
    # Only a feature with one ID per example, which needs no pooling, can be part of a key.
    id_features = {
        feature.name: feature
        for feature, field in zip(features.fid_features, features.layout.fields, strict=True)
        if field.pooling is None
    }
    _check_names(job, section.of or (), id_features, (*_PATH, "of"))
    labels = task_of(job).counted_labels()
    windows_s = _resolve_windows(job, section)
    outcomes = _counted_outcomes(job, section.count, labels)

    if section.of is not None:
        counted, inputs = _statistics_for_features(
            section.of, labels, windows_s, has_slates=slates is not None
        )
        roles = SlateRoles(tuple(section.of))
        selection = _Selection(counted, inputs, roles, "the full set for each listed feature")
    else:
        roles = _automatic_roles(recipe_inputs, features, id_features, slates)
        selection = _select_by_role(
            recipe_inputs, roles, labels, windows_s, has_slates=slates is not None
        )

    # Keep the statistics of the outcomes that the job counts, and the slate's size. A measure without an outcome
    # belongs to the views.
    inputs = tuple(
        statistic
        for statistic in selection.inputs
        if statistic.context == "size" or (statistic.outcome or VIEW) in outcomes
    )
    inputs = (*inputs, *_mean_statistics(section.mean, inputs, windows_s))
    used_keys = {statistic.of for statistic in inputs}
    counted = tuple(key for key in selection.counted if key in used_keys)

    statistics = Statistics(counted, inputs, labels, windows_s, section.mean)
    with job.located_at(*_PATH):
        _ = statistics.rule  # building the merge rule validates it
        features = replace(
            features,
            features=(*features.features, *inputs),
            enrichers=(*features.enrichers, statistics),
        )
    summary = StatisticsSet(len(inputs), selection.roles, selection.is_reduced)
    return features, Decision(summary, selection.reason, "statistics.of")


def _resolve_windows(job: LoadedJob, section: StatisticsSection) -> tuple[int, ...]:
    """Return the distinct windows in seconds, shortest first. Raises JobFileError."""
    for index, window_s in enumerate(section.windows):
        if window_s % TICK_S:
            job.reject(
                (*_PATH, "windows", index),
                f"the window is {window_s:g} s; give an even number of seconds, 10 or more",
            )
    return tuple(sorted({round(window_s) for window_s in section.windows}))


def _automatic_roles(
    recipe_inputs: RecipeInputs,
    features: FeatureSpec,
    id_features: dict[str, FidFeature],
    slates: Slates | None,
) -> SlateRoles:
    """Return the roles of the features that get statistics if the job lists none. Raises JobFileError."""
    job = recipe_inputs.job
    # A bandit's crosses, and fixed features such as the position, are neither items nor users.
    skipped = {
        *features.held,
        *(feature.name for feature in job.settings.features if feature.is_added),
    }
    id_features = {name: feature for name, feature in id_features.items() if name not in skipped}

    if isinstance(job.settings.slates, SlatesSection):
        _check_names(job, job.settings.slates.items, id_features, ("slates", "items"))
    return decide_slate_roles(recipe_inputs, features, id_features, slates)


def _select_by_role(
    recipe_inputs: RecipeInputs,
    roles: SlateRoles,
    labels: Sequence[str],
    windows_s: Sequence[int],
    *,
    has_slates: bool,
) -> _Selection:
    """Select statistics that compare a slate's items, or else the same statistics for every ID feature."""
    counts_shared = recipe_inputs.rules.counts_shared_features
    if has_slates and (roles.items or not counts_shared):
        counted, inputs = _slate_statistics(roles, labels, windows_s)
        items = ", ".join(roles.items) or "none"
        reason = f"item features: {items}; user: {roles.who or 'none'}"
        return _Selection(counted, inputs, roles, reason)

    names = (*roles.items, *roles.shared) if counts_shared else roles.items
    counted, inputs = _statistics_for_features(names, labels, windows_s, has_slates=False)
    reason = "the full set for each ID feature"
    why_reduced = _reduced_statistics_reason(recipe_inputs, len(inputs))
    if why_reduced:
        reason = f"a few for each ID feature, because {why_reduced}"
        inputs = tuple(_reduced_statistics(counted, labels, windows_s))

    inputs = (*inputs, *_slate_size_statistics(has_slates=has_slates))
    return _Selection(counted, inputs, roles, reason, is_reduced=bool(why_reduced))


def _check_names(
    job: LoadedJob, names: Sequence[str], known: Collection[str], path: tuple[str, ...]
) -> None:
    for index, name in enumerate(names):
        if name not in known:
            job.reject(
                (*path, index),
                f"found {name}, which is not a feature with one ID per "
                f"example{did_you_mean(name, known)}; allowed: {', '.join(known)}",
            )


def _reduced_statistics_reason(recipe_inputs: RecipeInputs, full: int) -> str | None:
    """Return why a job without slates gets a few statistics, or None if it gets all `full` of them."""
    needs_stacking = recipe_inputs.rules.full_statistics_need_stacking
    limit = recipe_inputs.rules.most_full_statistics
    model = recipe_inputs.job.settings.model
    if (base := recipe_inputs.base) is not None:
        # The job shares the statistics of its base model.
        base_set = base.statistics.value
        allows_full_set = base.stacking.value or not needs_stacking
        is_full = allows_full_set and base_set and not base_set.is_reduced
        return None if is_full else "the base model has no more"

    if not model.has_layers:
        return "more would slow this model down"
    if limit is not None and full > limit:
        return f"the store was created with a limit of {limit}"
    if (
        not needs_stacking
        and Defaults(recipe_inputs.job).loss.of_numbers
        and not model.dependencies
    ):
        return None
    return None if decide_stacking(recipe_inputs).value else "more add noise without stacking"


def _mean_statistics(
    columns: Sequence[str], inputs: Sequence[Statistic], windows_s: Sequence[int]
) -> Iterator[Statistic]:
    """Yield the running-mean features of `columns` for each single ID feature that has statistics."""
    # Each inner dict is an ordered set of the contexts in which a key has statistics.
    contexts_by_key: dict[CounterKey, dict[Context, None]] = {}
    for statistic in inputs:
        if len(statistic.of.of) == 1:
            contexts_by_key.setdefault(statistic.of, {})[statistic.context] = None
    for key, contexts in contexts_by_key.items():
        yield from _expand_statistics(key, "mean", columns, windows_s, tuple(contexts))


def _counted_outcomes(
    job: LoadedJob, names: Sequence[str] | None, labels: Sequence[str]
) -> Collection[str]:
    """Return the event types (views and labels) that the job file key statistics.count selects."""
    outcomes = {VIEWS: VIEW, **{name: name for name in labels}}
    for index, name in enumerate(names or ()):
        if name not in outcomes:
            job.reject(
                (*_PATH, "count", index),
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
    """Yield one statistic of the key `of` for each combination of outcome, window and context."""
    for outcome in outcomes:
        for window_s in windows_s:
            for context in contexts:
                yield Statistic(of, measure, outcome, window_s, context)


def _full_statistics(
    of: CounterKey, labels: Sequence[str], windows_s: Sequence[int], contexts: Sequence[Context]
) -> Iterator[Statistic]:
    """Yield the full set of statistics of one key."""
    yield from _expand_statistics(of, "count", (VIEW, *labels), windows_s, contexts)
    yield from _expand_statistics(of, "rate", labels, windows_s, contexts)
    yield from _expand_statistics(of, "age", ("",), (0,), contexts)
    yield from _expand_statistics(of, "since", (VIEW, *labels), (0,), contexts)


def _statistics_for_features(
    names: Sequence[str], labels: Sequence[str], windows_s: Sequence[int], *, has_slates: bool
) -> tuple[tuple[CounterKey, ...], tuple[Statistic, ...]]:
    """Return one key for each named feature, and the full set of statistics of these keys."""
    contexts = _IN_SLATES if has_slates else ("",)
    counted = tuple(CounterKey((name,)) for name in names)
    inputs = [
        statistic
        for of in counted
        for statistic in _full_statistics(of, labels, windows_s, contexts)
    ]
    return counted, (*inputs, *_slate_size_statistics(has_slates=has_slates))


def _slate_size_statistics(*, has_slates: bool) -> Iterator[Statistic]:
    """Yield the number of items in the slate, if the job has slates."""
    if has_slates:
        yield Statistic(CounterKey(()), "count", VIEW, window_s=0, context="size")


def _reduced_statistics(
    counted: Sequence[CounterKey], labels: Sequence[str], windows_s: Sequence[int]
) -> Iterator[Statistic]:
    """Yield each key's views in the longest window, and its label rates in the two longest."""
    for of in counted:
        yield from _expand_statistics(of, "count", (VIEW,), windows_s[-1:])
        yield from _expand_statistics(of, "rate", labels, windows_s[-2:])


def _slate_statistics(
    roles: SlateRoles, labels: Sequence[str], windows_s: Sequence[int]
) -> tuple[tuple[CounterKey, ...], tuple[Statistic, ...]]:
    """Return the keys and inputs for items, for their pairs with shared features, and for the user."""
    second_longest = windows_s[-2:][:1]  # or the only window
    longest = windows_s[-1:]

    inputs: list[Statistic] = []
    for item in roles.items:
        inputs += _full_statistics(CounterKey((item,)), labels, windows_s, _IN_SLATES)
        for name in roles.shared:
            pair = CounterKey((name, item))
            if name == roles.who:
                inputs += _expand_statistics(pair, "count", (VIEW, *labels), longest)
                inputs += _expand_statistics(pair, "rate", labels, longest)
                inputs += _expand_statistics(pair, "age", ("",))
                inputs += _expand_statistics(pair, "since", (VIEW,))
            else:
                inputs += _expand_statistics(pair, "count", labels, second_longest, _IN_SLATES)
                inputs += _expand_statistics(pair, "rate", labels, second_longest, _IN_SLATES)

    if roles.who is not None:
        user = CounterKey((roles.who,))
        inputs += _expand_statistics(user, "rate", labels, windows_s[-2:])
        inputs += _expand_statistics(user, "count", (VIEW,), second_longest)
        inputs += _expand_statistics(user, "since", (VIEW, *labels))
        if roles.items:
            # This key pairs the last item on which the user acted with the item that is shown.
            transition = CounterKey((roles.who, roles.items[0]), after=True)
            inputs += _expand_statistics(
                transition, "count", labels[:1], second_longest, _IN_SLATES
            )
            inputs += _expand_statistics(transition, "count", labels[:1], longest, _IN_SLATES)
            inputs += _expand_statistics(transition, "rate", labels[:1], longest, _IN_SLATES)
            inputs += _expand_statistics(transition, "count", (VIEW,), longest)

    counted = tuple(dict.fromkeys(statistic.of for statistic in inputs))
    # With few windows, some inputs are duplicates.
    return counted, (*dict.fromkeys(inputs), *_slate_size_statistics(has_slates=True))
