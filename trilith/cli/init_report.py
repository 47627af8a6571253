"""Report the job that `trilith init` has written, as text or as JSON."""

from __future__ import annotations

import json
import shlex
from typing import TYPE_CHECKING, Any

import typer
from rich.text import Text

from trilith.base.formatting import limit_similar
from trilith.cli.terminal.console import make_console
from trilith.job.data_notes.condense import merge_columns
from trilith.tools.init import job_text
from trilith.tools.init.closed_loop import example_commands

if TYPE_CHECKING:
    from collections.abc import Iterator
    from pathlib import Path

    from trilith.tools.init.drafter import Draft

    # A heading and its text. An empty heading continues the previous one.
    Line = tuple[str, str]


def report_draft(
    draft: Draft,
    name: str,
    output: Path,
    catalog_counts: dict[str, Any] | None,
    *,
    online: bool,
    as_json: bool,
) -> None:
    """Print each inferred setting with its reason, the notes, and the command to run next."""
    notes = [note.text for note in merge_columns(draft.notes)]
    store = job_text.store_path(name)
    if (output.parent / store).exists():
        notes.append(f"the job will resume from {store}; to train a new model, give another --name")
    command = f"trilith {'serve' if online else 'train'} {shlex.quote(str(output))}"

    if as_json:
        result = _draft_to_json(draft, name, output)
        result |= {"notes": notes, "next": command, "catalog": catalog_counts}
        typer.echo(json.dumps(result, indent=2))
        return

    lines = [
        *_data_lines(draft, catalog_counts),
        *_role_lines(draft),
        *_feature_lines(draft, output),
        *_model_lines(draft),
        *((keyword, call) for keyword, _, call in example_commands(draft)),
        *(("note", note) for note in notes),
    ]
    screen = make_console()
    for heading, text in lines:
        screen.print(Text.assemble((f"{heading:10}", "bold"), text), soft_wrap=True)
    screen.print(f"\nWrote {output}. Next: {command}", soft_wrap=True)


def _data_lines(draft: Draft, counts: dict[str, Any] | None) -> Iterator[Line]:
    sample = draft.sample
    extent = "all" if sample.is_complete else "a sample of"
    settings = _format_settings(sample.source)
    yield "data", f"{settings}; read {extent} {len(sample.records):,} records"
    for key in ("encoding", "catalog encoding"):
        if key in draft.reasons:
            yield "encoding", draft.reasons[key]

    if counts is not None:
        summary = (
            f"{counts['export'] or 'unknown'} export; {counts['items']:,} items from {counts['rows']:,} "
            f"rows: {counts['variants']:,} variants, {counts['hidden']:,} hidden, "
            f"{counts['sold_out']:,} sold out, {counts['skipped']:,} skipped"
        )
        yield "catalog", summary
        yield (
            "",
            "to correct this, give --export, --item, --parent, --hidden, --sold-out or --available",
        )


def _role_lines(draft: Draft) -> Iterator[Line]:
    """Describe the label, the weight and the event time."""
    if draft.label is not None:
        label = draft.label.section or {}
        rule = f" {label['positive_if']}" if "positive_if" in label else ""
        loss = f" (--loss {label['loss']})" if "loss" in label else ""
        yield "label", f"{draft.label.column.name}{rule}{loss}: {draft.label.reason}"
    if "weight" in draft.sections:
        yield "weight", f"{draft.sections['weight']['column']}: {draft.reasons['weight']}"

    time = draft.sections.get("event_time", {})
    unit = f" (--time-format {time['unit']})" if "unit" in time else ""
    column = f"{time['column']}{unit}: " if "column" in time else ""
    live_time = "the time of each request" if draft.label else "when each event arrives"
    yield "time", column + draft.reasons.get("event_time", live_time)


def _feature_lines(draft: Draft, output: Path) -> Iterator[Line]:
    features = list(job_text.group_numbered_features(draft.features))
    shown = limit_similar(features, lambda feature: (feature.entry["kind"], feature.is_guess))
    width = max(len(feature.entry["name"]) for feature, _ in shown)
    for index, (feature, omitted) in enumerate(shown):
        heading = "features" if index == 0 else ""
        kind = feature.entry["kind"]
        yield heading, f"{feature.entry['name']:{width}}  {kind:12}  {feature.reason}"
        if omitted:
            noun = "guesses" if feature.is_guess else "entries"
            yield "", f"  and {len(omitted):,} more {kind} {noun} in {output}"

    for index, text in enumerate(job_text.excluded_column_lines(draft)):
        heading = "left out" if index == 0 else ""
        yield heading, text


def _model_lines(draft: Draft) -> Iterator[Line]:
    sections = draft.sections
    reasons = draft.reasons
    yield "model", f"{sections['model']['kind']}: {reasons['model']}"
    for key in ("repeats", "weights"):
        if key in sections["model"]:
            yield key, f"{json.dumps(sections['model'][key])}: {reasons[f'model.{key}']}"

    if "pairs" in sections:
        yield "pairs", reasons["pairs"]
    if "bandit" in sections:
        yield "bandit", f"{_format_settings(sections['bandit'])}: {reasons['bandit']}"
    if "trial" in reasons:
        yield "trial", reasons["trial"]
    if "join" in sections:
        yield "join", reasons["join"]


def _format_settings(section: dict[str, Any]) -> str:
    omitted = "path", "columns", "encoding"
    shown = {key: value for key, value in section.items() if key not in omitted}
    return ", ".join(
        f"{key} {value if key == 'format' else json.dumps(value)}" for key, value in shown.items()
    )


def _draft_to_json(draft: Draft, name: str, output: Path) -> dict[str, Any]:
    entries = [feature.entry for feature in draft.features]
    feature_reasons = {feature.entry["name"]: feature.reason for feature in draft.features}
    return {
        "file": str(output),
        "records": len(draft.sample.records),
        "is_complete": draft.sample.is_complete,
        "job": {"job": name, **draft.sections, "features": entries},
        "reasons": draft.reasons | {"features": feature_reasons},
        "left_out": [
            {"column": entry.column, "reason": entry.reason, "is_leak": entry.is_leak}
            for entry in draft.left_out
        ],
    }
