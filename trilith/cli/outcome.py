"""The final metrics of a run, as terminal tables and as JSON."""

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
from trilith.worker.metrics.verdict import (
    HEADINGS,
    format_label_row,
)
from trilith.worker.metrics.worker_skew import WorkerSkew

if TYPE_CHECKING:
    from pathlib import Path

    from rich.console import Console


# The metrics shown for regression labels.
_NUMBER_METRICS = (
    ("progressive RMSE", "rmse"),
    ("  mean baseline", "rmse_of_guessing"),
    ("mean absolute error", "mae"),
    ("mean prediction", "mean_prediction"),
    ("mean label", "mean_label"),
)


def show_run_results(found: dict[str, Any], json_file: Path | None) -> None:
    """Print a run's results, and write them to `json_file` if given. Raises RunError."""
    screen = make_console()
    show_recipe(screen, found["recipe"])
    for table in (outcome_table(found), *group_metric_tables(found)):
        screen.print(table)
    style = {True: "green", False: "bold red", None: ""}[found["verdict_good"]]
    screen.print(Text(found["verdict"], style=style), soft_wrap=True)
    if found["likely_cause"] is not None:
        screen.print(Text(f"Likely cause: {found['likely_cause']}."), soft_wrap=True)
    for name, label in list(found.get("labels", {}).items())[1:]:
        style = "bold red" if label["verdict_good"] is False else ""
        screen.print(Text(f"{name}: {label['verdict']}", style=style), soft_wrap=True)
    for notice in filter(None, map(found.get, ("served_notice", "freshness_verdict"))):
        screen.print(notice, soft_wrap=True, highlight=False, markup=False)
    if reason := found.get("idle_workers_reason"):
        screen.print(Text(f"Some workers were idle: {reason}."), soft_wrap=True)
    if json_file is not None:
        write_json_results(json_file, json.dumps(found, indent=2, allow_nan=False))


def show_recipe(screen: Console, facts: dict[str, Any]) -> None:
    screen.print(Text.assemble(("recipe\n", "bold"), format_recipe(facts)), soft_wrap=True)


def outcome_table(found: dict[str, Any]) -> Table:
    table = Table(title=str(found["job"]), title_justify="left", show_header=False)
    table.add_column(style="dim")
    table.add_column(justify="right")
    for name, value, note in format_loop_metrics(found):
        table.add_row(name, f"{value} {note}")
    for name, impressions, clicks, _ in candidate_source_rows(found):
        table.add_row(f"clicks from {name}", f"{clicks} of {impressions} impressions")
    table.add_row("examples", f"{found['examples']:,}")
    if found["examples_before"]:
        table.add_row("  from earlier runs", f"{found['examples_before']:,}")
    table.add_row("time", formatting.format_elapsed(found["elapsed_s"]))
    table.add_row("examples/s", f"{found['examples_per_s']:,.0f}")
    if "rmse" in found:
        for name, key in _NUMBER_METRICS:
            table.add_row(name, formatting.format_amount(found[key]))
    elif "auc" in found:
        table.add_row("progressive AUC", formatting.format_metric(found["auc"]))
        _add_baseline_row(table, found, "auc")
        table.add_row("progressive log loss", formatting.format_metric(found["log_loss"]))
        table.add_row("  base-rate baseline", formatting.format_metric(found["base_rate_log_loss"]))
        table.add_row("normalized entropy", formatting.format_metric(found["normalized_entropy"]))
        table.add_row("calibration", formatting.format_metric(found["calibration"]))
    if "impressions" in found:
        table.add_row("impressions", f"{found['impressions']:,}")
        table.add_row("  with a click", f"{found['impressions_clicked']:,}")
        table.add_row("  with mixed labels", f"{found['impressions_mixed']:,}")
        for name, value in found.items():
            if name in ("gauc", "mrr") or name.startswith("ndcg@"):
                table.add_row(name.upper(), formatting.format_metric(value))
                _add_baseline_row(table, found, name)
    if "top_k" in found:
        _add_retrieval_rows(table, found)
    table.add_row("rows", f"{found['rows']:,}")
    table.add_row("rows admitted", f"{found['rows_admitted']:,}")
    table.add_row("rows expired", f"{found['rows_expired']:,}")
    table.add_row("records quarantined", f"{found['quarantined']:,}")
    for reason, count in formatting.limit_reason_counts(found["quarantined_by_reason"]):
        table.add_row(f"  {reason}", f"{count:,}")
    if "workers" in found:
        table.add_row(
            "active workers at the end", f"{found['active_workers']} of {found['workers']}"
        )
    for cells in WorkerSkew(*(found[name] for name in WorkerSkew._fields)).display_rows():
        table.add_row(*cells)
    for name, spec in declared_metrics(TrainingCounters).items():
        if found[name]:
            table.add_row(spec.title or name.replace("_", " "), f"{found[name]:,}")
    if "passes" in found:
        table.add_row(f"passes ({found['passes']['reason']})", f"{found['passes']['made']:g}")
    if "digest" in found:
        table.add_row("digest", found["digest"])
    return table


def _add_retrieval_rows(table: Table, found: dict[str, Any]) -> None:
    k = found["top_k"]
    for title, name in (("HR", "hr"), ("NDCG", "retrieval_ndcg"), ("coverage", "coverage")):
        value = formatting.format_metric(found[f"{name}@{k}"])
        margin = found.get(f"{name}@{k}_margin")
        value += "" if margin is None else f" ± {formatting.format_metric(margin)}"
        table.add_row(f"{title}@{k} over all items", value)
        table.add_row("  recently popular", formatting.format_metric(found[f"{name}@{k}_popular"]))
    table.add_row("events sampled for these", f"{found['retrieval_requests']:,}")


def _add_baseline_row(table: Table, found: dict[str, Any], name: str) -> None:
    value = found.get(f"{name}_by_recent_clicks")
    if value is not None:
        table.add_row(f"  by {found['recent_clicks']}", formatting.format_metric(value))


def group_metric_tables(found: dict[str, Any]) -> list[Table]:
    """Render tables of metrics per label and per value of each group_by column."""
    tables = []
    if "labels" in found:
        table = Table("label", title="by label", title_justify="left")
        for heading in HEADINGS:
            table.add_column(heading, justify="right")
        for name, label in found["labels"].items():
            table.add_row(name, *format_label_row(label))
        tables.append(table)
    for column, groups in found["groups"].items():
        table = Table(title=f"by {column}", title_justify="left")
        table.add_column(column)
        of_numbers = "rmse" in found
        headings: tuple[str, ...] = ("click rate", "AUC", "log loss", "calibration")
        if of_numbers:
            headings = tuple(name for name, _ in _NUMBER_METRICS)
        for heading in ("examples", *headings):
            table.add_column(heading.strip(), justify="right")
        for value, metrics in groups.items():
            if of_numbers:
                own = (formatting.format_amount(metrics[key]) for _, key in _NUMBER_METRICS)
                table.add_row(value, f"{metrics['examples']:,}", *own)
                continue
            table.add_row(
                value,
                f"{metrics['examples']:,}",
                formatting.format_metric(metrics["click_rate"], 3),
                formatting.format_metric(metrics["auc"]),
                formatting.format_metric(metrics["log_loss"]),
                formatting.format_metric(metrics["calibration"], 3),
            )
        tables.append(table)
    return tables
