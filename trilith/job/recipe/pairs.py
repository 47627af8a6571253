"""Resolve a job's `pairs` section. No data is read, so the job file alone determines what is counted."""

from __future__ import annotations

from dataclasses import replace
from itertools import islice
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
_COARSE, _FINE = 23, 15
# A numeric label says more per example than a click, so it is also counted in buckets that are halved this often.
_SPLITS = 0, 2, 4


def with_cross_counts(
    given: RecipeInputs, features: FeatureSpec
) -> tuple[FeatureSpec, Decision[int | None]]:
    """Add the job's pair counts to its features, and return the number of pairs. Raises JobFileError."""
    job = given.job
    wanted = given.job.settings.pairs
    loss = Defaults(job).loss
    if wanted is None:
        reason = "weighted rows may be aggregates, whose counts would leak labels"
        is_weighted = job.settings.weight and loss.logistic_labels
        return features, Decision(None, reason if is_weighted else "", "pairs")
    if loss.of_numbers and job.settings.base is not None:
        advice = "set pairs: off, also in the base model's job"
        job.reject(("pairs",), f"a regression with a base model has no pair counts; {advice}")
    if loss.of_numbers and Defaults(job).initial_bias(given.stored).value is not None:
        job.reject(
            ("pairs",),
            "a regression with raw logits or an initial bias has no pair counts; set pairs: off",
        )
    section = wanted if isinstance(wanted, PairsSection) else PairsSection()
    members = _countable_features(job, features, section.boundaries or {})
    if not members:
        job.reject(("pairs",), "no feature has one ID or number per example; leave pairs out")
    if section.of is None:
        crosses = {feature.name for feature in features.fid_features if feature.member_names}
        names = [name for name in members if name not in crosses]
        every = ((first, last) for at, last in enumerate(names) for first in names[:at])
        pairs: Sequence[Sequence[str]] = list(islice(every, MOST_PAIRS))
        reason = "the first pairs of features; `trilith init` selects by gain"
        reason = reason if next(every, None) else "all pairs of features"
    else:
        pairs = section.of
        reason = "the job lists them"
        _check_feature_pairs(job, pairs, members)
    pairs = list(dict.fromkeys(tuple(sorted(pair)) for pair in pairs))
    singles = sorted(members, key=lambda name: all(name not in pair for pair in pairs))
    counted: list[tuple[Member, ...]] = [
        (_standalone_member(members[name]),) for name in singles[:_MOST_SINGLES]
    ]
    counted += [(members[first], members[other]) for first, other in pairs]
    shares = LabelShares(loss) if isinstance(loss, NumericLoss) else None
    if shares:
        bucketed = [*((name,) for name in singles[:_MOST_SINGLES]), *pairs]
        finer = (
            tuple(_subdivide_buckets(members[name], bits) for name in key)
            for bits in _SPLITS
            for key in bucketed
        )
        counted = [*dict.fromkeys([*counted, *finer])]
    counts = PairCounts(
        tuple(counted),
        {name: loss.heads.index(name) if loss.heads else 0 for name in loss.stacked_labels},
        features.dense_width,
        section.max_rows,
        shares,
    )
    with job.located_at("pairs"):
        inputs = (*features.features, *counts.features)
        features = replace(features, features=inputs, enrichers=(counts,))
    return features, Decision(len(pairs), reason, "pairs.of")


def _countable_features(
    job: LoadedJob, features: FeatureSpec, boundaries: Mapping[str, Sequence[float]]
) -> dict[str, Member]:
    """Return the features that can be counted, by name. Those with `in_requests` differ in serving."""
    layout = features.layout
    found: dict[str, Member] = {f.name: Ids(f.name, f.slot) for f in layout.fields if not f.pooling}
    numbers = {feature.name: feature for feature in features.dense if isinstance(feature, Numeric)}
    for name in sorted(boundaries.keys() - numbers.keys()):
        problem = f"{name} is not a numeric feature{did_you_mean(name, numbers)}; remove this entry"
        job.reject(("pairs", "boundaries", name), problem)
    for name, feature in numbers.items():
        with np.errstate(all="ignore"):
            edges = feature.to_model_input(
                np.unique(np.array(boundaries.get(name, ()), np.float64))
            )
        bits = 0 if len(edges) else _COARSE
        found[name] = Buckets(name, layout.dense_slices[name].start, bits, tuple(edges.tolist()))
    return {
        name: member for name, member in found.items() if name not in (*features.held, INTERCEPT)
    }


def _standalone_member(member: Member) -> Member:
    return member if isinstance(member, Ids) else Buckets(member.name, member.column, _FINE)


def _subdivide_buckets(member: Member, bits: int) -> Member:
    """Split each of a number's buckets into 2**bits. The outer ones are split for three widths of their neighbors."""
    if isinstance(member, Ids) or not bits or len(member.edges) == 1:
        return member
    if not member.edges:
        return member._replace(ignored_bits=_COARSE - bits)
    edges = np.array(member.edges)
    shares = np.arange(1, 2**bits) / 2**bits
    outer = 4**shares - 1
    inner = edges[:-1, None] + np.diff(edges)[:, None] * shares
    ends = edges[0] - (edges[1] - edges[0]) * outer, edges[-1] + (edges[-1] - edges[-2]) * outer
    found = np.unique(np.concatenate([edges, inner.ravel(), *ends]).astype(np.float32))
    return member._replace(edges=tuple(found.tolist()))


def _check_feature_pairs(
    job: LoadedJob, pairs: Sequence[Sequence[str]], members: Mapping[str, Member]
) -> None:
    for at, pair in enumerate(pairs):
        if len(pair) != 2 or pair[0] == pair[1]:
            job.reject(("pairs", "of", at), "give two different features; one may be a cross")
        for name in (name for name in pair if name not in members):
            job.reject(
                ("pairs", "of", at),
                f"found {name}, which is not a feature with one ID or number per example and "
                f"no in_requests{did_you_mean(name, members)}; correct or remove this pair",
            )
