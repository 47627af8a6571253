"""Read the realized labels of a closed loop, and compare them between the models of an A/B test.

A request's *value* is a weighted sum of its labels. Some labels arrive late, so a request's sums stay *pending* until
its due time, and only then enter the comparison. The due time 0 means that they count at once.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Any, NamedTuple

import numpy as np

from trilith.ingest.stream.joiner_marks import final_label_mask
from trilith.model.columns.arrow import dictionary_encode, to_simplest_type
from trilith.model.columns.values import as_strings
from trilith.model.labeling.labels import binary_labels
from trilith.model.logged_columns import AB_ARM, AB_GROUP
from trilith.worker.metrics.jackknife import leave_one_out_sums, student_t_quantile
from trilith.worker.metrics.reach import numeric_column
from trilith.worker.metrics.traffic import GROUPS, weighted_sums

if TYPE_CHECKING:
    from collections.abc import Mapping, Sequence

    import pyarrow as pa

    from trilith.base.arrays import F64, I64, Bool
    from trilith.worker.metrics.spec import LoopLabel, LoopSpec

# Every change of the served models or their shares starts new arms. The oldest are dropped.
_MOST_ARMS = 128
# An interval needs, for both models, this many groups with requests, and this many groups that earned some value.
_LEAST_GROUPS = 15
_LEAST_EARNING_GROUPS = 5
# Pending requests are summed in this many steps per label window, which bounds their memory.
_STEPS = 32
# Any number of this many digits fits in an int64.
_MOST_VERSION_DIGITS = 18


class ArmComparison(NamedTuple):
    """A model's value per request, and its difference from the live model's, with a 95% margin if that is known."""

    requests: int
    value: float
    difference: float
    margin: float | None


def realized_labels(
    records: pa.RecordBatch, labels: Sequence[LoopLabel], is_example: Bool, is_correction: Bool
) -> dict[str, F64]:
    """Return what each record adds to each label: 0 if it is missing or invalid, or if its condition is not met."""
    # Each label's valid values, with 0 for the others.
    columns = []
    for label in labels:
        if label.positive_if is not None and label.column in records.schema.names:
            numbers = binary_labels(records[label.column], label.positive_if)[0]
        else:
            numbers = numeric_column(records, label.column)
        columns.append(np.where((numbers >= label.least) & (numbers <= label.most), numbers, 0))

    realized = {}
    for label, numbers in zip(labels, columns, strict=True):
        # A label arrives in the example itself, in a later correction, or in a record with its final value. A
        # correction counts only if it adds to the earlier value instead of replacing it.
        is_counted = (
            is_example | (is_correction & label.adds_late) | final_label_mask(records, label.column)
        )
        # Each condition is the index of another label that must be positive, such as the click before a purchase.
        for condition in label.conditions:
            is_counted &= columns[condition] == 1
        realized[label.name] = numbers * is_counted
    return realized


def label_due_times(spec: LoopSpec, shown_s: I64) -> dict[str, I64]:
    """Return the second from which each record counts, for each label that must wait.

    Every label waits at least as long as the slowest label of the value, so that the value's labels cover the same
    requests.
    """
    due_s = {}
    for label in spec.summed_labels:
        if wait_s := int(np.ceil(max(label.pending_s, spec.value_pending_s))):
            # Round up to the end of a step, so that the requests of one step share a pending entry.
            step_s = max(wait_s // _STEPS, 1)
            due_s[label.name] = (shown_s // step_s + 1) * step_s + wait_s
    return due_s


class ArmOutcomes:
    """The requests and label sums of each arm of the A/B tests, by random group. Not thread-safe.

    An arm is "VERSION/METHOD/MODEL" (serving.server.traffic_split). Models are compared only within one version
    of the split and one method, so that a change of shares cannot turn a trend over time into a difference. All
    requests of a user are in one group if traffic is split by user, so the interval covers their correlation.
    """

    def __init__(self) -> None:
        # float64[2, GROUPS] by arm and label: the requests, and the label's sum. Every arm that is kept has an entry
        # here, even if all its sums are pending.
        self._sums: dict[str, dict[str, F64]] = {}
        # The same sums for requests whose label window is still open, by arm, label and due second.
        self._pending: dict[tuple[str, str, int], F64] = {}

    def update(
        self,
        records: pa.RecordBatch,
        is_first: Bool,
        realized: Mapping[str, F64],
        due_s: Mapping[str, I64],
    ) -> None:
        """Count the records that the traffic split assigned. `is_first` marks one record of each request."""
        if AB_ARM not in records.schema.names:
            return

        arms, codes = dictionary_encode(
            as_strings(to_simplest_type(records[AB_ARM]))[0].fill_null("")
        )
        groups = numeric_column(records, AB_GROUP)

        for code, arm in enumerate(map(str, arms.to_pylist())):
            if _split_version(arm) < 0:
                continue
            rows = np.flatnonzero((codes == code) & np.isfinite(groups))
            group = groups[rows].astype(int) % GROUPS
            for label, numbers in realized.items():
                times_s = due_s[label][rows] if label in due_s else np.zeros_like(rows)
                for time_s in np.unique(times_s).tolist():
                    # Sum the requests and the label by group, over the records that are due at this time.
                    is_due_then = times_s == time_s
                    columns = np.stack([is_first[rows], numbers[rows]]) * is_due_then
                    sums = [np.bincount(group, column, GROUPS) for column in columns]
                    self._add(arm, label, np.stack(sums), time_s)

    def settle(self, latest_s: int) -> None:
        """Move the sums that are due by the time of the latest request into the comparison."""
        for arm, label, due_s in list(self._pending):
            if arm not in self._sums:  # the arm was dropped (_MOST_ARMS)
                del self._pending[arm, label, due_s]
            elif due_s <= latest_s:
                self._add(arm, label, self._pending.pop((arm, label, due_s)))

    def pending_requests(self, model: str, weights: Mapping[str, float], versions: range) -> int:
        """Return how many of a model's requests still await one of the weighted labels."""
        requests = dict.fromkeys(weights, 0)
        for (arm, label, _), sums in self._pending.items():
            if label in weights and _is_arm_of(arm, model, versions):
                requests[label] += int(sums[0].sum())
        return max(requests.values())

    def compare(
        self, model: str, live: str, weights: Mapping[str, float], versions: range
    ) -> ArmComparison | None:
        """Compare a model with the model `live`, over these versions of the traffic split.

        The versions get Mantel-Haenszel weights, and the margin is a jackknife over the groups. Returns None
        until label windows have ended for traffic that the two models shared.
        """
        # Pair each of the model's arms with the live model's arm of the same version and method.
        pairs = []
        for arm in self._sums:
            if _is_arm_of(arm, model, versions):
                model_sums = self._values(arm, weights)
                live_sums = self._values(arm.removesuffix(model) + live, weights)
                both_have_requests = model_sums[:, 0].any() and live_sums[:, 0].any()
                if both_have_requests:
                    pairs.append([model_sums, live_sums])
        if not pairs:
            return None
        # `pairs` is [version, side, group, (requests, value)]. Side 0 is `model`, and side 1 is `live`.
        sums = np.transpose(pairs, (2, 0, 1, 3))  # the jackknife needs the groups first

        # Sample 0 has all groups, and gives the estimate. Each other sample omits one group.
        samples = leave_one_out_sums(sums)
        requests = samples[..., 0]  # [sample, version, side]
        means = _mean_over_versions(requests, values=samples[..., 1])  # [sample, side]
        differences = means[:, 0] - means[:, 1]

        # Count, for each side, the groups that had requests and the groups that earned something.
        by_group = sums.sum(axis=1)  # [group, side, (requests, value)]
        served_groups = np.count_nonzero(by_group[..., 0], axis=0)
        earning_groups = np.count_nonzero(by_group[..., 1], axis=0)

        margin = None
        if served_groups.min() >= _LEAST_GROUPS and earning_groups.min() >= _LEAST_EARNING_GROUPS:
            # The jackknife's variance is n - 1 times the variance of its n estimates.
            error = float(np.sqrt((GROUPS - 1) * differences[1:].var()))
            margin = student_t_quantile(0.95, GROUPS - 1) * error
        return ArmComparison(
            requests=int(requests[0, :, 0].sum()),
            value=float(means[0, 0]),
            difference=float(differences[0]),
            margin=margin,
        )

    def to_dict(self) -> dict[str, Any]:
        arms = {
            arm: {label: sums.tobytes() for label, sums in labels.items()}
            for arm, labels in self._sums.items()
        }
        pending = [[*key, sums.tobytes()] for key, sums in self._pending.items()]
        return {"arms": arms, "pending_arms": pending}

    def add_state(self, state: Mapping[str, Any]) -> None:
        """Add a result of to_dict(). Raises TypeError or ValueError."""
        for arm, labels in state.get("arms", {}).items():
            for label, sums in labels.items():
                self._add(arm, label, np.frombuffer(sums).reshape(2, GROUPS))
        for arm, label, due_s, sums in state.get("pending_arms", ()):
            self._add(arm, label, np.frombuffer(sums).reshape(2, GROUPS), int(due_s))

    def _add(self, arm: str, label: str, sums: F64, due_s: int = 0) -> None:
        """Add sums as pending until `due_s`, or to the comparison if that is 0. Keep at most _MOST_ARMS arms."""
        labels = self._sums.setdefault(arm, {})
        if due_s:
            self._pending[arm, label, due_s] = self._pending.get((arm, label, due_s), 0.0) + sums
        else:
            labels[label] = labels.get(label, 0.0) + sums
        if len(self._sums) > _MOST_ARMS:
            del self._sums[min(self._sums, key=_split_version)]

    def _values(self, arm: str, weights: Mapping[str, float]) -> F64:
        """Return an arm's requests and value by group, or zeros if it lacks a label."""
        labels = self._sums.get(arm, {})
        if not weights.keys() <= labels.keys():
            return np.zeros((GROUPS, 2))
        return weighted_sums(labels, weights).T


def _mean_over_versions(requests: F64, values: F64) -> F64:
    """Return the weighted mean value per request as [sample, side], given sums as [sample, version, side]."""
    # A version in which the sides have m and n requests weighs m n / (m + n), which is 0 or at least 0.5. The lower
    # bounds of the divisors therefore only prevent divisions by zero.
    version_weights = (requests.prod(axis=2) / np.maximum(requests.sum(axis=2), 1))[:, :, None]
    weighted_rates = version_weights * values / np.maximum(requests, 1)
    means: F64 = weighted_rates.sum(axis=1) / np.maximum(version_weights.sum(axis=1), 0.5)
    return means


def _is_arm_of(arm: str, model: str, versions: range) -> bool:
    return arm.split("/", 2)[-1] == model and _split_version(arm) in versions


def _split_version(arm: str) -> int:
    """Return the version of an arm's traffic split, or -1 if the string is no arm."""
    version = arm[:_MOST_VERSION_DIGITS].partition("/")[0]
    return int(version) if version.isdecimal() else -1
