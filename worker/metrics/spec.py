"""The `train.metrics` section of a job file, and the settings that are derived from it."""

from dataclasses import asdict, dataclass, replace
from typing import TYPE_CHECKING, Any, Literal, NamedTuple, Self

from trilith.base.section import Duration, Text, key, section
from trilith.worker.errors import MetricsError

if TYPE_CHECKING:
    from collections.abc import Mapping

# These settings do not change the saved sums, so they are not saved. Code that needs them reads the job's own spec.
_UNSAVED = (
    "expects_repeats",
    "ranks_by_value",
    "takes_initial_bias",
    "checks_frozen",
    "unordered",
    "further_labels",
)
_ENDLESS_US = (1 << 63) - 1


class LoopLabel(NamedTuple):
    """The settings for summing the observed values of one label, such as revenue, in a closed loop.

    weight: The label's weight in the value of an impression.
    conditions: The indices of the labels that must be positive for this label to count.
    least, most: The range of valid values.
    pending_s: How long after an example this label may still arrive, in event time.
    adds_late: Whether values that arrive after the example are added to the sum.
    """

    name: str
    column: str
    weight: float = 1.0
    conditions: tuple[int, ...] = ()
    positive_if: str | None = None
    least: float = -1e15
    most: float = 1e15
    pending_s: float = 0.0
    adds_late: bool = True


class LoopSpec(NamedTuple):
    """The settings for measuring what a closed loop earns (worker.metrics.earnings).

    label: The joined label that counts as clicks.
    pending_s: How long after an example the joiner may still send a late click for it, in event time.
    adds_late: Whether late clicks are added to the total. It is False if they may replace a value already counted.
    names_items: Whether impressions identify items, and not just their index in the request.
    logs_all: Whether the server logs all candidates of a request that asks for no slate.
    item_ttl_s: How long a recommended item stays in the catalog without an event, or None for no limit.
    starts_from_log: Whether the job first trains on past events, whose items are not new.
    unlogged: The attribute features that a feed leaves out of its logged impressions.
    labels: The labels of a job that has several. Their weights are 0 unless the job ranks by value.
    """

    label: str
    pending_s: float = 0.0
    adds_late: bool = True
    names_items: bool = True
    logs_all: bool = False
    item_ttl_s: float | None = None
    starts_from_log: bool = False
    unlogged: tuple[str, ...] = ()
    labels: tuple[LoopLabel, ...] = ()

    @property
    def summed_labels(self) -> tuple[LoopLabel, ...]:
        """The labels whose values are summed. They are `labels`, or just the click if the job has a single label."""
        only = LoopLabel(self.label, self.label, pending_s=self.pending_s, adds_late=self.adds_late)
        return self.labels or (only,)

    @property
    def value_pending_s(self) -> float:
        """The longest `pending_s` of the labels in `value_weights`. After that time, an example's value is final."""
        weights = self.value_weights
        return max(label.pending_s for label in self.summed_labels if label.name in weights)

    @property
    def value_weights(self) -> dict[str, float]:
        """The weight of each label in the value that A/B tests compare. By default, only the first label counts."""
        weights = {label.name: label.weight for label in self.labels if label.weight}
        return weights or {self.summed_labels[0].name: 1.0}


@section
class MetricsSection:
    """Progressive validation, which scores each prediction before the model trains on its example."""

    window_s: Duration | None = key(
        "Length of the event-time windows that get their own metrics. null: no windows.",
        "1d",
        name="window",
        default=3_600.0,
    )
    frozen_share: float = key(
        "Fraction of the examples that the frozen model also predicts. A larger fraction "
        "makes its metrics more precise, and training slower.",
        0.1,
        gt=0,
        le=1,
        default=0.02,
    )
    lateness_s: Duration = key(
        "How long a metrics window stays open for late examples after its end, in event time.",
        "5m",
        name="lateness",
        default=0.0,
    )
    keep_windows: int = key(
        "Number of recent metrics windows to keep.", 168, ge=1, le=1_000_000, default=1_000
    )
    group_by: tuple[Text, ...] = key(
        "Columns by which to break down the metrics.", ["device", "country"], default=()
    )
    group_capacity: int = key(
        "Number of most frequent values per `group_by` column that get their own metrics.",
        200,
        ge=1,
        le=100_000,
        default=50,
    )
    impression_column: Text | None = key(
        "Column that identifies the impression (the examples shown together). Enables the ranking "
        "metrics GAUC, NDCG and MRR. null: with `explode`, each record is one impression.",
        "page_view_id",
        name="impression",
        default=None,
    )
    ndcg_at: int = key(
        "The cutoff k of NDCG@k, and of HR@k and coverage in a job that recommends.",
        5,
        ge=1,
        le=10_000,
        default=10,
    )
    frozen_s: Duration | None = key(
        "Age in event time of a frozen copy of the model, which predicts a sample of the examples to "
        "measure the value of freshness. The copy is disabled without event times, on a cluster, and "
        "above 2 million rows. null: no copy, and no frozen check of the verdict.",
        "1d",
        name="frozen",
        default=3_600.0,
    )
    user: Text | None = key(
        "Categorical feature that identifies the user. Enables `user_auc`, the AUC within each user.",
        "user",
        default=None,
    )

    def __post_init__(self) -> None:
        if self.window_s is not None and not self.window_s >= 1e-6:
            raise MetricsError("window_s must be above 0, or null for no windows")
        if self.lateness_s < 0:
            raise MetricsError("lateness_s must be 0 or more")
        if self.frozen_s is not None and not self.frozen_s >= 1e-6:
            raise MetricsError("frozen_s must be above 0, or null for no comparison")


@dataclass(frozen=True, slots=True)
class MetricsSpec(MetricsSection):
    """The keys of `train.metrics`, with the settings that follow from the rest of the job."""

    # Bins of the histograms for AUC, over logits from -16 to 16; MetricSummary.auc_error bounds the error.
    total_bins: int = 16_384
    window_bins: int = 2_048
    group_bins: int = 512
    # A window's AUC is exact up to this many examples.
    exact_limit: int = 10_000
    # Whether to measure ranking metrics (worker.metrics.ranking), within each record or among the examples
    # with the same value in impression_column.
    impressions: bool = False
    # The item feature for the popularity baseline (worker.metrics.popularity), or None for no baseline.
    shown: str | None = None
    # Whether the labels are numeric rather than binary.
    of_numbers: bool = False
    # For a multi-task model, each label's name and whether it is numeric. Empty for a single label.
    heads: tuple[tuple[str, bool], ...] = ()
    # The same for a feed's labels after the click. Their predictions are not scored, but the guard checks their values.
    further_labels: tuple[tuple[str, bool], ...] = ()
    # The cutoff of the top-k metrics (worker.metrics.retrieval), or None if the job does not recommend.
    top_k: int | None = None
    # Whether the model predicts labels. A recommender or retrieval loss does not, so it has only top-k metrics.
    has_labels: bool = True
    # The indices of the labels for which the model's own loss optimizes only the order (job.recipe.objective).
    ranked: tuple[int, ...] = ()
    # Set if the job reads the examples of its own joiner.
    loop: LoopSpec | None = None
    # Whether identical examples are normal, so that they cause no warning. A bandit without event times produces them,
    # because it repeats its choices for returning visitors.
    expects_repeats: bool = False
    # Whether recommendations are ranked by value, in which case the hit rate on clicks does not measure their quality.
    ranks_by_value: bool = False
    # Whether the job supports train.initial_bias, so that a warning may suggest setting it.
    takes_initial_bias: bool = True
    # Whether to detect label leaks by predicting examples early (worker.lookahead), which works without event times.
    checks_frozen: bool = False
    # Which examples are not in time order: None if all are in order, "ties" for those with equal times, or "all".
    unordered: Literal["ties", "all"] | None = None
    # The name of the first label.
    label: str = "label"
    # The column of the feature `user`, under which its IDs are deleted.
    user_column: str | None = None

    def __post_init__(self) -> None:
        MetricsSection.__post_init__(self)
        for name in (
            "keep_windows",
            "group_capacity",
            "ndcg_at",
            "total_bins",
            "window_bins",
            "group_bins",
        ):
            if getattr(self, name) < 1:
                raise MetricsError(f"{name} must be 1 or more")

    def to_dict(self) -> dict[str, Any]:
        """Return the settings as numbers, strings and lists, for from_dict()."""
        settings = asdict(self)
        for name in _UNSAVED:
            del settings[name]
        return {name: _with_lists(value) for name, value in settings.items()}

    @classmethod
    def from_dict(cls, settings: Mapping[str, Any]) -> Self:
        """Create the settings from to_dict() output. Raises TypeError, KeyError or MetricsError if invalid."""
        # Older states lack some settings and the last fields of the loop, which then get their defaults.
        values = {name: _with_tuples(value) for name, value in settings.items()}
        if values.get("loop") is not None:
            loop = LoopSpec(*values["loop"])
            values["loop"] = loop._replace(labels=tuple(LoopLabel(*label) for label in loop.labels))
        return cls(**values)

    def without_labels(self) -> Self:
        """Return the settings of a model that has only top-k metrics."""
        return replace(
            self, impressions=False, frozen_s=None, checks_frozen=False, has_labels=False
        )

    @property
    def window_us(self) -> int:
        """The length of a window. Without windows, it is so long that all event times are in the window 0."""
        return _ENDLESS_US if self.window_s is None else round(self.window_s * 1e6)

    @property
    def measures_users(self) -> bool:
        """Whether the first label has an AUC within each user."""
        return self.user is not None and not self.of_numbers

    @property
    def is_ranked(self) -> bool:
        """Whether the first label is judged by the order of its scores, and not by their values."""
        return 0 in self.ranked

    @property
    def loss_name(self) -> str:
        """The name of the loss by which the model is compared with others."""
        if not self.has_labels:
            return f"1 - HR@{self.top_k}"
        if self.is_ranked:
            return "1 - GAUC" if self.impressions else "1 - AUC"
        return "squared error" if self.of_numbers else "log loss"

    @property
    def columns(self) -> tuple[str, ...]:
        """The source columns that the metrics need."""
        column = self.impression_column if self.impressions else None
        return self.group_by if column is None else (*self.group_by, column)

    @property
    def columns_with_ids(self) -> tuple[str, ...]:
        """The source columns whose values the metrics keep, and from which a deletion must remove them."""
        return self.group_by if self.user_column is None else (*self.group_by, self.user_column)


def _with_lists(value: Any) -> Any:
    """Convert nested tuples to lists, so that a state is equal before and after it is saved."""
    return [*map(_with_lists, value)] if isinstance(value, tuple) else value


def _with_tuples(value: Any) -> Any:
    return tuple(map(_with_tuples, value)) if isinstance(value, list) else value
