"""The final metrics of a run, as terminal tables and as JSON.

`results` is the JSON object that tools.report.outcome.run_results() builds. Its keys depend on the job: for example,
"rmse" marks a regression, "impressions" marks metrics of slates, and "top_k" marks metrics of retrieval.
"steps" marks a job of tables alone, which has no metrics.
"""

from __future__ import annotations

import json
from typing import TYPE_CHECKING, Any

from rich.table import Table
from rich.text import Text

from trilith.base import formatting
from trilith.base.metrics import declared_metrics
from trilith.cli.json_output import write_json_results
from trilith.cli.terminal.console import make_console
from trilith.job.model_recipe import format_recipe
from trilith.worker.counters import TrainingCounters
from trilith.worker.metrics.loop_figures import candidate_source_rows, format_loop_metrics
from trilith.worker.metrics.quality_report import HEADINGS, format_label_row
from trilith.worker.metrics.worker_skew import WorkerSkew

if TYPE_CHECKING:
    from pathlib import Path

    from rich.console import Console


# The title and the key in `results` of each metric that is shown for regression labels.
_NUMBER_METRICS = (
    ("progressive RMSE", "rmse"),
    ("  mean baseline", "rmse_of_guessing"),
    ("mean absolute error", "mae"),
    ("mean prediction", "mean_prediction"),
    ("mean label", "mean_label"),
)


def show_run_results(results: dict[str, Any], json_file: Path | None) -> None:
    """Print a run's results, and write them to `json_file` if given. Raises RunError."""
    screen = make_console()
    if "steps" in results:
        screen.print(_tables_outcome(results))
    else:
        _show_model_results(screen, results)

    if json_file is not None:
        write_json_results(json_file, json.dumps(results, indent=2, allow_nan=False))


def _show_model_results(screen: Console, results: dict[str, Any]) -> None:
    show_recipe(screen, results["recipe"])
    for table in (outcome_table(results), *group_metric_tables(results)):
        screen.print(table)

    style = {True: "green", False: "bold red", None: ""}[results["verdict_good"]]
    screen.print(Text(results["verdict"], style=style), soft_wrap=True)
    _show_likely_cause(screen, results)
    # The verdict above is that of the first label.
    for name, label in list(results.get("labels", {}).items())[1:]:
        style = "bold red" if label["verdict_good"] is False else ""
        screen.print(Text(f"{name}: {label['verdict']}", style=style), soft_wrap=True)
        _show_likely_cause(screen, label)

    for key in ("expiry_notice", "served_notice"):
        if notice := results.get(key):
            screen.print(notice, soft_wrap=True, highlight=False, markup=False)
    if reason := results.get("idle_workers_reason"):
        screen.print(Text(f"Some workers were idle: {reason}."), soft_wrap=True)


def _show_likely_cause(screen: Console, quality: dict[str, Any]) -> None:
    if quality["likely_cause"] is not None:
        screen.print(Text(f"Likely cause: {quality['likely_cause']}."), soft_wrap=True)


def show_recipe(screen: Console, facts: dict[str, Any]) -> None:
    if facts:
        screen.print(Text.assemble(("recipe\n", "bold"), format_recipe(facts)), soft_wrap=True)


def _new_outcome_table(results: dict[str, Any]) -> Table:
    table = Table(title=str(results["job"]), title_justify="left", show_header=False)
    table.add_column(style="dim")
    table.add_column(justify="right")
    return table


def _tables_outcome(results: dict[str, Any]) -> Table:
    table = _new_outcome_table(results)
    table.add_row("steps", f"{results['steps']:,}")
    table.add_row("time", formatting.format_elapsed(results["elapsed_s"]))
    _add_row_counts(table, results)
    if "digest" in results:
        table.add_row("digest", results["digest"])
    return table


def _add_row_counts(table: Table, results: dict[str, Any]) -> None:
    table.add_row("rows", f"{results['rows']:,}")
    table.add_row("rows admitted", f"{results['rows_admitted']:,}")
    table.add_row("rows expired", f"{results['rows_expired']:,}")


def outcome_table(results: dict[str, Any]) -> Table:
    table = _new_outcome_table(results)
    for name, value, note in format_loop_metrics(results):
        table.add_row(name, f"{value} {note}")
    for name, impressions, clicks, _ in candidate_source_rows(results):
        table.add_row(f"clicks from {name}", f"{clicks} of {impressions} impressions")

    table.add_row("examples", f"{results['examples']:,}")
    if results["examples_before"]:
        table.add_row("  from earlier runs", f"{results['examples_before']:,}")
    table.add_row("time", formatting.format_elapsed(results["elapsed_s"]))
    table.add_row("examples/s", f"{results['examples_per_s']:,.0f}")

    _add_quality_rows(table, results)

    _add_row_counts(table, results)
    if results["state_rows"]:
        table.add_row("rows of other state", f"{results['state_rows']:,}")
        table.add_row("rows in all tables", f"{results['total_rows']:,}")
    table.add_row("records quarantined", f"{results['quarantined']:,}")
    for reason, count in formatting.limit_reason_counts(results["quarantined_by_reason"]):
        table.add_row(f"  {reason}", f"{count:,}")

    if "workers" in results:
        table.add_row(
            "active workers at the end", f"{results['active_workers']} of {results['workers']}"
        )
    skew = WorkerSkew(*(results[name] for name in WorkerSkew._fields))
    for cells in skew.display_rows():
        table.add_row(*cells)

    for name, spec in declared_metrics(TrainingCounters).items():
        if results[name]:
            table.add_row(spec.title or name.replace("_", " "), f"{results[name]:,}")
    if "passes" in results:
        table.add_row(f"passes ({results['passes']['reason']})", f"{results['passes']['made']:g}")
    if "digest" in results:
        table.add_row("digest", results["digest"])
    return table


def _add_quality_rows(table: Table, results: dict[str, Any]) -> None:
    """Add the metrics that the job has: those of single examples, of slates and of retrieval."""
    if "rmse" in results:
        for name, key in _NUMBER_METRICS:
            table.add_row(name, formatting.format_amount(results[key]))
    elif "auc" in results:
        table.add_row("progressive AUC", formatting.format_metric(results["auc"]))
        _add_baseline_row(table, results, "auc")
        table.add_row("progressive log loss", formatting.format_metric(results["log_loss"]))
        table.add_row(
            "  base-rate baseline", formatting.format_metric(results["base_rate_log_loss"])
        )
        table.add_row("normalized entropy", formatting.format_metric(results["normalized_entropy"]))
        table.add_row("calibration", formatting.format_metric(results["calibration"]))

    for name, label in (results.get("labels") or {"": results}).items():
        if label.get("user_auc") is not None:
            value = formatting.format_metric(label["user_auc"])
            error = formatting.format_metric(label["user_auc_error"])
            table.add_row(f"{name} AUC within each user".lstrip(), f"{value} ± {error}")

    if "impressions" in results:
        table.add_row("impressions", f"{results['impressions']:,}")
        table.add_row("  with a click", f"{results['impressions_clicked']:,}")
        table.add_row("  with mixed labels", f"{results['impressions_mixed']:,}")
        for name, value in results.items():
            if name in ("gauc", "mrr") or name.startswith("ndcg@"):
                table.add_row(name.upper(), formatting.format_metric(value))
                _add_baseline_row(table, results, name)

    if "top_k" in results:
        _add_retrieval_rows(table, results)


def _add_retrieval_rows(table: Table, results: dict[str, Any]) -> None:
    k = results["top_k"]
    for title, name in (("HR", "hr"), ("NDCG", "retrieval_ndcg"), ("coverage", "coverage")):
        value = formatting.format_metric(results[f"{name}@{k}"])
        margin = results.get(f"{name}@{k}_margin")
        value += "" if margin is None else f" ± {formatting.format_metric(margin)}"
        table.add_row(f"{title}@{k} over all items", value)
        table.add_row(
            "  recently popular", formatting.format_metric(results[f"{name}@{k}_popular"])
        )
    table.add_row("events sampled for these", f"{results['retrieval_requests']:,}")


def _add_baseline_row(table: Table, results: dict[str, Any], name: str) -> None:
    """Add the value of the metric `name` for the baseline that ranks by recent clicks, if the run has one."""
    value = results.get(f"{name}_by_recent_clicks")
    if value is not None:
        table.add_row(f"  by {results['recent_clicks']}", formatting.format_metric(value))


def group_metric_tables(results: dict[str, Any]) -> list[Table]:
    """Render tables of metrics per label and per value of each group_by column."""
    tables = []
    if "labels" in results:
        table = Table("label", title="by label", title_justify="left")
        for heading in HEADINGS:
            table.add_column(heading, justify="right")
        for name, label in results["labels"].items():
            table.add_row(name, *format_label_row(label))
        tables.append(table)

    for column, groups in results["groups"].items():
        tables.append(_group_table(column, groups, is_regression="rmse" in results))
    return tables


def _group_table(column: str, groups: dict[str, dict[str, Any]], *, is_regression: bool) -> Table:
    """Render the metrics for each value of a column."""
    if is_regression:
        headings = [name.strip() for name, _ in _NUMBER_METRICS]
    else:
        headings = ["click rate", "AUC", "log loss", "calibration"]
    table = Table(column, title=f"by {column}", title_justify="left")
    for heading in ("examples", *headings):
        table.add_column(heading, justify="right")

    for value, metrics in groups.items():
        if is_regression:
            cells = [formatting.format_amount(metrics[key]) for _, key in _NUMBER_METRICS]
        else:
            cells = [
                formatting.format_metric(metrics["click_rate"], 3),
                formatting.format_metric(metrics["auc"]),
                formatting.format_metric(metrics["log_loss"]),
                formatting.format_metric(metrics["calibration"], 3),
            ]
        table.add_row(value, f"{metrics['examples']:,}", *cells)
    return table
