"""The part of a job file about what is measured: train.metrics."""

from collections.abc import Mapping
from dataclasses import asdict
from typing import Any, Self

from trilith.base.section import Duration, Text, key, section
from trilith.worker.errors import MetricsError


@section
class MetricsSpec:
    """Progressive validation: what is measured of predictions made before their examples were learned."""

    schema_name = "MetricsSection"
    # Bins of the histograms for AUC, over logits from -16 to 16; MetricSummary.auc_error bounds the error.
    total_bins: int = 16_384
    window_bins: int = 2_048
    group_bins: int = 512
    # Up to how many examples a window's AUC is exact.
    exact_limit: int = 10_000
    # Whether to measure the order within impressions (worker.metrics.ranking): within each record, or, with
    # impression_column, among examples with the same value in it.
    impressions: bool = False
    # The feature whose ids say what was shown; the model is compared with the order by what was clicked most lately
    # (worker.metrics.popularity). None: it is not.
    shown: str | None = None
    # Whether labels are numbers, not 0 and 1.
    of_numbers: bool = False
    # Of a model of several labels, their names and whether they are of numbers, the first one first; empty: it has one.
    heads: tuple[tuple[str, bool], ...] = ()

    window_s: Duration | None = key(
        "Event time of a window with metrics of its own. null: no windows.",
        "1d",
        name="window",
        default=3_600.0,
    )
    frozen_share: float = key(
        "Share of the examples that the frozen model predicts too. Each costs about a third of "
        "learning one.",
        0.1,
        gt=0,
        le=1,
        default=0.02,
    )
    lateness_s: Duration = key(
        "Event time that a window stays open after its end.", "5m", name="lateness", default=0.0
    )
    keep_windows: int = key(
        "How many of the latest windows are kept.", 168, ge=1, le=1_000_000, default=1_000
    )
    group_by: tuple[Text, ...] = key(
        "Columns whose values get metrics of their own.", ["device", "country"], default=()
    )
    group_capacity: int = key(
        "Values of such a column that get metrics, the most frequent ones.",
        200,
        ge=1,
        le=100_000,
        default=50,
    )
    impression_column: Text | None = key(
        "Column with the same value in all examples that were shown at once; how well each "
        "impression is ordered is then measured (GAUC, NDCG, MRR). null: each record with `explode` is one.",
        "page_view_id",
        name="impression",
        default=None,
    )
    ndcg_at: int = key("The k of NDCG@k.", 5, ge=1, le=10_000, default=10)
    frozen_s: Duration | None = key(
        "Age in event time of the frozen model that a sample of the examples is compared with, "
        "to see what freshness is worth. null: none; nor is there one where events have no time, on a "
        "cluster, or beyond 2 million rows.",
        "1d",
        name="frozen",
        default=3_600.0,
    )

    def __post_init__(self) -> None:
        if self.window_s is not None and not self.window_s >= 1e-6:
            raise MetricsError("window_s must be above 0, or null for no windows")
        if self.lateness_s < 0:
            raise MetricsError("lateness_s must be 0 or more")
        if self.frozen_s is not None and not self.frozen_s >= 1e-6:
            raise MetricsError("frozen_s must be above 0, or null for no comparison")
        for name in (
            *("keep_windows", "group_capacity", "ndcg_at"),
            *("total_bins", "window_bins", "group_bins"),
        ):
            if getattr(self, name) < 1:
                raise MetricsError(f"{name} must be 1 or more")

    def to_dict(self) -> dict[str, Any]:
        """The settings in numbers, strings and lists, for from_dict()."""
        found = asdict(self)
        for name, default in (("of_numbers", False), ("heads", ()), ("shown", None)):
            if found[name] == default:
                del found[name]
        return {**found, "group_by": [*self.group_by]}

    @classmethod
    def from_dict(cls, found: Mapping[str, Any]) -> Self:
        """The settings in a result of to_dict(). Raises TypeError, KeyError or MetricsError for others."""
        heads = tuple((str(name), bool(numbers)) for name, numbers in found.get("heads", ()))
        return cls(**{**found, "group_by": tuple(found["group_by"]), "heads": heads})

    @property
    def columns(self) -> tuple[str, ...]:
        column = self.impression_column if self.impressions else None
        return self.group_by if column is None else (*self.group_by, column)
