"""Prometheus metrics of several serving processes, summed as if they came from one server."""

from __future__ import annotations

import threading
from collections import Counter
from typing import TYPE_CHECKING

from prometheus_client import CollectorRegistry, Metric

from trilith.serving.server.request_counts import predictions_by_model, request_counts

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable, Iterator, Sequence

    from trilith.serving.server.request_counts import RequestCounts

_ADDITIVE_TYPES = ("counter", "histogram")
# A name and its labels, sorted.
_Key = tuple[str, tuple[tuple[str, str], ...]]


class MergedMetrics:
    """A thread-safe collector that sums the counters of this process and its children, live or exited.

    Gauges come from this process, which holds all models.
    refresh: Called before each scrape, to fetch the children's current metrics.
    """

    def __init__(self, own: CollectorRegistry) -> None:
        self.registry = CollectorRegistry()
        self._own = own
        self._lock = threading.Lock()
        self._exited_totals: Counter[_Key] = Counter()
        # The counters of each running child.
        self._live_totals: dict[int, Counter[_Key]] = {}
        self.refresh: Callable[[], object] = lambda: None
        self.registry.register(self)

    def update_process(self, process: int, metrics: Sequence[Metric]) -> None:
        """Replace the stored metrics of a child process."""
        counted = _additive_samples(metrics)
        with self._lock:
            self._live_totals[process] = counted

    def retire_process(self, process: int) -> None:
        """Add an exited child process's counters to the permanent totals."""
        with self._lock:
            self._exited_totals.update(self._live_totals.pop(process, Counter()))

    def request_counts(self) -> RequestCounts:
        """Return the Predict request counts of all processes so far."""
        return request_counts(self._child_samples())

    def predictions_by_model(self) -> dict[str, int]:
        """Return each model's prediction count in all processes so far."""
        return predictions_by_model(self._child_samples())

    def _child_samples(self) -> Iterator[tuple[str, dict[str, str], float]]:
        with self._lock:
            counted = [
                dict(counts) for counts in (*self._live_totals.values(), self._exited_totals)
            ]
        for counts in counted:
            for (name, labels), value in counts.items():
                yield name, dict(labels), value

    def collect(self) -> Iterator[Metric]:
        self.refresh()
        own_metrics = list(self._own.collect())
        total = _additive_samples(own_metrics)
        with self._lock:
            for counted in (*self._live_totals.values(), self._exited_totals):
                total.update(counted)

        for metric in own_metrics:
            if metric.type not in _ADDITIVE_TYPES:
                yield metric
                continue
            merged = Metric(metric.name, metric.documentation, metric.type)
            # The children may have samples of this metric even if this process has none, so the standard names count
            # too.
            names = {sample.name for sample in metric.samples}
            names |= {metric.name + suffix for suffix in ("_total", "_bucket", "_count", "_sum")}
            for (name, labels), value in total.items():
                if name in names:
                    merged.add_sample(name, dict(labels), value)
            yield merged


def _additive_samples(metrics: Iterable[Metric]) -> Counter[_Key]:
    """Return the values of the counters and histograms by name and labels, without their creation times."""
    return Counter(
        {
            (sample.name, tuple(sorted(sample.labels.items()))): sample.value
            for metric in metrics
            if metric.type in _ADDITIVE_TYPES
            for sample in metric.samples
            if not sample.name.endswith("_created")
        }
    )
