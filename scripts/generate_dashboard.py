# ruff: noqa: INP001, T201  # a command, not a package
"""Generate the Grafana dashboard for a job's metrics, or check that it is up to date (--check)."""

from __future__ import annotations

import argparse
import sys
from pathlib import Path
from typing import NamedTuple

from grafana_foundation_sdk.builders.common import VizLegendOptions
from grafana_foundation_sdk.builders.dashboard import (
    Dashboard,
    DatasourceVariable,
    QueryVariable,
    Row,
    ThresholdsConfig,
)
from grafana_foundation_sdk.builders.prometheus import Dataquery
from grafana_foundation_sdk.builders.stat import Panel as Stat
from grafana_foundation_sdk.builders.timeseries import Panel as TimeSeries
from grafana_foundation_sdk.cog.encoder import JSONEncoder
from grafana_foundation_sdk.models.common import (
    BigValueGraphMode,
    LegendDisplayMode,
    LegendPlacement,
)
from grafana_foundation_sdk.models.dashboard import (
    DataSourceRef,
    Threshold,
    ThresholdsMode,
    VariableRefresh,
)

FILE = Path(__file__).resolve().parents[1] / "cluster/status_page/assets/grafana.json"
_SOURCE = DataSourceRef(type_val="prometheus", uid="${source}")
# Selects one of the jobs that Prometheus scrapes.
_JOB = 'instance=~"$instance"'


class Graph(NamedTuple):
    """A panel. `lines` maps legends to PromQL, with {} for the job selector and [t] for the rate interval."""

    title: str
    unit: str
    lines: dict[str, str]
    text: str = ""


STATS = (
    Graph("Problems", "short", {"": "sum(trilith_job_problems{}) or vector(0)"}),
    Graph("Staleness", "s", {"": "max(trilith_serving_staleness_seconds{})"}),
    Graph("Examples/s", "short", {"": "sum(rate(trilith_training_examples_total{}[t]))"}),
    Graph("Requests/s", "short", {"": "sum(rate(trilith_serving_predictions_total{}[t]))"}),
    Graph(
        "Latency, p99",
        "s",
        {
            "": "histogram_quantile(0.99, sum by (le) (rate(trilith_serving_prediction_seconds_bucket{}[t])))"
        },
    ),
    Graph(
        "Recent AUC, lowest label",
        "none",
        {"": 'min(trilith_label_quality{metric="auc",over="recent",})'},
    ),
)
ROWS: dict[str, tuple[Graph, ...]] = {
    "What the closed loop earns": (
        Graph("Value per request", "none", {"{{over}}": "trilith_loop_value_per_request{}"}),
        Graph("Clicks per request", "none", {"{{over}}": "trilith_loop_clicks_per_request{}"}),
        Graph(
            "Concentration in the first position",
            "percentunit",
            {
                "top item, {{over}}": "trilith_loop_top_item_share{}",
                "1 / effective items, {{over}}": "1 / trilith_loop_effective_items{}",
            },
        ),
        Graph(
            "Lift over random slates",
            "percentunit",
            {
                name: f'trilith_loop_{name}{{over="all",}}'
                for name in ("lift", "lift_low", "lift_high")
            },
            "The gain in clicks per request, with its 95% interval. It needs serve.random_share.",
        ),
    ),
    "Training": (
        Graph(
            "Examples per second",
            "short",
            {"examples/s": "sum(rate(trilith_training_examples_total{}[t]))"},
        ),
        Graph(
            "Quality",
            "none",
            {"{{metric}}, {{over}}": 'trilith_training_quality{metric!="calibration",}'},
            "Progressive validation: each example is predicted before it is trained on.",
        ),
        Graph(
            "Training stalls",
            "s",
            {"worker {{worker}}": "trilith_worker_stalled_seconds{}"},
            "How long a worker has been stalled although records are waiting. 0 if the stream is idle.",
        ),
        Graph(
            "Gradient delay",
            "short",
            {"batches": "trilith_training_gradient_delay_batches{}"},
            "Batches applied between a batch's pull and its push.",
        ),
        Graph(
            "Event-time spread",
            "s",
            {"between workers": "trilith_training_event_time_spread_seconds{}"},
        ),
        Graph(
            "Worker time by stage",
            "percentunit",
            {"worker {{worker}}, {{stage}}": "rate(trilith_worker_stage_seconds_total{}[t])"},
        ),
        Graph(
            "Invalid, late and duplicate records",
            "short",
            {
                "{{reason}}": "rate(trilith_training_quarantined_total{}[t])",
                "late": "rate(trilith_training_late_total{}[t])",
                "repeated": "rate(trilith_training_repeated_total{}[t])",
                "batches dropped": "rate(trilith_training_batches_dropped_total{}[t])",
            },
            "Per second. Late examples are still trained on.",
        ),
        Graph(
            "Event-time lag",
            "s",
            {
                "training": "time() - trilith_training_event_timestamp_seconds{}",
                "replica {{replica}}": "time() - trilith_serving_event_timestamp_seconds{}",
            },
            "Age of the newest event that was read, and that the served weights include. Meaningless when replaying old data.",
        ),
    ),
    "Labels and slices, in the current and the previous metrics window": (
        Graph(
            "AUC",
            "none",
            {
                "{{label}}": 'trilith_label_quality{metric="auc",over="recent",}',
                "{{label}}, within each user": 'trilith_label_quality{metric="user_auc",over="recent",}',
            },
            "The AUC within each user needs train.metrics.user.",
        ),
        Graph(
            "Relative loss",
            "none",
            {"{{label}}": 'trilith_label_quality{metric="relative_loss",over="recent",}'},
            "The loss divided by that of the base-rate baseline. Below 1 is better.",
        ),
        Graph(
            "Calibration",
            "none",
            {"{{label}}": 'trilith_label_quality{metric="calibration",over="recent",}'},
            "Sum of predictions divided by the sum of labels; 1 is perfect.",
        ),
        *(
            Graph(
                f"{title} by slice",
                "none",
                {"{{label}}, {{column}} {{value}}": f'trilith_slice_quality{{metric="{metric}",}}'},
                "The slices are the values of the columns in train.metrics.group_by.",
            )
            for title, metric in (
                ("AUC", "auc"),
                ("Relative loss", "relative_loss"),
                ("Calibration", "calibration"),
            )
        ),
    ),
    "Serving": (
        Graph(
            "Staleness",
            "s",
            {"replica {{replica}}, shard {{shard}}": "trilith_serving_staleness_seconds{}"},
            "Time from reading an example to serving its update.",
        ),
        Graph(
            "Age of the weights",
            "s",
            {
                "replica {{replica}}": "trilith_serving_age_seconds{}",
                "layers of replica {{replica}}": "trilith_serving_layers_age_seconds{}",
            },
        ),
        Graph(
            "Predict latency",
            "s",
            {
                name: f"histogram_quantile({share}, sum by (le) (rate(trilith_serving_prediction_seconds_bucket{{}}[t])))"
                for name, share in (("p50", 0.5), ("p95", 0.95), ("p99", 0.99))
            },
        ),
        Graph(
            "Requests per second",
            "short",
            {"{{code}}": "sum by (code) (rate(trilith_serving_predictions_total{}[t]))"},
        ),
        Graph(
            "Ready replicas",
            "short",
            {"ready": "sum(trilith_serving_ready{})"},
        ),
        Graph(
            "Processes down",
            "short",
            {"{{process}}": "1 - trilith_job_process_up{} > 0"},
            "Processes that have exited or hang.",
        ),
        Graph(
            "Update blocks per second",
            "short",
            {"replica {{replica}}": "rate(trilith_serving_blocks_applied_total{}[t])"},
        ),
    ),
    "Shards and tables": (
        Graph("Rows", "short", {"shard {{shard}}, {{table}}": "trilith_table_rows{}"}),
        Graph(
            "Row turnover per second",
            "short",
            {
                "admitted": "sum(rate(trilith_table_rows_admitted_total{}[t]))",
                "expired": "sum(rate(trilith_table_rows_expired_total{}[t]))",
                "evicted": "sum(rate(trilith_table_rows_evicted_total{}[t]))",
                "rejected": "sum(rate(trilith_table_occurrences_refused_total{}[t]))",
            },
        ),
        Graph(
            "Memory",
            "bytes",
            {
                "shard {{shard}}": "trilith_shard_memory_bytes{}",
                "limit {{shard}}": "trilith_shard_memory_limit_bytes{}",
            },
        ),
        Graph(
            "Pushes per second",
            "short",
            {"shard {{shard}}, {{outcome}}": "rate(trilith_shard_pushes_total{}[t])"},
            "Repeated pushes occur after a failover and are ignored.",
        ),
        Graph(
            "Versions per second", "short", {"shard {{shard}}": "deriv(trilith_shard_epoch{}[t])"}
        ),
        Graph(
            "Standby lag",
            "short",
            {"shard {{shard}}": "trilith_shard_standby_lag_epochs{}"},
            "Model versions by which a standby lags its leader.",
        ),
    ),
    "Store, guard and joiner": (
        Graph(
            "Age of the newest checkpoint",
            "s",
            {"checkpoint": "time() - trilith_store_checkpoint_timestamp_seconds{}"},
        ),
        Graph("Checkpoint store size", "bytes", {"store": "trilith_store_bytes{}"}),
        Graph("Guard", "short", {"{{state}}": "trilith_guard_state{}"}),
        Graph(
            "Joiner throughput per second",
            "short",
            {
                "impressions": "rate(trilith_join_impressions_total{}[t])",
                "actions": "rate(trilith_join_actions_total{}[t])",
                "examples": "rate(trilith_join_examples_total{}[t])",
            },
        ),
        Graph("Impressions awaiting labels", "short", {"waiting": "trilith_join_waiting{}"}),
        Graph(
            "Events dropped by the joiner per second",
            "short",
            {"{{reason}}": "rate(trilith_join_unused_total{}[t])"},
        ),
        Graph(
            "Impressions dropped by replicas per second",
            "short",
            {
                "{{reason}}": "sum by (reason) (rate(trilith_serving_dropped_impressions_total{}[t]))"
            },
        ),
    ),
}


def dashboard() -> str:
    """Return the dashboard as JSON."""
    board = (
        Dashboard("Trilith")
        .uid("trilith")
        .tags(["trilith"])
        .refresh("10s")
        .time("now-1h", "now")
        .timezone("browser")
        .with_variable(DatasourceVariable("source").label("Prometheus").type("prometheus"))
        .with_variable(
            QueryVariable("instance")
            .label("Job")
            .datasource(_SOURCE)
            .query("label_values(trilith_job_info, instance)")
            .refresh(VariableRefresh.ON_TIME_RANGE_CHANGED)
        )
    )
    for graph in STATS:
        board = board.with_panel(_stat(graph))
    for title, graphs in ROWS.items():
        board = board.with_row(Row(title))
        for graph in graphs:
            board = board.with_panel(_series(graph))
    return JSONEncoder(sort_keys=True, indent=1).encode(board.build()) + "\n"


def _queries(graph: Graph) -> list[Dataquery]:
    found = []
    for place, (name, requested) in enumerate(graph.lines.items()):
        text = requested.replace("{}", f"{{{_JOB}}}").replace(",}", f",{_JOB}}}")
        text = text.replace("[t]", "[$__rate_interval]")
        found.append(Dataquery().expr(text).legend_format(name).ref_id(chr(ord("A") + place)))
    return found


def _stat(graph: Graph) -> Stat:
    panel = (
        Stat()
        .title(graph.title)
        .unit(graph.unit)
        .datasource(_SOURCE)
        .span(4)
        .height(4)
        .graph_mode(BigValueGraphMode.AREA)
    )
    if graph.title == "Problems":
        steps = [Threshold(value=None, color="green"), Threshold(value=1, color="red")]
        panel = panel.thresholds(ThresholdsConfig().mode(ThresholdsMode.ABSOLUTE).steps(steps))
    for query in _queries(graph):
        panel = panel.with_target(query)
    return panel


def _series(graph: Graph) -> TimeSeries:
    legend = VizLegendOptions().show_legend(True).placement(LegendPlacement.BOTTOM)
    panel = (
        TimeSeries()
        .title(graph.title)
        .description(graph.text)
        .unit(graph.unit)
        .datasource(_SOURCE)
        .span(8)
        .height(8)
        .legend(legend.display_mode(LegendDisplayMode.LIST))
    )
    for query in _queries(graph):
        panel = panel.with_target(query)
    return panel


def main() -> int:
    """Write or check the file. Return 1 if the check fails."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument(
        "--check",
        action="store_true",
        help="check that the file is up to date instead of writing it",
    )
    text = dashboard()
    if not parser.parse_args().check:
        FILE.write_text(text, encoding="utf-8")
        print(f"wrote {FILE.name}")
        return 0
    if FILE.is_file() and FILE.read_text(encoding="utf-8") == text:
        return 0
    print(f"{FILE.name} is out of date; run `make reference` and commit it", file=sys.stderr)
    return 1


if __name__ == "__main__":
    sys.exit(main())
