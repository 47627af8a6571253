"""The top-level keys of a job file. Each is validated alone here, and job.planner checks combinations.

Every key has a description and an example, which `trilith job reference`, the manual and editors show.
"""

from functools import partial
from typing import Annotated, Literal

from pydantic import AfterValidator, BeforeValidator

from trilith.base.rpc.service_keys import TracingSection
from trilith.base.section import key
from trilith.ingest.events_service.settings import EventsServiceSection
from trilith.ingest.sources.drawn_negatives import DrawSection
from trilith.job.schema.events import EventTimeSection, HeadSection, LabelSection, NegativesSection
from trilith.job.schema.features import AnyFeature, ComputedSection
from trilith.job.schema.join import JoinSection
from trilith.job.schema.operator_sections import AdminSection, ClusterSection, StatusPageSection
from trilith.job.schema.parameters import (
    BaseSection,
    CalibrationSection,
    DenseSection,
    ModelSection,
    TableSection,
)
from trilith.job.schema.section import PydanticSection
from trilith.job.schema.slates import SlatesSection
from trilith.job.schema.sources import SourceSection, StagesSection
from trilith.model.assembly.explode import ExplodeSpec
from trilith.model.bandit.options import BanditSection
from trilith.model.columns.missing import USUAL_MISSING, MissingStrings
from trilith.model.features.pair_counts import PairsSection
from trilith.model.features.statistics import StatisticsSection
from trilith.model.labeling.sample_weights import WeightSpec
from trilith.model.models.recommender import CandidatesSection
from trilith.ps.store.settings import InitFromSection, StoreSection
from trilith.serving.config import ServeSection
from trilith.worker.guard.settings import GuardSection
from trilith.worker.settings import TrainSection

_model_key = partial(key, scope="model")
_run_key = partial(key, scope="run")


def _off_to_none(value: object) -> object:
    return None if value == "off" or value is False else value


class JobSettings(PydanticSection):
    """A job file defines the input data, the model to train on it, and how to serve that model."""

    job: str = _run_key(
        "Name of the job, which identifies it to stores, clusters and clients.",
        "clicks",
        pattern=r"^[A-Za-z0-9][A-Za-z0-9._-]*$",
        max_length=100,
    )
    source: SourceSection = _run_key(
        "Source of the training data. A job of tables alone leaves out this key and `model`.",
        {"format": "csv", "path": "data/clicks.csv"},
    )
    stages: StagesSection | None = _run_key(
        "Historical data to train on before switching to `source`. If null, only `source` is read.",
        {"history": {"format": "parquet", "path": "history/*.parquet"}, "until": "2026-12-01"},
        default=None,
    )
    event_time: EventTimeSection | None = _model_key(
        "Timestamp of each event. If null, events have no time unless the source format defines one.",
        {"column": "shown_at", "unit": "iso"},
        default=None,
    )
    events: EventsServiceSection | None = _run_key(
        "Service that receives events and appends them to the job's streams. If null, the job runs "
        "none; `trilith events serve` runs one separately.",
        {"path": "events"},
        default=None,
    )
    join: JoinSection | None = _run_key(
        "Joins impressions with user actions into labeled examples, as `trilith join` does. If null, "
        "nothing is joined.",
        {"labels": {"click": {"window": "10m"}}},
        default=None,
    )
    explode: ExplodeSpec | None = _model_key(
        "Expands a record with lists, such as a slate, into one example per item. If null, each record "
        "is one example.",
        {"columns": {"item": "shown"}, "positive_in": "clicked"},
        default=None,
    )
    label: LabelSection | None = _model_key(
        "Target to predict. If null, the source format or `explode` defines it.",
        {"column": "clicked"},
        default=None,
    )
    negatives: NegativesSection | None = _model_key(
        "Downsamples or generates negative examples. If null, all of the stream's negatives are used.",
        {"keep": 0.1},
        default=None,
    )
    labels: tuple[HeadSection, ...] | None = _model_key(
        "Several labels that one deepfm or torch model predicts together (multi-task learning). An example may "
        "lack some labels. The first label gives the headline metrics. If null, `label` is used.",
        [{"column": "click"}, {"column": "dwell_s", "loss": "weighted_logistic"}],
        min_length=2,
        max_length=64,
        default=None,
    )
    weight: WeightSpec | None = _model_key(
        "Sample weight of each example. If null, every weight is 1.",
        {"column": "importance"},
        default=None,
    )
    features: tuple[AnyFeature, ...] = _model_key(
        "Input features of the model. `C{1..26}` in a name expands to C1 through C26.",
        [{"name": "user_id", "kind": "categorical"}],
        min_length=1,
    )
    computed: dict[str, ComputedSection] | None = _model_key(
        "Columns computed by your own Python functions, keyed by name. Features read them like any "
        "other column. If null, there are none.",
        {"band": {"function": "shop_features:price_band", "of": {"price": "number"}}},
        default=None,
    )
    slates: Literal["off"] | SlatesSection | None = _model_key(
        "Whether the model compares the items that are shown together. Give `off` or a mapping. If null, "
        "the job's other keys and its first records decide. With `off`, no slates are inferred from the order "
        "of the records either.",
        {"column": "page_view_id"},
        "off",
        default=None,
    )
    statistics: Literal["auto"] | StatisticsSection | None = _model_key(
        "Counts and rates per ID, added to the model as numeric inputs. Give `auto` or a "
        "mapping. If null, nothing is counted.",
        "auto",
        {"windows": ["1h", "1d"]},
        default=None,
    )
    pairs: Annotated[Literal["auto", "off"] | PairsSection | None, AfterValidator(_off_to_none)] = (
        _model_key(
            "Label counts of features and their pairs, from which a regression corrects the model. They need no "
            "event time. Give `auto` or a mapping. null or off disables them.",
            "auto",
            {"max_rows": 20_000_000},
            "off",
            default=None,
        )
    )
    missing: tuple[str, ...] | None = _model_key(
        "Strings that mean a missing value, in any column. If null, common ones such as null and NaN "
        "are used.",
        ["", "-", "unknown"],
        max_length=200,
        default=None,
    )
    model: ModelSection = _model_key(
        "Model architecture and its settings. A job with `bandit` leaves it out, as does a job of tables alone.",
        {"kind": "deepfm", "dim": 16},
    )
    bandit: BanditSection | None = _model_key(
        "Makes the model a contextual bandit, for a job that trains on its own choices. If null, `model` "
        "is used.",
        {"item": "item_id"},
        default=None,
    )
    candidates: CandidatesSection | None = _model_key(
        "Makes the job a feed, whose best candidates the model rescores. If null, the model has no candidate sources.",
        {"user": "user", "item": "item"},
        default=None,
    )
    base: BaseSection | None = _model_key(
        "Frozen base model on top of which this job trains a correction. If null, there is none.",
        {"job": "weekly.yaml"},
        default=None,
    )
    calibration: CalibrationSection | None = _model_key(
        "Calibrates each label with the logistic loss online, optionally per segment. If null, "
        "predictions are not adjusted.",
        {"by": "device", "values": ["phone", "tablet", "web"]},
        default=None,
    )
    tables: dict[str, TableSection] = _model_key(
        "Embedding tables, keyed by name. Features use the table `default` unless they name another.",
        {"default": {"optimizer": {"kind": "adagrad", "learning_rate": 0.1}}},
        default_factory=dict,
    )
    dense: DenseSection = _model_key(
        "Training settings for the dense weights: biases, weights of numeric features, and layers.",
        {"optimizer": {"kind": "adam"}},
        default=DenseSection(),
    )
    train: TrainSection = _model_key(
        "Training settings.", {"batch_size": 256}, default=TrainSection()
    )
    serve: ServeSection = _run_key(
        "Settings for the prediction servers.", {"listen": "0.0.0.0:8500"}, default=ServeSection()
    )
    store: StoreSection | None = _run_key(
        "Checkpoint store. If null, the model is lost when the process exits.",
        {"url": "runs/clicks/store"},
        default=None,
    )
    init_from: InitFromSection | None = _run_key(
        "Checkpoint or files of another model to warm-start from. If null, training starts from scratch.",
        {"store": "runs/clicks-monday/store"},
        default=None,
    )
    admin: Annotated[AdminSection | None, BeforeValidator(_off_to_none)] = _run_key(
        "Admin service that `ps-admin` connects to. null or off disables it.",
        "off",
        {"listen": "127.0.0.1:8600"},
        default=AdminSection(),
    )
    status_page: Annotated[StatusPageSection | None, BeforeValidator(_off_to_none)] = _run_key(
        "Live status page for browsers, with metrics for Prometheus. null or off disables it.",
        "off",
        {"listen": "127.0.0.1:8700"},
        default=StatusPageSection(),
    )
    tracing: TracingSection | None = _run_key(
        "Destination for request traces. If null, tracing is off and has no overhead.",
        {"endpoint": "http://127.0.0.1:4317"},
        default=None,
    )
    guard: Annotated[GuardSection | None, BeforeValidator(_off_to_none)] = _run_key(
        "Detects bad data, and stops updates trained on it from reaching the replicas of `trilith "
        "serve`. null or off disables it.",
        "off",
        {"webhook": "${ALERTS_URL}"},
        default=GuardSection(),
    )
    cluster: ClusterSection = _run_key(
        "Settings for running the job on a Ray cluster.",
        {"workers": 4, "replicas": 2},
        default=ClusterSection(),
    )

    @property
    def label_sections(self) -> tuple[LabelSection, ...]:
        """The section `label`, or the entries of `labels`. It is empty if the job has neither."""
        return (*filter(None, [self.label]), *(self.labels or ()))

    @property
    def drawn_negatives(self) -> DrawSection | None:
        """The section negatives.draw, or None if the job generates no negatives."""
        return None if self.negatives is None else self.negatives.draw

    @property
    def missing_strings(self) -> MissingStrings:
        return USUAL_MISSING if self.missing is None else MissingStrings(self.missing, ())

    @property
    def feature_columns(self) -> dict[str, str]:
        """Each feature's `column` by its name, which is also the default."""
        return {f.name: getattr(f, "column", None) or f.name for f in self.features}

    @property
    def slate_column(self) -> str | None:
        """The column that the job file names to identify slates."""
        own = self.slates.column if isinstance(self.slates, SlatesSection) else None
        return own or self.train.metrics.impression_column
