"""The keys of a job file, each checked by itself; job.resolve checks them together.

Every key has a description and an example: `trilith job reference`, docs/reference/job-file.md and editors show them.
"""

from typing import Annotated, Literal

from pydantic import BeforeValidator

from trilith.base.rpc.tracing import TracingSection
from trilith.base.section import key
from trilith.ingest.events_service.settings import EventsServiceSection
from trilith.job.events import EventTimeSection, HeadSection, LabelSection, NegativesSection
from trilith.job.features import AnyFeature, ComputedSection
from trilith.job.join import JoinSection
from trilith.job.operator_sections import AdminSection, ClusterSection, StatusPageSection
from trilith.job.parameters import (
    BaseSection,
    CalibrationSection,
    DenseSection,
    ModelSection,
    TableSection,
)
from trilith.job.section import Section
from trilith.job.sources import SourceSection, StagesSection
from trilith.job.train_section import TrainSection
from trilith.model.explode import ExplodeSpec
from trilith.model.features.statistics import StatisticsSection
from trilith.model.sample_weights import WeightSpec
from trilith.ps.store.settings import InitFromSection, StoreSection
from trilith.serving.config import ServingConfig
from trilith.worker.guard.settings import GuardSection


def _no_off(value: object) -> object:
    return None if value == "off" or value is False else value


class JobSettings(Section):
    """A job: where events come from, what is learned from them, and where it is served."""

    job: str = key(
        "Name of the job, by which stores, clusters and clients know it.",
        "clicks",
        pattern=r"^[A-Za-z0-9][A-Za-z0-9._-]*$",
        max_length=100,
    )
    source: SourceSection = key(
        "Where events come from.", {"format": "csv", "path": "data/clicks.csv"}
    )
    stages: StagesSection | None = key(
        "History to learn before `source`. null: none.",
        {"history": {"format": "parquet", "path": "history/*.parquet"}, "until": "2026-12-01"},
        default=None,
    )
    event_time: EventTimeSection | None = key(
        "When an event happened. null: events have no time, unless the format has one.",
        {"column": "shown_at", "unit": "iso"},
        default=None,
    )
    events: EventsServiceSection | None = key(
        "A service that appends events to streams of this job. null: none; `trilith events serve` "
        "is one by itself.",
        {"path": "events"},
        default=None,
    )
    join: JoinSection | None = key(
        "Joins impressions and actions into examples, as `trilith join` does. null: nothing is "
        "joined.",
        {"labels": {"click": {"window": "10m"}}},
        default=None,
    )
    explode: ExplodeSpec | None = key(
        "Makes several examples of a record with lists. null: a record is an example.",
        {"columns": {"item": "shown"}, "positive_in": "clicked"},
        default=None,
    )
    label: LabelSection | None = key(
        "What is predicted. null: what the format or `explode` says.",
        {"column": "clicked"},
        default=None,
    )
    negatives: NegativesSection | None = key(
        "Which negatives are learned from. null: all that the stream has.",
        {"keep": 0.1},
        default=None,
    )
    labels: tuple[HeadSection, ...] | None = key(
        "Several labels, which one deepfm model predicts together; an example may lack some. The first is "
        "that which the model is judged by. null: there is one, see `label`.",
        [{"column": "click"}, {"column": "dwell_s", "loss": "weighted_logistic"}],
        min_length=2,
        max_length=64,
        default=None,
    )
    weight: WeightSpec | None = key(
        "How many examples each example counts for. null: one.",
        {"column": "importance"},
        default=None,
    )
    features: tuple[AnyFeature, ...] = key(
        "What the model sees of an example. `C{1..26}` in a name stands for C1 to C26.",
        [{"name": "user_id", "kind": "categorical"}],
        min_length=1,
    )
    computed: dict[str, ComputedSection] | None = key(
        "Columns that functions of your own compute, by name; features read them like others. "
        "null: there are none.",
        {"band": {"function": "shop_features:price_band", "of": {"price": "number"}}},
        default=None,
    )
    statistics: Literal["auto"] | StatisticsSection | None = key(
        "What the stream counts of ids, as numbers for the model: `auto`, or a mapping. null: nothing.",
        "auto",
        {"windows": ["1h", "1d"]},
        default=None,
    )
    missing: tuple[str, ...] | None = key(
        "Texts that mean no value, in every column. null: the usual ones (null, NaN, …).",
        ["", "-", "unknown"],
        max_length=200,
        default=None,
    )
    model: ModelSection = key("What is learned.", {"kind": "deepfm", "dim": 16})
    base: BaseSection | None = key(
        "A frozen model that this one is added to. null: none.",
        {"job": "weekly.yaml"},
        default=None,
    )
    calibration: CalibrationSection | None = key(
        "Puts predictions right by what came of the latest ones, for each segment. null: they are as the "
        "model makes them.",
        {"by": "device", "values": ["phone", "tablet", "web"]},
        default=None,
    )
    tables: dict[str, TableSection] = key(
        "Where the rows of ids are kept, by name. Features are in the table `default` unless "
        "they name another.",
        {"default": {"optimizer": {"kind": "adagrad", "learning_rate": 0.1}}},
        default_factory=dict,
    )
    dense: DenseSection = key(
        "How biases, weights of numeric features and layers are learned.",
        {"optimizer": {"kind": "adam"}},
        default=DenseSection(),
    )
    train: TrainSection = key("How the model learns.", {"batch_size": 256}, default=TrainSection())
    serve: ServingConfig = key(
        "How predictions are served.", {"listen": "0.0.0.0:8500"}, default=ServingConfig()
    )
    store: StoreSection | None = key(
        "Where checkpoints are kept. null: nowhere; what was learned ends with the process.",
        {"url": "runs/clicks/store"},
        default=None,
    )
    init_from: InitFromSection | None = key(
        "Another model to begin with, instead of from nothing. null: none.",
        {"store": "runs/clicks-monday/store"},
        default=None,
    )
    admin: Annotated[AdminSection | None, BeforeValidator(_no_off)] = key(
        "The service that `ps-admin` calls. null or off: none.",
        "off",
        {"listen": "127.0.0.1:8600"},
        default=AdminSection(),
    )
    status_page: Annotated[StatusPageSection | None, BeforeValidator(_no_off)] = key(
        "A live page for browsers, and metrics for Prometheus. null or off: none.",
        "off",
        {"listen": "127.0.0.1:8700"},
        default=StatusPageSection(),
    )
    tracing: TracingSection | None = key(
        "Where traces of requests go. null: there are none, and they cost nothing.",
        {"endpoint": "http://127.0.0.1:4317"},
        default=None,
    )
    guard: Annotated[GuardSection | None, BeforeValidator(_no_off)] = key(
        "Keeps what was learned from bad data from replicas of `trilith serve`. null or off: none.",
        "off",
        {"webhook": "${ALERTS_URL}"},
        default=GuardSection(),
    )
    cluster: ClusterSection = key(
        "How the job runs on a Ray cluster.",
        {"workers": 4, "replicas": 2},
        default=ClusterSection(),
    )
