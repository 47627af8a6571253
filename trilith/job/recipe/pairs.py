"""Resolve a job's `pairs` section. No data is read, so the job file alone determines what is counted.

Labels are counted by keys. A key is a tuple of one or two members, and a member is either an ID feature (Ids) or a
numeric feature that is cut into buckets (Buckets). A bucket lies between two edges or, if there are no edges, holds the
float32 values that differ only in their low bits.
"""

from __future__ import annotations

from dataclasses import replace
from itertools import islice, product
from typing import TYPE_CHECKING

import numpy as np

from trilith.job.model_recipe import Decision
from trilith.job.recipe.defaults import Defaults
from trilith.job.recipe.intercept import INTERCEPT
from trilith.job.schema.problems import did_you_mean
from trilith.model.features.numeric import Numeric
from trilith.model.features.pair_counts import MOST_PAIRS, Buckets, Ids, PairCounts, PairsSection
from trilith.model.labeling.shares import LabelShares
from trilith.model.loss import NumericLoss

if TYPE_CHECKING:
    from collections.abc import Mapping, Sequence

    from trilith.job.model_recipe import RecipeInputs
    from trilith.job.schema.job_file import LoadedJob
    from trilith.model.features import FeatureSpec
    from trilith.model.features.pair_counts import Member

# The number of features that are also counted alone. Members of pairs come first.
_MOST_SINGLES = 48
# The low bits of a float32 that buckets ignore: in pairs without boundaries, and for a number alone.
# The mantissa has 23 bits, so _COARSE gives one bucket per power of two, and _FINE gives 256.
_COARSE = 23
_FINE = 15
# A numeric label says more per example than a click, so it is also counted in buckets that are halved this often.
_BUCKET_HALVINGS = 0, 2, 4


def with_cross_counts(
    inputs: RecipeInputs, features: FeatureSpec, *, follows_ids: bool
) -> tuple[FeatureSpec, Decision[int | None]]:
    """Add the job's pair counts to its features, and return the number of pairs. Raises JobFileError."""
    job = inputs.job
    wanted = job.settings.pairs
    loss = Defaults(job).loss
    if wanted is None:
        reason = "weighted rows may be aggregates, whose counts would leak labels"
        is_weighted = job.settings.weight and loss.logistic_labels
        return features, Decision(None, reason if is_weighted else "", "pairs")

    if loss.of_numbers and job.settings.base is not None:
        advice = "set pairs: off, also in the base model's job"
        job.reject(("pairs",), f"a regression with a base model has no pair counts; {advice}")
    if loss.of_numbers and Defaults(job).initial_bias(inputs.stored).value is not None:
        job.reject(
            ("pairs",),
            "a regression with raw logits or an initial bias has no pair counts; set pairs: off",
        )

    section = wanted if isinstance(wanted, PairsSection) else PairsSection()
    members = _countable_features(job, features, section.boundaries or {})
    if not members:
        job.reject(("pairs",), "no feature has one ID or number per example; leave pairs out")
    pairs, reason = _select_pairs(job, section, features, members)

    shares = LabelShares(loss) if isinstance(loss, NumericLoss) else None
    counts = PairCounts(
        counted=_counted_keys(members, pairs, splits_buckets=shares is not None),
        labels={name: loss.heads.index(name) if loss.heads else 0 for name in loss.stacked_labels},
        first=features.dense_width,
        max_rows=section.max_rows,
        shares=shares,
        follows_ids=follows_ids,
    )
    with job.located_at("pairs"):
        extended = (*features.features, *counts.features)
        features = replace(features, features=extended, enrichers=(counts,))
    return features, Decision(len(pairs), reason, "pairs.of")


def _select_pairs(
    job: LoadedJob, section: PairsSection, features: FeatureSpec, members: Mapping[str, Member]
) -> tuple[list[tuple[str, ...]], str]:
    """Return the distinct pairs of feature names to count, and the reason that the user is shown."""
    if section.of is None:
        crosses = {feature.name for feature in features.fid_features if feature.member_names}
        names = [name for name in members if name not in crosses]
        # The order is ab, ac, bc, ad, bd, cd and so on, so the limit keeps all pairs of the first features.
        all_pairs = ((first, last) for index, last in enumerate(names) for first in names[:index])
        pairs: Sequence[Sequence[str]] = list(islice(all_pairs, MOST_PAIRS))
        if next(all_pairs, None) is None:
            reason = "all pairs of features"
        else:
            reason = "the first pairs of features; `trilith init` selects by gain"
    else:
        pairs = section.of
        reason = "the job lists them"
        _check_feature_pairs(job, pairs, members)

    return list(dict.fromkeys(tuple(sorted(pair)) for pair in pairs)), reason


def _counted_keys(
    members: Mapping[str, Member], pairs: Sequence[tuple[str, ...]], *, splits_buckets: bool
) -> tuple[tuple[Member, ...], ...]:
    """Return the keys by which labels are counted: single features, pairs, and optionally their finer buckets."""
    paired = {name for pair in pairs for name in pair}
    singles = sorted(members, key=lambda name: name not in paired)[:_MOST_SINGLES]
    keys: list[tuple[Member, ...]] = [(_standalone_member(members[name]),) for name in singles]
    keys += [(members[first], members[second]) for first, second in pairs]
    if not splits_buckets:
        return tuple(keys)

    names_by_key = [*((name,) for name in singles), *pairs]
    for bits, names in product(_BUCKET_HALVINGS, names_by_key):
        keys.append(tuple(_subdivide_buckets(members[name], bits) for name in names))
    return tuple(dict.fromkeys(keys))


def _countable_features(
    job: LoadedJob, features: FeatureSpec, boundaries: Mapping[str, Sequence[float]]
) -> dict[str, Member]:
    """Return the features that can be counted, by name: single IDs and numbers.

    A feature with `in_requests` is left out, because serving replaces its value. The intercept is left out too.
    """
    layout = features.layout
    members: dict[str, Member] = {
        field.name: Ids(field.name, field.slot) for field in layout.fields if not field.pooling
    }
    numbers = {feature.name: feature for feature in features.dense if isinstance(feature, Numeric)}
    for name in sorted(boundaries.keys() - numbers.keys()):
        problem = f"{name} is not a numeric feature{did_you_mean(name, numbers)}; remove this entry"
        job.reject(("pairs", "boundaries", name), problem)

    for name, feature in numbers.items():
        with np.errstate(all="ignore"):
            edges = feature.to_model_input(
                np.unique(np.array(boundaries.get(name, ()), np.float64))
            )
        ignored_bits = 0 if len(edges) else _COARSE
        dense_column = layout.dense_slices[name].start
        members[name] = Buckets(name, dense_column, ignored_bits, tuple(edges.tolist()))

    return {
        name: member for name, member in members.items() if name not in (*features.held, INTERCEPT)
    }


def _standalone_member(member: Member) -> Member:
    return member if isinstance(member, Ids) else Buckets(member.name, member.column, _FINE)


def _subdivide_buckets(member: Member, bits: int) -> Member:
    """Split each of a number's buckets into 2**bits.

    IDs stay as they are. So does a number with a single edge, because it has no bounded bucket to take a width from.
    """
    if isinstance(member, Ids) or not bits or len(member.edges) == 1:
        return member
    if not member.edges:
        return member._replace(ignored_bits=_COARSE - bits)

    edges = np.array(member.edges)
    fractions = np.arange(1, 2**bits) / 2**bits
    # Each row has the evenly spaced new edges of one bounded bucket: with 2 bits, the edges 0 and 8 give 2, 4 and 6.
    inner = edges[:-1, None] + np.diff(edges)[:, None] * fractions

    # The outer buckets are unbounded, so their new edges lie at growing distances, which are between 0 and 3
    # times the width of the neighboring bucket.
    distances = 4**fractions - 1
    below = edges[0] - (edges[1] - edges[0]) * distances
    above = edges[-1] + (edges[-1] - edges[-2]) * distances

    all_edges = np.concatenate([edges, inner.ravel(), below, above]).astype(np.float32)
    return member._replace(edges=tuple(np.unique(all_edges).tolist()))


def _check_feature_pairs(
    job: LoadedJob, pairs: Sequence[Sequence[str]], members: Mapping[str, Member]
) -> None:
    for index, pair in enumerate(pairs):
        if len(pair) != 2 or pair[0] == pair[1]:
            job.reject(("pairs", "of", index), "give two different features; one may be a cross")
        for name in pair:
            if name not in members:
                job.reject(
                    ("pairs", "of", index),
                    f"found {name}, which is not a feature with one ID or number per example and "
                    f"no in_requests{did_you_mean(name, members)}; correct or remove this pair",
                )
