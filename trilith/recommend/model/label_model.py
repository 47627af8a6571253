"""Predict a feed's further labels, such as purchases or revenue (docs/design/retrieval.md#value).

Each label is summed in groups of impressions: by item, attribute value, context and user. A group's lift is how far
its smoothed mean lies above the overall mean. A fixed sum of lifts gives a first logit, which a regression corrects.

A *pair* is a request with one item, and a *member* is one pair's membership in one group. In Groups, `keys` has each
member's group and `pairs` its pair. Members are ordered by input, and `ends` has the end of each input: first the
item, then each attribute, and then their combinations with the context.
A row of sums is [COUNT, TOTAL, SQUARES, NONZERO]. Its key is the group's key XOR the label's *salt*. To discard sums
that an early outlier has spoiled, a label increments its reset counter, which gives it a new salt and thus empty
rows.
A label's link is "logit" if it is binary, "log" if its effects multiply, and "identity" if they add up.
"""

from __future__ import annotations

import math
from typing import TYPE_CHECKING, NamedTuple

import numpy as np

from trilith.model.features.entries import fids_to_values
from trilith.model.fids import IDENTITY_MASK, is_anonymous
from trilith.model.loss import LOGISTIC
from trilith.model.model import DenseShape
from trilith.ps.messages import StateUpdate
from trilith.ps.optimizers.kernels import stacking as terms
from trilith.ps.optimizers.stacking import add_terms_to_logits, pack_examples
from trilith.recommend.model.candidates import NUMBER_INPUT_PREFIX, distinct_ids
from trilith.recommend.model.feed_sources import Groups, HighCtrItems
from trilith.recommend.model.label_sums import (
    COUNT,
    LABEL_SUMS,
    NONZERO,
    TOTAL,
    USER_LABELS,
    has_early_outlier,
    label_entries,
    limit_amounts,
    read_user_sums,
    user_tags,
)
from trilith.recommend.model.regression import FeedRegression
from trilith.recommend.model.requests import matching_key_indices
from trilith.recommend.model.tables import PROMISING, as_float64, pack_entries

if TYPE_CHECKING:
    from collections.abc import Iterator, Mapping, Sequence

    from trilith.base.arrays import F32, F64, I64, U64
    from trilith.model.features.enricher import Pull
    from trilith.ps.optimizers.links import Link
    from trilith.recommend.model.exposure import Outcomes
    from trilith.recommend.model.feed_sources import Affinities
    from trilith.recommend.model.further_labels import FurtherLabel

# The number of one-split decision trees that a regression fits besides its linear terms.
_STUMPS = 32
# Before any training, the weights of the item's mean and of an attribute's. The latter sum to at most 1.
_ITEM_WEIGHT = 0.6
_ATTRIBUTE_WEIGHT = 0.3
# A mean is smoothed with as much evidence as this many positives of a binary label give.
_SMOOTHING = 2
# These bounds keep logarithms and log odds finite.
_LEAST_PROBABILITY = 1e-5
_LARGEST_PROBABILITY = 0.99


class Pairs(NamedTuple):
    """n pairs of a request and an item.

    users: Feature IDs. numbers: The numeric attributes, as float32[any, n].
    clicks: The probability of a click, to which a label without a condition is taken to be proportional.
    extra: A scorer's logits of the click and perhaps of all labels, as float32[n, any]. NaN adds nothing.
    """

    users: U64
    groups: Groups
    numbers: F32
    clicks: F32
    extra: F32 | None = None


class _Sums(NamedTuple):
    """One label's sums for some pairs.

    overall: The row of all impressions.
    logs: The row of the logarithms of all amounts.
    shared, places: The rows of the distinct groups that users share, and each member's index among them.
    of_users, tags: The count and total, and the tag, for each member of the users' groups.
    """

    overall: F64
    logs: F64
    shared: F64
    places: I64
    of_users: F64
    tags: I64


class _Scale:
    """A label's overall moments, which make its inputs and targets free of units.

    `counts` has each pair's weight in the means, as _counts() returns it. Only the link "identity" has a `_unit`, which
    is the label's standard deviation.
    """

    def __init__(self, link: Link, sums: F64) -> None:
        """Take the label's overall row, which must include a label other than 0."""
        count, total, squares, nonzero = sums.tolist()
        self._link = link
        self._mean: float = total / count
        if link == "identity":
            variance = squares / count - self._mean**2
            least_variance = 1e-12 * squares / count  # keeps the unit of a constant label positive
            self._unit = math.sqrt(max(variance, least_variance))
            self._smoothing = 2 * _SMOOTHING * count / nonzero
        else:
            # Rare labels and heavy tails both need more labels for the same precision.
            # For a binary label, squares equals total, so this is _SMOOTHING / mean: the count with that many
            # positives.
            self._smoothing = _SMOOTHING * count * squares / total**2

    def lifts(self, sums: F64) -> F64:
        """Return how far the smoothed mean of each group lies above the overall mean.

        With the link "identity", this is their difference in standard deviations. Otherwise, it is the log of their ratio.
        """
        counts = sums[:, COUNT]
        totals = sums[:, TOTAL]
        # This equals (totals + smoothing * mean) / (counts + smoothing) - mean.
        lifts: F64 = (totals - counts * self._mean) / (counts + self._smoothing)
        return lifts / self._unit if self._link == "identity" else np.log1p(lifts / self._mean)

    def offsets(self, counts: F64) -> F64:
        """Return the logits of pairs of which nothing is known."""
        if self._link != "logit":
            return np.zeros(len(counts))
        rates = np.minimum(self._mean * counts, _LARGEST_PROBABILITY)
        return np.asarray(np.log(rates / (1 - rates)))

    def targets(self, labels: F64, counts: F64) -> tuple[F32, F32 | None]:
        """Return the regression's labels and their weights."""
        if self._link == "logit":
            return labels.astype(np.float32), None
        rates = labels / counts
        targets = rates / self._mean if self._link == "log" else (rates - self._mean) / self._unit
        return targets.astype(np.float32), counts.astype(np.float32)

    def predictions(self, logits: F32, counts: F64) -> F32 | F64:
        if self._link == "logit":
            return LOGISTIC.predictions(logits)
        if self._link == "log":
            return np.asarray(counts * self._mean * np.exp(logits.clip(max=terms.LARGEST_LOGIT)))
        return counts * (self._mean + self._unit * logits)


class LabelModel:
    """Predicts and trains the further labels, independently of the formula that combines them. Thread-safe."""

    def __init__(self, affinities: Affinities, extra_inputs: Sequence[str] = ()) -> None:
        """Count labels in the groups in which `affinities` counts clicks, and by item and by user."""
        self.affinities = affinities
        self._state = state = affinities.state
        self.labels = state.further_labels
        self._salts = np.array([label.salt for label in self.labels], np.uint64)

        # A regression's inputs, in the order of _inputs(): the lifts of the shared groups and of the user's groups, the
        # log of _counts(), the numeric attributes, and any scorer's logit. The shared groups after the item are those
        # of the click rates of `affinities`, whose last inputs are the numeric attributes.
        attributes = [attribute.name for attribute in affinities.attributes]
        rates = affinities.click_inputs[: len(affinities.click_inputs) - len(state.numbers)]
        means = ["item", *(rate.name for rate in rates), "user"]
        means += [f"{name} by user" for name in attributes]
        self._names = (
            *means,
            "click",
            *(f"{NUMBER_INPUT_PREFIX}{a.name}" for a in state.numbers),
            *extra_inputs,
        )
        self._columns = np.arange(len(self._names))

        # The fixed sum uses only the lifts of the item and of its attributes.
        self._weights = np.zeros(len(means))
        self._weights[0] = _ITEM_WEIGHT
        self._weights[1 : 1 + len(attributes)] = min(_ATTRIBUTE_WEIGHT, 1 / max(len(attributes), 1))

        # The row of all labels, and that of the logarithms of the amounts.
        self._overall_keys = np.append(state.global_row_key("all"), state.global_row_key("logs"))
        self._reset_keys = state.global_row_key("resets") ^ self._salts

    def dense_shapes(self) -> dict[str, DenseShape]:
        parts = (("", terms.INPUTS), *((name, 1) for name in self._names), ("stumps\t", _STUMPS))
        linear = tuple(self._columns.tolist())
        shapes = {}
        numbers = tuple(
            column for column in linear if self._names[column].startswith(NUMBER_INPUT_PREFIX)
        )
        for label in self.labels:
            optimizer = FeedRegression(
                len(linear), linear, _STUMPS, label.spec.loss.link, is_eager=True, numbers=numbers
            )
            shapes[_variable_name(label)] = DenseShape(
                optimizer.shape, parts=(parts, None), optimizer=optimizer
            )
        return shapes

    def predict(self, pairs: Pairs, dense: Mapping[str, F32], pull: Pull) -> F32:
        """Return each label's mean given its condition, as float32[n, labels]. It is 0 until the label has occurred."""
        groups = self._user_groups(pairs)
        predictions = np.zeros((len(pairs.users), len(self.labels)), np.float32)
        salts = self._current_salts(pull)
        for index, sums in enumerate(self._read_sums(pairs, groups, salts, pull)):
            if sums.overall[NONZERO]:
                label = self.labels[index]
                scale = _Scale(label.spec.loss.link, sums.overall)
                inputs, logits = self._inputs(index, pairs, groups, scale, sums)
                add_terms_to_logits(inputs, self._columns, dense[_variable_name(label)], logits)
                predictions[:, index] = scale.predictions(logits, _counts(label, pairs))
        return predictions

    def train(
        self, pairs: Pairs, labels: F32, pull: Pull, weights: F32 | None = None
    ) -> tuple[dict[str, F32], list[dict[str, StateUpdate]]]:
        """Return the pushes for the regressions, by variable, and the updates of the sums.

        labels: float32[n, labels], with NaN for an unknown label.
        weights: Each pair's weight in the regressions. The sums ignore it.
        """
        user_groups = self._user_groups(pairs)
        amounts = np.nan_to_num(labels.T.astype(np.float64))
        resets = self._reset_entries(amounts, pull)
        salts = self._current_salts(pull, resets[:, COUNT])

        samples = {}
        updates = [{LABEL_SUMS: StateUpdate(self._reset_keys, resets.view(np.float32))}]
        for index, sums in enumerate(self._read_sums(pairs, user_groups, salts, pull)):
            label = self.labels[index]
            is_known = ~np.isnan(labels[:, index])
            if not is_known.any():
                continue

            counts = _counts(label, pairs)
            values, logs_entry = limit_amounts(amounts[index], sums.logs)
            entries = label_entries(counts, values)
            overall_entry = entries[is_known].sum(axis=0)

            has_occurred = sums.overall[NONZERO] or overall_entry[NONZERO]
            if has_occurred:
                input_scale, target_scale = _training_scales(label, sums.overall, overall_entry)
                inputs, logits = self._inputs(index, pairs, user_groups, input_scale, sums)
                targets, importance = target_scale.targets(values[is_known], counts[is_known])
                if weights is not None:
                    importance = weights[is_known] * (1 if importance is None else importance)
                samples[_variable_name(label)] = pack_examples(
                    inputs[is_known], self._columns, logits[is_known], targets, importance
                )

            # Add the known labels to the two overall rows, and to the groups that all users share.
            members = np.flatnonzero(is_known[pairs.groups.pairs])
            keys = np.append(self._overall_keys, pairs.groups.keys[members]) ^ salts[index]
            added = np.vstack([overall_entry, logs_entry, entries[pairs.groups.pairs[members]]])
            updates.append({LABEL_SUMS: StateUpdate(keys, added.view(np.float32))})

            # A user's groups keep only the count and the total.
            is_counted = (is_known & ~is_anonymous(pairs.users))[user_groups.pairs]
            users = pairs.users[user_groups.pairs[is_counted]]
            counts_and_totals = entries[user_groups.pairs, : TOTAL + 1]
            user_entries = np.column_stack([sums.tags, counts_and_totals])[is_counted]
            updates.append({USER_LABELS: StateUpdate(users, user_entries.astype(np.float32))})
        return samples, updates

    def _reset_entries(self, amounts: F64, pull: Pull) -> F64:
        """Return an entry for each label's reset counter, whose count is 1 if the label's sums hold an outlier."""
        stored = self._pull_sums(self._overall_keys, self._current_salts(pull), pull)
        entries = np.zeros_like(stored[:, 0])
        for index, (overall, logs) in enumerate(stored):
            entries[index, COUNT] = has_early_outlier(amounts[index], overall, logs)
        return entries

    def occurrences(self, pull: Pull) -> F64:
        """Return how often each label has recently been other than 0."""
        sums = self._pull_sums(self._overall_keys[:1], self._current_salts(pull), pull)
        return sums[:, 0, NONZERO]

    def list_update(
        self, items: U64, outcomes: Outcomes, added: StateUpdate | None, pull: Pull
    ) -> StateUpdate:
        """Return the entries for each label's lists of the items with its highest total per view.

        items, outcomes: See ExposureUpdates. added: The batch's update of @label_sums, if any.
        """
        salts = self._current_salts(pull)
        totals = self._pull_sums(items, salts, pull)[..., TOTAL].flatten()
        if added is not None:
            # The pulled totals lack this batch, so add its entries for these items.
            keys = (items ^ salts[:, None]).ravel().view(np.int64)
            entries, places = matching_key_indices(keys, added.fids.view(np.int64))
            np.add.at(totals, places, as_float64(added.rows)[entries, TOTAL])

        # `totals` is a flattened [labels, items]. Each label has one list for even identities, and one for odd ones.
        labels, item_rows = np.divmod(np.flatnonzero(totals > 0), len(items))
        listed = fids_to_values(items[item_rows])
        scores = HighCtrItems.list_scores(totals[totals > 0], item_rows, outcomes)
        lists = self._state.high_ctr_list_keys[listed % 2] ^ salts[labels]
        return StateUpdate(lists, pack_entries(listed + 1, scores))

    def valuable_items(self, weights: Sequence[float], pull: Pull) -> I64:
        """Return the identities of the listed items, by falling value per view. `weights` begins with the click's."""
        # The click's lists have no salt. `lists` is [labels, entries, 2]: an identity plus 1 (0 if unused), and a
        # score.
        salts = np.append(np.uint64(0), self._current_salts(pull))
        keys = self._state.high_ctr_list_keys ^ salts[:, None]
        lists = as_float64(pull({PROMISING: keys.ravel()})[PROMISING]).reshape(len(keys), -1, 2)
        labels, cells = np.nonzero(lists[..., 0])
        listed, scores = lists[labels, cells].T

        items, places = np.unique(listed.astype(np.int64) - 1, return_inverse=True)
        # A score is the log2 of a total per view. Subtracting the largest one avoids an overflow.
        per_view = np.exp2(scores - scores.max(initial=0))
        values = np.bincount(places, np.take(weights, labels) * per_view)
        best_first = np.argsort(-values, kind="stable")
        return items[best_first[: np.count_nonzero(values > 0)]]

    def _user_groups(self, pairs: Pairs) -> Groups:
        """Return the groups within the users' rows: all of a user's pairs, and those with each attribute value."""
        ends = pairs.groups.ends[: 1 + len(self.affinities.attributes)]
        keys = pairs.groups.keys[: ends[-1]].copy()
        keys[: ends[0]] = 0  # the groups by item become one group
        return Groups(
            keys, pairs.groups.pairs[: len(keys)], pairs.groups.parents[: len(keys)], ends
        )

    def _current_salts(self, pull: Pull, new_resets: F64 | int = 0) -> U64:
        """Return the salt of each label's keys, which changes with every reset.

        new_resets: The resets of each label that are not stored yet.
        """
        resets = as_float64(pull({LABEL_SUMS: self._reset_keys})[LABEL_SUMS])[:, COUNT] + new_resets
        # Before any reset, the factor is 1. An odd factor is invertible modulo 2^48, so distinct salts stay distinct.
        odd_factors = (2 * resets + 1).astype(np.uint64)
        salts: U64 = (self._salts * odd_factors) & np.uint64(IDENTITY_MASK)
        return salts

    def _pull_sums(self, keys: U64, salts: U64, pull: Pull) -> F64:
        """Return each label's rows of @label_sums for some keys, as float64[labels, keys, 4]."""
        rows = pull({LABEL_SUMS: (keys ^ salts[:, None]).ravel()})[LABEL_SUMS]
        return as_float64(rows).reshape(len(self.labels), len(keys), -1)

    def _read_sums(
        self, pairs: Pairs, user_groups: Groups, salts: U64, pull: Pull
    ) -> Iterator[_Sums]:
        """Yield each label's sums, given the users' groups."""
        distinct, places = distinct_ids(fids_to_values(pairs.groups.keys))
        # The two overall rows come last.
        keys = np.concatenate([self._state.item_fids(distinct), self._overall_keys])

        users = np.array(sorted({*pairs.users.tolist()}), np.uint64)
        user_rows = pull({USER_LABELS: users})[USER_LABELS]
        owners = users.searchsorted(pairs.users).take(user_groups.pairs)

        for index, rows in enumerate(self._pull_sums(keys, salts, pull)):
            tags = user_tags(user_groups.keys ^ salts[index], len(pairs.users), index)
            of_users = read_user_sums(user_rows, owners, tags).astype(np.float64)
            yield _Sums(
                overall=rows[-2],
                logs=rows[-1],
                shared=rows[:-2],
                places=places,
                of_users=of_users,
                tags=tags,
            )

    def _inputs(
        self, index: int, pairs: Pairs, user_groups: Groups, scale: _Scale, sums: _Sums
    ) -> tuple[F32, F32]:
        """Return the inputs of one label's regression, and the logits that it corrects."""
        counts = _counts(self.labels[index], pairs)
        shared = pairs.groups.means(scale.lifts(sums.shared).take(sums.places))
        means = np.concatenate([shared, user_groups.means(scale.lifts(sums.of_users))]).T.copy()

        # The scorer's first logit is the click's. The slice is empty if it has no others.
        extra = () if pairs.extra is None else (pairs.extra[:, 1 + index : 2 + index],)
        numbers = pairs.numbers
        if self.labels[index].spec.loss.link != "identity":
            numbers = self.affinities.compress_numbers(numbers)
        inputs = np.column_stack([means, np.log(counts), numbers.T, *extra])
        logits = means @ self._weights + scale.offsets(counts)
        return np.ascontiguousarray(inputs, np.float32), logits.astype(np.float32)


def _training_scales(label: FurtherLabel, stored: F64, added: F64) -> tuple[_Scale, _Scale]:
    """Return the scales of a batch's inputs and of its targets, given the label's overall row and the batch's entry.

    An amount's inputs must not depend on this batch's labels. Large labels would raise the overall mean and
    lower every lift, so the regression would learn that groups with low means earn more.
    A binary label has no large values, and a cold feed earned less if its mean left out the batch.
    """
    link = label.spec.loss.link
    with_batch = _Scale(link, stored + added)
    if stored[NONZERO] and link != "logit":
        return _Scale(link, stored), with_batch
    return with_batch, with_batch


def _counts(label: FurtherLabel, pairs: Pairs) -> F64:
    """Return how much each pair counts toward a label's means.

    A label with a condition is averaged over the pairs that meet it. Any other label is averaged per expected click.
    """
    if label.conditions:
        return np.ones(len(pairs.clicks))
    return pairs.clicks.astype(np.float64).clip(min=_LEAST_PROBABILITY)


def _variable_name(label: FurtherLabel) -> str:
    return f"label.{label.salt:012x}"
