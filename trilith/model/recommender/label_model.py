"""Predict a feed's further labels, each by a stacked regression on its smoothed means (docs/design/retrieval.md#value)."""

from __future__ import annotations

import math
from typing import TYPE_CHECKING, NamedTuple

import numpy as np

from trilith.model.features.entries import fids_to_values
from trilith.model.fids import IDENTITY_MASK, is_anonymous
from trilith.model.loss import LOGISTIC
from trilith.model.model import DenseShape
from trilith.model.recommender.candidates import distinct_ids
from trilith.model.recommender.feed_sources import Groups, HighCtrItems
from trilith.model.recommender.label_sums import (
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
from trilith.model.recommender.regression import FeedRegression
from trilith.model.recommender.requests import matching_key_indices
from trilith.model.recommender.tables import PROMISING, as_float64, pack_entries
from trilith.ps.messages import StateUpdate
from trilith.ps.optimizers.kernels import stacking as terms
from trilith.ps.optimizers.stacking import add_terms_to_logits, pack_examples

if TYPE_CHECKING:
    from collections.abc import Iterator, Mapping, Sequence

    from trilith.base.arrays import F32, F64, I64, U64
    from trilith.model.features.enricher import Pull
    from trilith.model.recommender.exposure import Outcomes
    from trilith.model.recommender.feed_sources import Affinities
    from trilith.model.recommender.further_labels import FurtherLabel
    from trilith.ps.optimizers.links import Link

_STUMPS = 32
# Before any training, the weights of the item's mean and of an attribute's. The latter sum to at most 1.
_OF_ITEM, _OF_ATTRIBUTE = 0.6, 0.3
# A mean is smoothed with as much evidence as this many positives of a binary label give.
_SMOOTHING = 2
_LEAST_PROBABILITY = 1e-5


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

    overall: Its two overall rows. shared, places: The rows of the distinct groups, and each member's index among them.
    of_users, tags: The count and total, and the tag, for each member of the users' groups.
    """

    overall: F64
    shared: F64
    places: I64
    of_users: F64
    tags: I64


class _Scale:
    """A label's overall moments, which make its inputs and targets free of units."""

    def __init__(self, link: Link, sums: F64) -> None:
        """Take the label's overall row, which must include a label other than 0."""
        count, total, squares, nonzero = sums.tolist()
        self._link = link
        self._mean: float = total / count
        if link == "identity":
            self._unit = math.sqrt(max(squares / count - self._mean**2, 1e-12 * squares / count))
            self._smoothing = 2 * _SMOOTHING * count / nonzero
        else:
            # Rare labels and heavy tails both need more labels for the same precision.
            self._smoothing = _SMOOTHING * count * squares / total**2

    def lifts(self, sums: F64) -> F64:
        """Return how far the smoothed mean of each group lies above the overall mean."""
        counts = sums[:, COUNT]
        totals = sums[:, TOTAL]
        lifts: F64 = (totals - counts * self._mean) / (counts + self._smoothing)
        return lifts / self._unit if self._link == "identity" else np.log1p(lifts / self._mean)

    def offsets(self, counts: F64) -> F64:
        """Return the logits of pairs of which nothing is known."""
        if self._link != "logit":
            return np.zeros(len(counts))
        rates = np.minimum(self._mean * counts, 0.99)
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
    """The inputs, predictions and training of the further labels. It knows no weights of a value. Thread-safe."""

    def __init__(self, affinities: Affinities, extra_inputs: Sequence[str] = ()) -> None:
        """Count labels in the groups in which `affinities` counts clicks, and by item and by user."""
        self.affinities = affinities
        self._state = state = affinities.state
        self.labels = state.further_labels
        self._salts = np.array([label.salt for label in self.labels], np.uint64)
        attributes = [attribute.name for attribute in affinities.attributes]
        rates = affinities.click_inputs[: len(affinities.click_inputs) - len(state.numbers)]
        means = ["item", *(rate.name for rate in rates), "user"]
        means += [f"{name} by user" for name in attributes]
        self._names = (
            *means,
            "click",
            *(f"value of {a.name}" for a in state.numbers),
            *extra_inputs,
        )
        self._columns = np.arange(len(self._names))
        self._weights = np.zeros(len(means))
        self._weights[0] = _OF_ITEM
        self._weights[1 : 1 + len(attributes)] = min(_OF_ATTRIBUTE, 1 / max(len(attributes), 1))
        # The row of all labels, and that of the logarithms of the amounts.
        self._overall_keys = np.append(state.global_row_key("all"), state.global_row_key("logs"))
        self._reset_keys = state.global_row_key("resets") ^ self._salts

    def dense_shapes(self) -> dict[str, DenseShape]:
        parts = (("", terms.INPUTS), *((name, 1) for name in self._names), ("stumps\t", _STUMPS))
        linear = tuple(self._columns.tolist())
        shapes = {}
        numbers = tuple(at for at in linear if self._names[at].startswith("value of "))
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
        for at, sums in enumerate(self._read_sums(pairs, groups, salts, pull)):
            if sums.overall[0, NONZERO]:
                label = self.labels[at]
                scale = _Scale(label.spec.loss.link, sums.overall[0])
                inputs, logits = self._inputs(at, pairs, groups, scale, sums)
                add_terms_to_logits(inputs, self._columns, dense[_variable_name(label)], logits)
                predictions[:, at] = scale.predictions(logits, _counts(label, pairs))
        return predictions

    def train(
        self, pairs: Pairs, labels: F32, pull: Pull, weights: F32 | None = None
    ) -> tuple[dict[str, F32], list[dict[str, StateUpdate]]]:
        """Return the pushes for the regressions and the unweighted sums. `labels` is float32[n, labels], or NaN."""
        groups = self._user_groups(pairs)
        sharing = pairs.groups.pairs
        owning = groups.pairs
        amounts = np.nan_to_num(labels.T.astype(np.float64))
        stored = self._pull_sums(self._overall_keys, self._current_salts(pull), pull)
        resets = np.zeros_like(stored[:, 0])
        resets[:, COUNT] = [*map(has_early_outlier, amounts, stored[:, 0], stored[:, 1])]
        salts = self._current_salts(pull, resets[:, COUNT])
        samples = {}
        updates = [{LABEL_SUMS: StateUpdate(self._reset_keys, resets.view(np.float32))}]
        for at, sums in enumerate(self._read_sums(pairs, groups, salts, pull)):
            label = self.labels[at]
            is_known = ~np.isnan(labels[:, at])
            if not is_known.any():
                continue
            counts = _counts(label, pairs)
            values, logs = limit_amounts(amounts[at], sums.overall[1])
            entries = label_entries(counts, values)
            total = entries[is_known].sum(axis=0)
            if sums.overall[0, NONZERO] or total[NONZERO]:
                scale = _Scale(label.spec.loss.link, sums.overall[0] + total)
                # An amount's inputs must not depend on this batch's labels. Large labels would raise the overall mean and
                # lower every lift, so the regression would learn that groups with low means earn more.
                # A binary label has no large values, and a cold feed earned less if its mean left out the batch.
                earlier = scale
                if sums.overall[0, NONZERO] and label.spec.loss.link != "logit":
                    earlier = _Scale(label.spec.loss.link, sums.overall[0])
                inputs, logits = self._inputs(at, pairs, groups, earlier, sums)
                targets, importance = scale.targets(values[is_known], counts[is_known])
                if weights is not None:
                    importance = weights[is_known] * (1 if importance is None else importance)
                samples[_variable_name(label)] = pack_examples(
                    inputs[is_known], self._columns, logits[is_known], targets, importance
                )
            shared = np.flatnonzero(is_known[sharing])
            keys = np.append(self._overall_keys, pairs.groups.keys[shared]) ^ salts[at]
            added = np.vstack([total, logs, entries[sharing[shared]]])
            updates.append({LABEL_SUMS: StateUpdate(keys, added.view(np.float32))})
            owned = (is_known & ~is_anonymous(pairs.users))[owning]
            added = np.column_stack([sums.tags, entries[owning, :2]])[owned]
            updates.append(
                {USER_LABELS: StateUpdate(pairs.users[owning[owned]], added.astype(np.float32))}
            )
        return samples, updates

    def occurrences(self, pull: Pull) -> F64:
        """Return how often each label has recently been other than 0."""
        return self._pull_sums(self._overall_keys[:1], self._current_salts(pull), pull)[
            :, 0, NONZERO
        ]

    def list_update(
        self, items: U64, outcomes: Outcomes, added: StateUpdate | None, pull: Pull
    ) -> StateUpdate:
        """Return the entries for each label's lists of the items with its highest total per view.

        items, outcomes: See ExposureUpdates. added: The batch's update of @label_sums, if any.
        """
        salts = self._current_salts(pull)
        totals = self._pull_sums(items, salts, pull)[..., TOTAL].flatten()
        if added is not None:
            keys = (items ^ salts[:, None]).ravel().view(np.int64)
            entries, places = matching_key_indices(keys, added.fids.view(np.int64))
            np.add.at(totals, places, as_float64(added.rows)[entries, TOTAL])
        labels, at = np.divmod(np.flatnonzero(totals > 0), len(items))
        listed = fids_to_values(items[at])
        scores = HighCtrItems.list_scores(totals[totals > 0], at, outcomes)
        lists = self._state.high_ctr_list_keys[listed % 2] ^ salts[labels]
        return StateUpdate(lists, pack_entries(listed + 1, scores))

    def valuable_items(self, weights: Sequence[float], pull: Pull) -> I64:
        """Return the identities of the listed items, by falling value per view. `weights` begins with the click's."""
        salts = np.append(np.uint64(0), self._current_salts(pull))
        keys = self._state.high_ctr_list_keys ^ salts[:, None]
        lists = as_float64(pull({PROMISING: keys.ravel()})[PROMISING]).reshape(len(keys), -1, 2)
        labels, cells = np.nonzero(lists[..., 0])
        listed, scores = lists[labels, cells].T
        items, places = np.unique(listed.astype(np.int64) - 1, return_inverse=True)
        values = np.bincount(
            places, np.take(weights, labels) * np.exp2(scores - scores.max(initial=0))
        )
        return items[np.argsort(-values, kind="stable")[: np.count_nonzero(values > 0)]]

    def _user_groups(self, pairs: Pairs) -> Groups:
        """Return the groups within the users' rows: all of a user's pairs, and those with each attribute value."""
        ends = pairs.groups.ends[: 1 + len(self.affinities.attributes)]
        keys = pairs.groups.keys[: ends[-1]].copy()
        keys[: ends[0]] = 0
        return Groups(
            keys, pairs.groups.pairs[: len(keys)], pairs.groups.parents[: len(keys)], ends
        )

    def _current_salts(self, pull: Pull, new_resets: F64 | int = 0) -> U64:
        """Return the salt of each label's keys, which changes with every reset."""
        resets = as_float64(pull({LABEL_SUMS: self._reset_keys})[LABEL_SUMS])[:, COUNT] + new_resets
        salts: U64 = self._salts * (2 * resets + 1).astype(np.uint64) & np.uint64(IDENTITY_MASK)
        return salts

    def _pull_sums(self, keys: U64, salts: U64, pull: Pull) -> F64:
        rows = pull({LABEL_SUMS: (keys ^ salts[:, None]).ravel()})[LABEL_SUMS]
        return as_float64(rows).reshape(len(self.labels), len(keys), -1)

    def _read_sums(self, pairs: Pairs, groups: Groups, salts: U64, pull: Pull) -> Iterator[_Sums]:
        """Yield each label's sums, given the users' groups."""
        distinct, places = distinct_ids(fids_to_values(pairs.groups.keys))
        keys = np.concatenate([self._state.item_fids(distinct), self._overall_keys])
        users = np.array(sorted({*pairs.users.tolist()}), np.uint64)
        user_rows = pull({USER_LABELS: users})[USER_LABELS]
        owners = users.searchsorted(pairs.users).take(groups.pairs)
        for at, rows in enumerate(self._pull_sums(keys, salts, pull)):
            tags = user_tags(groups.keys ^ salts[at], len(pairs.users), at)
            of_users = read_user_sums(user_rows, owners, tags).astype(np.float64)
            yield _Sums(rows[-2:], rows[:-2], places, of_users, tags)

    def _inputs(
        self, at: int, pairs: Pairs, groups: Groups, scale: _Scale, sums: _Sums
    ) -> tuple[F32, F32]:
        """Return the inputs of one label's regression, and the logits that it corrects."""
        counts = _counts(self.labels[at], pairs)
        shared = pairs.groups.means(scale.lifts(sums.shared).take(sums.places))
        means = np.concatenate([shared, groups.means(scale.lifts(sums.of_users))]).T.copy()
        extra = () if pairs.extra is None else (pairs.extra[:, 1 + at : 2 + at],)
        numbers = pairs.numbers
        if self.labels[at].spec.loss.link != "identity":
            numbers = self.affinities.compress_numbers(numbers)
        inputs = np.column_stack([means, np.log(counts), numbers.T, *extra])
        logits = means @ self._weights + scale.offsets(counts)
        return np.ascontiguousarray(inputs, np.float32), logits.astype(np.float32)


def _counts(label: FurtherLabel, pairs: Pairs) -> F64:
    """Return how much each pair counts toward a label's means."""
    if label.conditions:
        return np.ones(len(pairs.clicks))
    return pairs.clicks.astype(np.float64).clip(min=_LEAST_PROBABILITY)


def _variable_name(label: FurtherLabel) -> str:
    return f"label.{label.salt:012x}"
