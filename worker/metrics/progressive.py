"""Progressive validation metrics: in total, per event-time window and per column value.

Most parts of the metrics are optional, and are None unless the MetricsSpec enables them. A slate is also called an
*impression* here, as in the job file.
"""

from __future__ import annotations

from contextlib import suppress
from dataclasses import replace
from typing import TYPE_CHECKING, Any, Self

import numpy as np

from trilith.model.features.slates import SLATE_REACH
from trilith.worker.errors import MetricsError
from trilith.worker.metrics.freshness import FreshnessMetrics
from trilith.worker.metrics.frozen_check import FrozenSums
from trilith.worker.metrics.groups import GroupedSums, encode_group_keys
from trilith.worker.metrics.number_sums import NumberSums
from trilith.worker.metrics.popularity import RULES, Popularity
from trilith.worker.metrics.ranking import NO_IMPRESSION, NO_WINDOW, RankingMetrics, impression_keys
from trilith.worker.metrics.recent import MOST_USER_CELLS, RecentWindows
from trilith.worker.metrics.repeats import DuplicateRowSketch
from trilith.worker.metrics.running_rate import RunningRate
from trilith.worker.metrics.scored_examples import ScoredExamples
from trilith.worker.metrics.slate_ranks import is_relevant, slate_ranks
from trilith.worker.metrics.spec import MetricsSpec
from trilith.worker.metrics.summary import PopularityBaseline
from trilith.worker.metrics.sums import ScoreSums, clipped_logits, to_fixed_point_weights
from trilith.worker.metrics.user_auc import UserSample
from trilith.worker.metrics.windows import EventTimeWindows

if TYPE_CHECKING:
    from collections.abc import Mapping

    from trilith.base.arrays import F32, I64, U64, Bool
    from trilith.worker.metrics.earnings import Earnings
    from trilith.worker.metrics.freshness import Freshness
    from trilith.worker.metrics.groups import EncodedKeys, GroupKeys
    from trilith.worker.metrics.retrieval import RetrievalMetrics
    from trilith.worker.metrics.summary import MetricSummary, RankingSummary, WindowSummary
    from trilith.worker.metrics.user_auc import UserAuc

# The index of the only row in the sums of all examples.
_FIRST = np.zeros(1, np.int64)
# The format of to_dict(). A state of any other version is rejected.
_VERSION = 2
# New examples measure the model after its extra passes. Each one makes up for this many unchecked examples.
_CHECKED_PER_EXAMPLE = 10
# The sums of the recent windows depend on these settings.
_OF_RECENT_WINDOWS = ("window_s", "window_bins", "group_by", "group_capacity", "group_bins", "user")


class ProgressiveMetrics:
    """AUC, log loss, normalized entropy and calibration of predictions made before training. Not thread-safe.

    Totals are bit-identical for any order and batching of the examples. An example whose prediction is NaN or
    outside [0, 1], or whose label is not 0 or 1, is counted only in `invalid`. Numeric labels get squared,
    absolute and Poisson errors instead.

    recent: The newest windows with their slices.
    retrieval: The top-k metrics of a job that recommends.
    earnings: The clicks and shown items of a closed loop.
    running, repeats, frozen_sums: The checks that detect inflated metrics.
    served: The number of examples that were scored by the prediction that was served.
    shrunk: The number of examples whose prediction train.floor changed.
    unchecked: The number of examples in recent extra passes without early stopping, whose effect is not measured.
    """

    def __init__(self, spec: MetricsSpec | None = None) -> None:
        self.spec = spec = spec or MetricsSpec()
        self._window_us = None if spec.window_s is None else spec.window_us
        self._lateness_us = round(spec.lateness_s * 1e6)
        self.clear()

    def clear(self) -> None:
        self.invalid = self.served = self.shrunk = self.unchecked = 0
        self.running = RunningRate()
        self.repeats = DuplicateRowSketch()
        self.frozen_sums = FrozenSums()

        # If the main metrics score served predictions, this and `_training_ranking` score those made at training time.
        self._at_training: EventTimeWindows | None = None
        self._total: Any = (
            NumberSums(1) if self.spec.of_numbers else ScoreSums(1, self.spec.total_bins)
        )
        self._windows = self._new_windows()
        self._groups = {name: self._new_group() for name in self.spec.group_by}
        self._users = UserSample(MOST_USER_CELLS) if self.spec.measures_users else None
        self.recent = RecentWindows(self.spec)
        self._recent_at_training = RecentWindows(self.spec)

        self._ranking = self._new_ranking()
        self._training_ranking = RankingMetrics(k=1, reach=0, windows=self.spec.keep_windows)
        is_compared = self._ranking is not None and self.spec.shown is not None
        self._popularity = Popularity() if is_compared else None

        self._freshness = self._new_freshness()
        self.retrieval = self._new_retrieval()
        self.earnings: Earnings | None = None
        if self.spec.loop is not None:
            from trilith.worker.metrics.earnings import Earnings

            self.earnings = Earnings(self.spec.loop)

    @property
    def is_empty(self) -> bool:
        """Whether nothing has been measured."""
        has_requests = self.retrieval is not None and self.retrieval.total().requests > 0
        return not (has_requests or self.totals().examples)

    def _new_retrieval(self) -> RetrievalMetrics | None:
        if self.spec.top_k is None:
            return None
        from trilith.worker.metrics.retrieval import RetrievalMetrics

        return RetrievalMetrics(self.spec.top_k, self._window_us, self.spec.keep_windows)

    def _new_freshness(self) -> FreshnessMetrics | None:
        if self.spec.frozen_s is None or self.spec.of_numbers or not self.spec.has_labels:
            return None
        return FreshnessMetrics(self.spec.frozen_s, self._window_us, self._lateness_us)

    def _new_ranking(self) -> RankingMetrics | None:
        is_regression = self.spec.of_numbers and not self.spec.is_ranked
        if not self.spec.impressions or is_regression or not self.spec.has_labels:
            return None

        # Without a slate column, each slate arrives within one update(), which the reach 0 expresses.
        reach = 0 if self.spec.impression_column is None else SLATE_REACH
        baselines = 0 if self.spec.shown is None else len(RULES)
        return RankingMetrics(self.spec.ndcg_at, reach, self.spec.keep_windows, baselines)

    def _new_windows(self) -> EventTimeWindows | None:
        if self._window_us is None:
            return None
        return EventTimeWindows(
            window_us=self._window_us,
            lateness_us=self._lateness_us,
            n_bins=self.spec.window_bins,
            exact_limit=self.spec.exact_limit,
            keep=self.spec.keep_windows,
            of_numbers=self.spec.of_numbers,
        )

    def _new_group(self) -> GroupedSums:
        bins = None if self.spec.of_numbers else self.spec.group_bins
        return GroupedSums(self.spec.group_capacity, bins)

    def update(
        self,
        probabilities: F32,
        labels: F32,
        event_ts_us: I64,
        groups: Mapping[str, GroupKeys] | None = None,
        records: I64 | None = None,
        weights: F32 | None = None,
        shown: U64 | None = None,
        users: U64 | None = None,
    ) -> list[WindowSummary]:
        """Add predictions in stream order, and return the windows that closed. All arrays have shape [n].

        groups: One value per example for each column of the spec. Raises MetricsError if a column is missing.
        records: Each example's slate number, unless the spec has a slate column. A slate must be in one
            update.
        weights: Example weights, which ranking metrics ignore. An example of weight 0 is skipped everywhere.
        shown: The IDs of the feature spec.shown, if known.
        users: The IDs of the feature spec.user, if the spec has one.
        """
        # `examples` has only the valid examples. The other arguments keep all, and are indexed with `is_valid`.
        examples, is_valid, invalid = self._select_valid(
            probabilities, labels, event_ts_us, weights, self._encode_columns(groups), users
        )
        logits, targets, event_ts_us, units, encoded, _ = examples
        self.invalid += invalid

        # Update the totals and the groups.
        self._total.add(logits, targets, weights=units)
        self.unchecked = max(0, self.unchecked - _CHECKED_PER_EXAMPLE * len(logits))
        slates = (np.arange(len(is_valid)) if records is None else records)[is_valid]
        counts = np.ones(len(slates), np.float32) if weights is None else weights[is_valid]
        self.running.add(
            probabilities[is_valid], targets, counts, slates, binary=not self.spec.of_numbers
        )
        for name, group in self._groups.items():
            group.update(encoded[name], logits, targets, units)
        if self._users is not None:
            self._users.add(examples)
        self.recent.update(examples._replace(groups={name: encoded[name] for name in self._groups}))

        # Update the ranking metrics and their popularity baseline. `keys` identifies each example's slate.
        if self._ranking is not None:
            column = self.spec.impression_column
            keys = slates.astype(np.uint64) if column is None else impression_keys(*encoded[column])
            baseline_scores = None
            scores = probabilities[is_valid]
            clicked = targets
            if self.spec.of_numbers:
                # The ranking metrics need non-negative scores and binary labels. A label above its slate's mean is a
                # click.
                scores = np.nan_to_num(slate_ranks(scores, slates))
                clicked = is_relevant(targets, slates)

            if self._popularity is not None and shown is not None:
                baseline_scores = self._popularity.update(
                    shown[is_valid], keys, clicked, event_ts_us, units
                ).T
            if column is None and self.spec.loop is not None:
                # A history without request IDs would count as perfectly ranked slates of one.
                _, slate, sizes = np.unique(keys, return_inverse=True, return_counts=True)
                is_alone = sizes[slate] == 1
                keys[is_alone] = NO_IMPRESSION
            # This must precede the update of the windows below, which advances the clock that decides what is late.
            window_numbers = self._window_numbers(event_ts_us)
            self._ranking.update(keys, scores, clicked, window_numbers, baseline_scores)

        if self._windows is None:
            return []
        return self._windows.update(logits, targets, event_ts_us, units)

    def _encode_columns(self, groups: Mapping[str, GroupKeys] | None) -> dict[str, EncodedKeys]:
        encoded = {}
        for name in self.spec.columns:
            if groups is None or name not in groups:
                raise MetricsError(
                    f"cannot group metrics by {name!r}: the batch has no such column"
                )
            encoded[name] = encode_group_keys(groups[name])
        return encoded

    def _select_valid(
        self,
        probabilities: F32,
        labels: F32,
        event_ts_us: I64,
        weights: F32 | None,
        groups: Mapping[str, EncodedKeys],
        users: U64 | None = None,
    ) -> tuple[ScoredExamples, Bool, int]:
        """Return the valid examples whose weight is not 0, their mask, and the number of invalid examples."""
        targets: Any
        if self.spec.of_numbers:
            logits = probabilities.astype(np.float64)
            targets = labels.astype(np.float64)
            is_valid = np.isfinite(logits) & np.isfinite(targets)
        else:
            logits = clipped_logits(probabilities)
            is_valid = ~np.isnan(logits) & ((labels == 0.0) | (labels == 1.0))
            targets = labels == 1.0
        invalid = len(is_valid) - int(np.count_nonzero(is_valid))

        units = None if weights is None else to_fixed_point_weights(weights)
        if units is not None:
            is_valid &= units > 0
        examples = ScoredExamples(logits, targets, event_ts_us, units, groups, users)
        return examples.select(is_valid), is_valid, invalid

    def record_served(
        self,
        served: F32,
        at_training: F32,
        labels: F32,
        event_ts_us: I64,
        weights: F32 | None,
        slates: I64 | None = None,
        groups: Mapping[str, EncodedKeys] | None = None,
        users: U64 | None = None,
    ) -> None:
        """Count the examples whose `served` prediction is not NaN. They were already passed to update().

        `at_training` holds the predictions made just before training, for windows_at_training() and
        recent_at_training(). `groups` has the `group_by` columns.
        """
        examples, is_valid, _ = self._select_valid(
            at_training, labels, event_ts_us, weights, groups or {}, users
        )
        self.served += int(np.count_nonzero(is_valid & ~np.isnan(served)))
        self._recent_at_training.update(examples)

        windows = self._ensure_training_windows()
        if windows is not None:
            windows.update(
                examples.logits, examples.targets, examples.event_ts_us, examples.weights
            )
            if self._ranking is not None and slates is not None:
                keys = slates[is_valid].astype(np.uint64)
                numbers = examples.event_ts_us // windows.window_us
                self._training_ranking.update(
                    keys, at_training[is_valid], examples.targets, numbers
                )

    def _ensure_training_windows(self) -> EventTimeWindows | None:
        """Return the windows of the predictions at training time, and create them on first use."""
        if self._at_training is None and not self.spec.of_numbers:
            self._at_training = self._new_windows()
        return self._at_training

    def windows_at_training(self) -> list[WindowSummary]:
        """Return the windows as scored just before training, which is comparable between served and other models.

        A window without served predictions is the same as in windows().
        """
        by_start = {window.begin_us: window for window in self.windows()}
        if self._at_training is not None:
            for window in self._at_training.summaries():
                number = window.begin_us // self._at_training.window_us
                ranking = self._training_ranking.window(number)
                by_start[window.begin_us] = replace(window, ranking=ranking)
        return list(by_start.values())

    def recent_at_training(self) -> RecentWindows:
        """Return `recent` as scored just before training. See windows_at_training()."""
        return self.recent.overlaid_with(self._recent_at_training)

    @property
    def served_share(self) -> float:
        """The fraction of the examples that were scored by the prediction that was served."""
        return min(1.0, self.served / max(self.totals().examples, 1)) if self.served else 0.0

    def add_frozen_predictions(
        self, live: F32, frozen: F32, labels: F32, event_ts_us: I64, weights: F32 | None = None
    ) -> None:
        """Add the frozen model's predictions for examples already passed to update(), if frozen_s is set."""
        if self._freshness is not None:
            self._freshness.update(live, frozen, labels, event_ts_us, weights)

    def freshness(self) -> Freshness | None:
        """Return the comparison of the live and the frozen model, or None if it is disabled."""
        return None if self._freshness is None else self._freshness.summary()

    def _window_numbers(self, event_ts_us: I64) -> I64:
        """Return each example's time window number, or NO_WINDOW if it is late or windows are disabled."""
        if self._windows is None:
            return np.full(len(event_ts_us), NO_WINDOW)
        numbers, late = self._windows.assign_windows(event_ts_us)
        return np.where(late, NO_WINDOW, numbers)

    def totals(self) -> MetricSummary:
        total: MetricSummary = self._total.summary()
        return total

    def user_auc(self) -> UserAuc | None:
        """Return the AUC within each user over the whole run, or None if it is not measured or is undefined."""
        return None if self._users is None else self._users.summary()

    def ranking(self) -> RankingSummary | None:
        """Return the metrics of how well the items of each slate are ranked, or None if not measured."""
        return None if self._ranking is None else self._ranking.total()

    def recent_ranking(self) -> RankingSummary | None:
        """Return ranking() for about the latest half of the stream, or None if it is too short."""
        return None if self._ranking is None else self._ranking.second_half_summary()

    def plain_order(self) -> PopularityBaseline | None:
        """Return the metrics of the better popularity baseline (clicks or CTR), or None if not measured."""
        if self._popularity is None or self._ranking is None:
            return None

        # Both tuples have one entry for each of RULES. The best rule has the highest GAUC, and then the highest AUC.
        aucs = self._popularity.aucs()
        if aucs[0] is None:
            return None
        gaucs = self._ranking.total().others
        best = max(range(len(RULES)), key=lambda rule: (gaucs[rule] or 0.0, aucs[rule] or 0.0))

        latest_gaucs = None
        latest = self._ranking.second_half_summary()
        if latest is not None:
            baseline_gauc = latest.others[best]
            if latest.gauc is not None and baseline_gauc is not None:
                latest_gaucs = (latest.gauc, baseline_gauc)
        return PopularityBaseline(RULES[best], aucs[best], gaucs[best], latest_gaucs)

    def reset_after(self, state: Mapping[str, Any]) -> None:
        """Reset the metrics, but keep the parts of the saved `state` that state_kept_after_reset() lists."""
        self.clear()
        if self.earnings is not None:
            with suppress(TypeError, ValueError):
                self.earnings.reset_after(state)
        if self._popularity is not None and state.get("popularity") is not None:
            # If the counts are unreadable, start without them.
            with suppress(MetricsError, KeyError, TypeError, ValueError):
                self._popularity.reset_after(state["popularity"])

    def latest_window(self) -> WindowSummary | None:
        """Return the latest closed window, or None."""
        latest = None if self._windows is None else self._windows.latest()
        if latest is None or self._ranking is None or self._windows is None:
            return latest
        ranking = self._ranking.window(latest.begin_us // self._windows.window_us)
        return replace(latest, ranking=ranking)

    def latest_windows(self, count: int) -> list[MetricSummary]:
        """Return the metrics of up to `count` of the latest closed windows, in time order."""
        windows = [] if self._windows is None else self._windows.latest_closed(count)
        return [window.metrics for window in windows]

    def windows(self) -> list[WindowSummary]:
        """Return the kept windows in time order, including open ones."""
        if self._windows is None:
            return []
        windows = self._windows.summaries()
        if self._ranking is None:
            return windows
        length_us = self._windows.window_us
        return [
            replace(window, ranking=self._ranking.window(window.begin_us // length_us))
            for window in windows
        ]

    @property
    def late(self) -> int:
        """The number of examples that arrived after their window closed. The totals include them."""
        return self._windows.late if self._windows is not None else 0

    def groups(self, column: str) -> dict[str, MetricSummary]:
        """Return the metrics by value of a column, most frequent first. Raises MetricsError if not in group_by."""
        if column not in self._groups:
            raise MetricsError(f"metrics are not grouped by {column!r}; add it to group_by")
        return self._groups[column].summaries()

    def forget(self, ids: Mapping[str, U64]) -> bool:
        """Remove deleted IDs, given by column, from the groups and the samples of users. Return whether there were any."""
        if ids.keys().isdisjoint(self.spec.columns_with_ids):
            return False
        changes = [self._groups[column].forget(ids[column]) for column in ids.keys() & self._groups]
        changes += self.recent.forget(ids), self._recent_at_training.forget(ids)
        user_column = self.spec.user_column
        if self._users is not None and user_column and user_column in ids:
            changes.append(self._users.forget(ids[user_column]))
        return any(changes)

    def merge(self, other: ProgressiveMetrics) -> None:
        """Add another ProgressiveMetrics to this one. Raises MetricsError if their settings differ."""
        if other.spec != self.spec:
            raise MetricsError(
                "cannot merge metrics with different specs; use the same MetricsSpec"
            )

        self.invalid += other.invalid
        self.served += other.served
        self.shrunk += other.shrunk
        self.unchecked += other.unchecked
        self.running.merge(other.running)
        self.repeats.merge(other.repeats)
        self.frozen_sums.merge(other.frozen_sums)

        if other._at_training is not None:
            at_training = self._ensure_training_windows()
            if at_training is not None:
                at_training.merge(other._at_training)
                self._training_ranking.merge(other._training_ranking)

        self._total.add_rows(other._total, _FIRST, _FIRST)
        if self._windows is not None and other._windows is not None:
            self._windows.merge(other._windows)
        for name, group in self._groups.items():
            group.merge(other._groups[name])
        if self._users is not None and other._users is not None:
            self._users.merge(other._users)
        self.recent.merge(other.recent)
        self._recent_at_training.merge(other._recent_at_training)

        if self._ranking is not None and other._ranking is not None:
            self._ranking.merge(other._ranking)
        if self._popularity is not None and other._popularity is not None:
            self._popularity.merge(other._popularity)
        if self._freshness is not None and other._freshness is not None:
            self._freshness.merge(other._freshness)
        if self.retrieval is not None and other.retrieval is not None:
            self.retrieval.merge(other.retrieval)
        if self.earnings is not None and other.earnings is not None:
            self.earnings.merge(other.earnings)

    def to_dict(self) -> dict[str, Any]:
        """Return the spec and the state as numbers, strings and bytes. Closed windows have no histograms."""
        state: dict[str, Any] = {
            "version": _VERSION,
            "spec": self.spec.to_dict(),
            "invalid": self.invalid,
            "total": self._total.to_dict(),
            "running": self.running.to_bytes(),
            "repeats": self.repeats.to_bytes(),
            "frozen_sums": self.frozen_sums.to_bytes(),
            "windows": self._windows.to_dict() if self._windows is not None else None,
            "groups": {name: group.to_dict() for name, group in self._groups.items()},
            "ranking": None if self._ranking is None else self._ranking.to_dict(),
            "users": None if self._users is None else self._users.to_dict(),
            "recent": self.recent.to_dict(),
            "recent_at_training": self._recent_at_training.to_dict(),
        }

        if self._popularity is not None:
            state["popularity"] = self._popularity.to_dict()
        state["freshness"] = None if self._freshness is None else self._freshness.to_dict()
        if self.retrieval is not None:
            state["retrieval"] = self.retrieval.to_dict()
        if self.earnings is not None:
            state |= self.earnings.to_dict()

        counts = {"served": self.served, "shrunk": self.shrunk, "unchecked": self.unchecked}
        state |= {name: count for name, count in counts.items() if count}
        if self._at_training is not None:
            state["at_training"] = self._at_training.to_dict()
            state["training_ranking"] = self._training_ranking.to_dict()
        return state

    @classmethod
    def from_dict(cls, state: Mapping[str, Any], spec: MetricsSpec | None = None) -> Self:
        """Create metrics from to_dict() output. Raises MetricsError if it is corrupt or its settings differ."""
        metrics = cls(spec)
        resets = metrics.restore(state)
        if resets:
            raise MetricsError(f"cannot restore metrics with a different spec: {'; '.join(resets)}")
        return metrics

    def restore(self, state: Mapping[str, Any]) -> list[str]:
        """Restore a result of to_dict(), and describe the parts that are reset because the spec changed.

        If the state is invalid, resets everything and raises MetricsError.
        """
        self.clear()
        try:
            return self._restore_state(state)
        except (KeyError, TypeError, ValueError, AttributeError, OverflowError) as error:
            self.clear()
            raise MetricsError(f"invalid metrics state: {error!r}") from error
        except MetricsError:
            self.clear()
            raise

    def _restore_state(self, state: Mapping[str, Any]) -> list[str]:
        if state["version"] != _VERSION:
            raise MetricsError(
                f"the metrics state has version {state['version']}, expected {_VERSION}"
            )
        if bool(state["spec"].get("of_numbers")) != self.spec.of_numbers:
            return ["all metrics (the loss function changed)"]

        self._restore_recent(state)
        # Each of these methods restores one part, or describes why that part is reset.
        return [
            *self._restore_totals(state),
            *self._restore_windows(state),
            *self._restore_groups(state),
            *self._restore_users(state),
            *self._restore_ranking(state),
            *self._restore_freshness(state),
            *self._restore_retrieval(state),
            *self._restore_earnings(state),
        ]

    def _describe_changes(self, state: Mapping[str, Any], *settings: str) -> str:
        """Describe which of these settings differ from the saved ones, or return an empty string."""
        saved = state["spec"]
        return ", ".join(
            f"{name} was {saved[name]}, is {getattr(self.spec, name)}"
            for name in settings
            if saved[name] != getattr(self.spec, name)
        )

    def _restore_totals(self, state: Mapping[str, Any]) -> list[str]:
        self.invalid = int(state["invalid"])
        if changes := self._describe_changes(state, "total_bins"):
            return [f"metrics in total ({changes})"]

        self._total.load(state["total"])
        self.served = int(state.get("served", 0))
        self.shrunk = int(state.get("shrunk", 0))
        self.unchecked = int(state.get("unchecked", 0))
        self.running = RunningRate(state.get("running"))
        self.repeats = DuplicateRowSketch(state.get("repeats"))

        # The frozen check of a ranked label sums a different loss.
        was_ranked = 0 in state["spec"].get("ranked", ())  # as in MetricsSpec.is_ranked
        if was_ranked == self.spec.is_ranked:
            self.frozen_sums = FrozenSums(state.get("frozen_sums"))
        return []

    def _restore_windows(self, state: Mapping[str, Any]) -> list[str]:
        if self._windows is None:
            return []
        if changes := self._describe_changes(state, "window_s", "lateness_s", "window_bins"):
            return [f"metrics by window ({changes})"]

        self._windows.load(state["windows"])
        if "at_training" in state:
            at_training = self._ensure_training_windows()
            if at_training is not None:
                at_training.load(state["at_training"])
        if "training_ranking" in state:
            self._training_ranking.load(state["training_ranking"])
        return []

    def _restore_groups(self, state: Mapping[str, Any]) -> list[str]:
        resets = []
        changes = self._describe_changes(state, "group_capacity", "group_bins")
        for name, group in self._groups.items():
            if name not in state["groups"]:
                resets.append(f"metrics by {name} (new in group_by)")
            elif changes:
                resets.append(f"metrics by {name} ({changes})")
            else:
                group.load(state["groups"][name])
        return resets

    def _restore_recent(self, state: Mapping[str, Any]) -> None:
        """Restore the recent windows, unless their settings have changed or an older release saved none."""
        if "recent" not in state:
            return
        settings = self.spec.to_dict()
        if all(state["spec"][name] == settings[name] for name in _OF_RECENT_WINDOWS):
            self.recent.load(state["recent"])
            self._recent_at_training.load(state["recent_at_training"])

    def _restore_users(self, state: Mapping[str, Any]) -> list[str]:
        if self._users is None:
            return []
        if state["spec"].get("user") != self.spec.user:
            return [f"the AUC within each user (user is now {self.spec.user})"]

        self._users.load(state["users"])
        return []

    def _restore_ranking(self, state: Mapping[str, Any]) -> list[str]:
        if self._ranking is None:
            return []

        resets = []
        has_same_items = state["spec"].get("shown") == self.spec.shown
        settings = ("impression_column", "ndcg_at", "window_s", "lateness_s")
        # States of older releases have no ranking metrics.
        if state.get("ranking") is None:
            resets.append("metrics by impression (new)")
        elif changes := self._describe_changes(state, *settings):
            resets.append(f"metrics by impression ({changes})")
        else:
            self._ranking.load(state["ranking"], others=has_same_items)

        # States of older releases have no click counts. Start them from zero without a message.
        if self._popularity is not None and has_same_items and state.get("popularity") is not None:
            self._popularity.load(state["popularity"])
        return resets

    def _restore_freshness(self, state: Mapping[str, Any]) -> list[str]:
        if self._freshness is None or state.get("freshness") is None:
            return []
        if changes := self._describe_changes(state, "frozen_s", "window_s", "lateness_s"):
            return [f"metrics of the frozen model ({changes})"]

        self._freshness.load(state["freshness"])
        return []

    def _restore_retrieval(self, state: Mapping[str, Any]) -> list[str]:
        # States of older releases have no top-k metrics. Start them from zero without a message.
        if self.retrieval is None or state.get("retrieval") is None:
            return []
        if changes := self._describe_changes(state, "top_k"):
            return [f"top-k metrics ({changes})"]

        has_same_windows = state["spec"]["window_s"] == self.spec.window_s
        self.retrieval.load(state["retrieval"], windows=has_same_windows)
        return []

    def _restore_earnings(self, state: Mapping[str, Any]) -> list[str]:
        if self.earnings is None or "earnings" not in state:
            return []
        if state["earnings"]["label"] != self.earnings.spec.label:
            return ["clicks per request (the label changed)"]

        self.earnings.load(state)
        return []


def state_kept_after_reset(state: Mapping[str, Any]) -> dict[str, Any]:
    """Extract the popularity baseline's click counts and a loop's latest request IDs from a saved metrics state."""
    kept = {name: state[name] for name in ("popularity", "latest_requests") if name in state}
    others = {
        name: state_kept_after_reset(other) for name, other in state.get("others", {}).items()
    }
    return {**kept, "others": others} if others else kept
