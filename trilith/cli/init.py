"""The `trilith init` command, which writes a job file for a data file."""

from __future__ import annotations

import json
import shlex
from contextlib import suppress
from dataclasses import asdict, replace
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Any

import typer

from trilith.cli.exit_codes import exit_on_error
from trilith.cli.output_files import check_not_input, write_output
from trilith.job.opening.formats import FORMATS_TEXT

if TYPE_CHECKING:
    from trilith.tools.init.drafter import Draft

_GUESSES, _FORMAT = "Override a guess", "Override the file format"
_RECOMMENDER = "Override a guess for a recommender"
_CATALOG = "Describe a catalog"


def _option(name: str, metavar: str, text: str, panel: str | None = _GUESSES) -> Any:
    return typer.Option(name, metavar=metavar, help=text, rich_help_panel=panel)


def init(
    data: Annotated[
        str,
        typer.Argument(metavar="FILE", help="A data file, folder, quoted pattern or URL."),
    ],
    label: Annotated[
        str | None,
        _option("--label", "COLUMN", "The column to predict, by name or position from 1.", None),
    ] = None,
    output: Annotated[
        Path,
        typer.Option(
            "--output", "-o", metavar="JOB.yaml", help="The file to write.", dir_okay=False
        ),
    ] = Path("job.yaml"),
    name: Annotated[
        str | None, _option("--name", "NAME", "The job's name. Default: from the data.", None)
    ] = None,
    online: Annotated[
        bool, typer.Option("--online", help="Write a job that serves and trains on feedback.")
    ] = False,
    window: Annotated[
        str,
        typer.Option(
            metavar="DURATION", help="With --online, how long feedback may take to arrive."
        ),
    ] = "10m",
    places: Annotated[
        int, typer.Option(min=1, metavar="N", help="With --online, how many items a request shows.")
    ] = 1,
    force: Annotated[bool, typer.Option("--force", help="Overwrite the job file.")] = False,
    keep_going: Annotated[
        bool,
        typer.Option("--keep-going", help="Write a job that skips any number of invalid records."),
    ] = False,
    as_json: Annotated[bool, typer.Option("--json", help="Print the result as JSON.")] = False,
    positive_if: Annotated[
        str | None, _option("--positive-if", "RULE", "The positive labels, such as '>= 4'.")
    ] = None,
    loss: Annotated[
        str | None, _option("--loss", "LOSS", "logistic, or squared or poisson for a number.")
    ] = None,
    time: Annotated[str | None, _option("--time", "COLUMN", "The event time, or none.")] = None,
    time_format: Annotated[
        str | None, _option("--time-format", "FORMAT", "A unit such as ms, or a strptime pattern.")
    ] = None,
    keep: Annotated[
        list[str] | None, _option("--keep", "COLUMN", "Use this column as a feature. Repeatable.")
    ] = None,
    drop: Annotated[
        list[str] | None, _option("--drop", "COLUMN", "Leave out this column. Repeatable.")
    ] = None,
    kind: Annotated[
        list[str] | None,
        _option(
            "--kind",
            "COLUMN=KIND",
            "categorical, numeric, multi_valued, sequence, weights or text. Repeatable.",
        ),
    ] = None,
    model: Annotated[
        str | None, _option("--model", "KIND", "logistic, fm, deepfm, dcn or recommender.")
    ] = None,
    item: Annotated[
        str | None,
        _option(
            "--item",
            "COLUMN",
            "The item to recommend, or with --online, the ID that feedback refers to.",
        ),
    ] = None,
    user: Annotated[
        str | None, _option("--user", "COLUMN", "The ID of the user or the session.", _RECOMMENDER)
    ] = None,
    guest: Annotated[
        str | None, _option("--guest", "COLUMN", "A visitor's ID before login.", _RECOMMENDER)
    ] = None,
    event: Annotated[
        str | None, _option("--event", "COLUMN", "The type of each event, or none.", _RECOMMENDER)
    ] = None,
    catalog: Annotated[
        str | None,
        _option("--catalog", "FILE", "With --online, the list of the log's items.", _RECOMMENDER),
    ] = None,
    available: Annotated[
        str | None,
        _option(
            "--available",
            "COLUMN",
            "The stock or status that withdraws an item, or none.",
            _RECOMMENDER,
        ),
    ] = None,
    export: Annotated[
        str | None, _option("--export", "SHOP", "The shop system, or none.", _CATALOG)
    ] = None,
    parent: Annotated[
        str | None, _option("--parent", "COLUMN", "The product of a variant.", _CATALOG)
    ] = None,
    hidden: Annotated[
        list[str] | None, _option("--hidden", "COLUMN=VALUE", "Hidden rows. Repeatable.", _CATALOG)
    ] = None,
    sold_out: Annotated[
        list[str] | None,
        _option("--sold-out", "COLUMN=VALUE", "Sold-out rows. Repeatable.", _CATALOG),
    ] = None,
    weight: Annotated[
        list[str] | None,
        _option(
            "--weight",
            "COLUMN|TYPE=NUMBER",
            "The column of example weights or counts. For a recommender, the weight of a type of event; 0 ignores it, and -1 hides its item from the user. Repeatable.",
        ),
    ] = None,
    repeats: Annotated[
        bool | None,
        typer.Option(
            "--repeats/--no-repeats",
            help="Whether to recommend items that a user has had.",
            rich_help_panel=_RECOMMENDER,
        ),
    ] = None,
    file_format: Annotated[
        str | None,
        _option("--format", "FORMAT", f"{FORMATS_TEXT}.", _FORMAT),
    ] = None,
    delimiter: Annotated[
        str | None, _option("--delimiter", "TEXT", "The field delimiter.", _FORMAT)
    ] = None,
    header: Annotated[
        bool | None,
        typer.Option(
            "--header/--no-header",
            help="Whether the first line names the columns.",
            rich_help_panel=_FORMAT,
        ),
    ] = None,
    columns: Annotated[
        str | None, _option("--columns", "A,B,…", "The names of all columns, in order.", _FORMAT)
    ] = None,
    encoding: Annotated[
        str | None, _option("--encoding", "NAME", "The text encoding, such as cp1252.", _FORMAT)
    ] = None,
) -> None:
    """Profile a data file and write a job file for it.

    The command infers the format, label, event time, features and model from a sample, and reports each guess.
    It leaves out columns that leak the label, as well as constants and row IDs.
    It then tries the job on the sample, and writes no job that rejects its records.
    A log without a label, such as purchases, gets a recommender.
    With --online, such a log or a list of items gets a feed, which also trains on what it shows.

    \b
    Examples:
      trilith init clicks.csv --label clicked && trilith train job.yaml
      trilith init purchases.csv --online && trilith serve job.yaml
      trilith init items.csv --online && trilith serve job.yaml
      trilith init orders.csv --catalog products.csv --online
      trilith init ratings.dat --model recommender
      trilith init ratings.dat --label rating --positive-if '>= 5' -o ratings.yaml
      trilith init 'logs/*.parquet' --time shown_at --kind zip=categorical --drop score
      trilith init clicks.csv --label clicked --online --places 3 && trilith serve job.yaml
    """
    from trilith.base.clock import SystemClock
    from trilith.base.jit.compilation import on_first_compile
    from trilith.base.redaction import redact_url
    from trilith.cli.terminal.console import make_console
    from trilith.ingest.sources.items.shop_exports import shop_exports
    from trilith.job.opening.catalog import count_catalog
    from trilith.job.planner import resolve_job_config
    from trilith.job.schema.job_file import parse_job
    from trilith.tools.init import job_text
    from trilith.tools.init.draft import add_pair_counts, draft_job
    from trilith.tools.init.drafter import Options
    from trilith.tools.init.errors import InitError
    from trilith.tools.init.exploration import add_exploration
    from trilith.tools.init.log_and_catalog import without_catalog
    from trilith.tools.init.text_format import FormatOptions
    from trilith.tools.init.trial import try_draft

    if any("=" not in option for option in kind or ()):
        raise typer.BadParameter("write COLUMN=KIND, such as zip=categorical", param_hint="--kind")
    if any("=" not in option for option in (*(hidden or ()), *(sold_out or ()))):
        raise typer.BadParameter("write COLUMN=VALUE", param_hint="--hidden or --sold-out")
    weight_columns = [given for given in weight or () if "=" not in given]
    if len(weight_columns) > 1:
        raise typer.BadParameter("give one column, or TYPE=NUMBER", param_hint="--weight")
    options = Options(
        source=FormatOptions(
            file_format,
            "\t" if delimiter in ("\\t", "tab") else delimiter,
            header,
            None if columns is None else [name.strip() for name in columns.split(",")],
            encoding,
        ),
        label=label,
        positive_if=positive_if,
        loss=loss,
        time=time,
        time_format=time_format,
        keep=keep or (),
        drop=drop or (),
        kinds={option.rpartition("=")[0]: option.rpartition("=")[2] for option in kind or ()},
        model=model,
        item=item,
        user=user,
        guest=guest,
        event=event,
        weight=next(iter(weight_columns), None),
        weights=dict(_parse_weight(given) for given in weight or () if "=" in given),
        repeats=repeats,
        online=online,
        catalog=catalog,
        available=available,
        export=export,
        parent=parent,
        hidden=hidden or (),
        sold_out=sold_out or (),
    )
    with exit_on_error(redact_url(data), as_json=as_json):
        if export not in (None, "none") and export not in shop_exports():
            raise InitError(f"unknown --export {export}; use one of {', '.join(shop_exports())}")
        if output.exists() and not force:
            raise InitError(f"{output} already exists; give --force to overwrite it, or --output")
        if output.exists() and Path(data).exists() and output.samefile(data):
            raise InitError("--output is the data file; choose another name")
        if output.exists():
            check_not_input(output, Path(), data, catalog)
        with make_console(stderr=True).status("profiling the data", spinner="line"):
            draft = draft_job(data, options)
        if keep_going:
            draft.sections.setdefault("train", {})["max_unusable"] = None
        name = name or job_text.job_name(data, output.parent, online=online)
        draft = offline = job_text.add_paths(draft, data, output.parent, name)
        if online:
            draft = job_text.make_closed_loop(draft, name, window, SystemClock().now_us())
        if online and draft.label is not None:
            draft = add_exploration(draft, options, places)
        elif places > 1:
            raise InitError("--places needs --online and a label; leave it out")
        if model is None:
            draft = add_pair_counts(draft)
        text = job_text.render_job_file(draft, name, output.name)
        job = parse_job(text, file=f"{output} (not written)", folder=output.parent.absolute())
        resolve_job_config(job)
        with make_console(stderr=True).status("reading the catalog", spinner="line"):
            counts = count_catalog(job)
        if options.has_catalog_rules and counts is None:
            raise InitError(
                "--export, --parent, --hidden and --sold-out describe a catalog; give --online, and "
                "--item or --catalog"
            )
        notes = list(draft.notes)
        # A new closed loop has no examples yet, and a text encoder needs a download.
        base = without_catalog(offline) if online else draft
        plain = [feature for feature in base.features if feature.entry["kind"] != "text"]
        if plain and not draft.is_catalog:
            tried = replace(base, features=plain, notes=notes)
            tried_text = job_text.render_job_file(tried, name, output.name)
            job = parse_job(tried_text, file=str(output), folder=output.parent.absolute())
            output.parent.mkdir(parents=True, exist_ok=True)  # the job's paths start there
            status = make_console(stderr=True).status("trying the job on a sample", spinner="line")
            with status, on_first_compile(status.update):
                summary, notes = try_draft(tried, job, SystemClock(), keep_going=keep_going)
            without = "without text features, " if len(plain) < len(base.features) else ""
            draft = replace(draft, reasons=draft.reasons | {"trial": without + summary})
        elif not draft.is_catalog:
            notes.append("the job was not tried, because its text encoder needs a download")
        write_output(output, text)
    store = job_text.store_path(name)
    if (output.parent / store).exists():
        notes.append(f"the job will resume from {store}; to train a new model, give another --name")
    command = f"trilith {'serve' if online else 'train'} {shlex.quote(str(output))}"
    if as_json:
        result = _draft_to_json(draft, name, output, notes, command) | {"catalog": counts}
        typer.echo(json.dumps(result, indent=2))
    else:
        _print_draft(draft, output, notes, command, counts)


def _parse_weight(given: str) -> tuple[str, float]:
    name, _, number = given.rpartition("=")
    with suppress(ValueError):
        if name and -1 <= (weight := float(number)) <= 100:
            return name, int(weight) if weight.is_integer() else weight
    raise typer.BadParameter(
        "write TYPE=NUMBER with a number from -1 to 100, such as purchase=5", param_hint="--weight"
    )


def _print_draft(
    draft: Draft, output: Path, notes: list[str], command: str, counts: dict[str, Any] | None
) -> None:
    from rich.text import Text

    from trilith.base.formatting import limit_similar
    from trilith.cli.terminal.console import make_console
    from trilith.tools.init.features import UNSURE
    from trilith.tools.init.job_text import (
        example_commands,
        excluded_column_lines,
        group_numbered_features,
    )

    screen = make_console()

    def print_line(heading: str, text: str) -> None:
        screen.print(Text.assemble((f"{heading:10}", "bold"), text), soft_wrap=True)

    def format_settings(section: dict[str, Any]) -> str:
        shown = {key: value for key, value in section.items() if key not in ("path", "columns")}
        return ", ".join(
            f"{key} {value if key == 'format' else json.dumps(value)}"
            for key, value in shown.items()
        )

    sections = draft.sections
    reasons = draft.reasons
    read = "all" if draft.sample.is_complete else "a sample of"
    print_line(
        "data",
        f"{format_settings(draft.sample.source)}; read {read} {len(draft.sample.records):,} records",
    )
    if counts is not None:
        print_line(
            "catalog",
            f"{counts['export'] or 'unknown'} export; {counts['items']:,} items from {counts['rows']:,} "
            f"rows: {counts['variants']:,} variants, {counts['hidden']:,} hidden, "
            f"{counts['sold_out']:,} sold out, {counts['skipped']:,} skipped",
        )
        print_line(
            "",
            "to correct this, give --export, --item, --parent, --hidden, --sold-out or --available",
        )
    if draft.label is not None:
        label = draft.label.section or {}
        rule = f" {label['positive_if']}" if "positive_if" in label else ""
        print_line("label", f"{draft.label.column.name}{rule}: {draft.label.reason}")
    if "weight" in sections:
        print_line("weight", f"{sections['weight']['column']}: {reasons['weight']}")
    time = sections.get("event_time", {})
    unit = f" (--time-format {time['unit']})" if "unit" in time else ""
    column = f"{time['column']}{unit}: " if "column" in time else ""
    print_line(
        "time",
        column
        + reasons.get(
            "event_time", "the time of each request" if draft.label else "when each event arrives"
        ),
    )
    runs = list(group_numbered_features(draft.features))
    shown = limit_similar(runs, lambda run: (run[0]["kind"], run[1].endswith(UNSURE)))
    width = max(len(entry["name"]) for (entry, _), _ in shown)
    for at, ((entry, reason), omitted) in enumerate(shown):
        print_line(
            "" if at else "features", f"{entry['name']:{width}}  {entry['kind']:12}  {reason}"
        )
        if omitted:
            noun = "guesses" if reason.endswith(UNSURE) else "entries"
            print_line("", f"  and {len(omitted):,} more {entry['kind']} {noun} in {output}")
    for at, text in enumerate(excluded_column_lines(draft)):
        print_line("" if at else "left out", text)
    print_line("model", f"{sections['model']['kind']}: {reasons['model']}")
    for key in ("repeats", "weights"):
        if key in sections["model"]:
            print_line(key, f"{json.dumps(sections['model'][key])}: {reasons[f'model.{key}']}")
    if "pairs" in sections:
        print_line("pairs", reasons["pairs"])
    if "bandit" in sections:
        print_line("bandit", f"{format_settings(sections['bandit'])}: {reasons['bandit']}")
    if "trial" in reasons:
        print_line("trial", reasons["trial"])
    if "join" in sections:
        print_line("join", reasons["join"])
    for keyword, _, call in example_commands(draft):
        print_line(keyword, call)
    for note in notes:
        print_line("note", note)
    screen.print(f"\nWrote {output}. Next: {command}", soft_wrap=True)


def _draft_to_json(
    draft: Draft, name: str, output: Path, notes: list[str], command: str
) -> dict[str, Any]:
    return {
        "file": str(output),
        "records": len(draft.sample.records),
        "is_complete": draft.sample.is_complete,
        "job": {
            "job": name,
            **draft.sections,
            "features": [feature.entry for feature in draft.features],
        },
        "reasons": draft.reasons
        | {"features": {feature.entry["name"]: feature.reason for feature in draft.features}},
        "left_out": [asdict(entry) for entry in draft.left_out],
        "notes": notes,
        "next": command,
    }
