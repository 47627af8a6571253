"""The `trilith init` command, which writes a job file for a data file."""

from __future__ import annotations

from contextlib import suppress
from dataclasses import replace
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Any

import typer

from trilith.cli.exit_codes import exit_on_error
from trilith.cli.output_files import check_not_input, write_output
from trilith.job.opening.formats import FORMATS_TEXT

if TYPE_CHECKING:
    from trilith.job.schema.job_file import LoadedJob
    from trilith.tools.init.drafter import Draft, Options
    from trilith.tools.init.rival_loss import TriedDraft

# The panels in which the help groups the options.
_GUESSES = "Override a guess"
_FORMAT = "Override the file format"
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
        _option(
            "--label", "COLUMN", "The column to predict, by name or position from 1.", panel=None
        ),
    ] = None,
    output: Annotated[
        Path,
        typer.Option(
            "--output", "-o", metavar="JOB.yaml", help="The file to write.", dir_okay=False
        ),
    ] = Path("job.yaml"),
    name: Annotated[
        str | None, _option("--name", "NAME", "The job's name. Default: from the data.", panel=None)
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
    from trilith.base.redaction import redact_url
    from trilith.cli.init_report import report_draft
    from trilith.cli.terminal.console import make_console
    from trilith.ingest.sources.items.shop_exports import shop_exports
    from trilith.job.planner import resolve_job_config
    from trilith.job.schema.job_file import parse_job
    from trilith.tools.init import job_text
    from trilith.tools.init.draft import draft_job
    from trilith.tools.init.drafter import Options
    from trilith.tools.init.errors import InitError
    from trilith.tools.init.log_and_catalog import without_catalog
    from trilith.tools.init.rival_loss import choose_loss, with_rival_loss
    from trilith.tools.init.text_format import FormatOptions

    kinds = _parse_kinds(kind or [])
    _check_row_rules(hidden, sold_out)
    weight_column, event_weights = _parse_weights(weight or [])
    options = Options(
        source=FormatOptions(
            format=file_format,
            delimiter="\t" if delimiter in ("\\t", "tab") else delimiter,
            header=header,
            columns=None if columns is None else [column.strip() for column in columns.split(",")],
            encoding=encoding,
        ),
        label=label,
        positive_if=positive_if,
        loss=loss,
        time=time,
        time_format=time_format,
        keep=keep or (),
        drop=drop or (),
        kinds=kinds,
        model=model,
        item=item,
        user=user,
        guest=guest,
        event=event,
        weight=weight_column,
        weights=event_weights,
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
        _check_output(output, data, catalog, force=force)

        with make_console(stderr=True).status("profiling the data", spinner="line"):
            draft = draft_job(data, options)
        if keep_going:
            draft.sections.setdefault("train", {})["max_unusable"] = None
        name = name or job_text.job_name(data, output.parent, online=online)
        # `offline` trains on the data file. With --online, the completed draft is a closed loop instead.
        offline = job_text.add_paths(draft, data, output.parent, name)
        draft = _complete_draft(offline, options, name, window, places)

        text = job_text.render_job_file(draft, name, output.name)
        job = parse_job(text, file=f"{output} (not written)", folder=output.parent.absolute())
        resolve_job_config(job)  # raises if the job is invalid
        catalog_counts = _count_catalog(job, options)

        def run_trial(offline: Draft, complete: Draft) -> TriedDraft:
            # A new closed loop has no examples yet, so the trial trains on the file.
            trainable = without_catalog(offline) if online else complete
            return _add_trial(complete, trainable, name, output, keep_going=keep_going)

        if not draft.is_catalog:
            tried = run_trial(offline, draft)
            draft = tried.draft
            if rival := with_rival_loss(offline, options):
                complete_rival = _complete_draft(rival, options, name, window, places)
                draft = choose_loss(tried, run_trial(rival, complete_rival))
        write_output(output, job_text.render_job_file(draft, name, output.name))

    report_draft(draft, name, output, catalog_counts, online=online, as_json=as_json)


def _check_output(output: Path, data: str, catalog: str | None, *, force: bool) -> None:
    """Reject an existing output file, unless --force is given and the file is no input."""
    from trilith.tools.init.errors import InitError

    if not output.exists():
        return
    if not force:
        raise InitError(f"{output} already exists; give --force to overwrite it, or --output")
    if Path(data).exists() and output.samefile(data):
        raise InitError("--output is the data file; choose another name")
    check_not_input(output, Path(), data, catalog)


def _complete_draft(draft: Draft, options: Options, name: str, window: str, places: int) -> Draft:
    """Add the closed loop, exploration and pair counts, as far as they apply."""
    from trilith.base.clock import SystemClock
    from trilith.tools.init.closed_loop import make_closed_loop
    from trilith.tools.init.draft import add_pair_counts
    from trilith.tools.init.errors import InitError
    from trilith.tools.init.exploration import add_exploration

    if options.online:
        draft = make_closed_loop(draft, name, window, SystemClock().now_us())
    if options.online and draft.label is not None:
        draft = add_exploration(draft, options, places)
    elif places > 1:
        raise InitError("--places needs --online and a label; leave it out")
    if options.model is None:
        draft = add_pair_counts(draft)
    return draft


def _count_catalog(job: LoadedJob, options: Options) -> dict[str, Any] | None:
    from trilith.cli.terminal.console import make_console
    from trilith.job.opening.catalog import count_catalog
    from trilith.tools.init.errors import InitError

    with make_console(stderr=True).status("reading the catalog", spinner="line"):
        counts = count_catalog(job)
    if options.has_catalog_rules and counts is None:
        raise InitError(
            "--export, --parent, --hidden and --sold-out describe a catalog; give --online, and "
            "--item or --catalog"
        )
    return counts


def _add_trial(
    draft: Draft, trainable: Draft, name: str, output: Path, *, keep_going: bool
) -> TriedDraft:
    """Try `trainable` on its sample, and return `draft` with the result and the notes of the trial."""
    from trilith.base.clock import SystemClock
    from trilith.base.jit.compilation import on_first_compile
    from trilith.cli.terminal.console import make_console
    from trilith.job.data_notes.note import Note, NoteKind
    from trilith.job.schema.job_file import parse_job
    from trilith.tools.init.job_text import render_job_file
    from trilith.tools.init.rival_loss import TriedDraft
    from trilith.tools.init.trial import try_draft

    features = [feature for feature in trainable.features if feature.entry["kind"] != "text"]
    if not features:
        reason = "the job was not tried, because its text encoder needs a download"
        notes = [*draft.notes, Note(NoteKind.TRIAL, reason)]
        return TriedDraft(replace(draft, notes=notes), held_out_losses=None)

    tried = replace(trainable, features=features, notes=draft.notes)
    text = render_job_file(tried, name, output.name)
    job = parse_job(text, file=str(output), folder=output.parent.absolute())
    output.parent.mkdir(parents=True, exist_ok=True)  # the job's paths start there
    status = make_console(stderr=True).status("trying the job on a sample", spinner="line")
    with status, on_first_compile(status.update):
        trial = try_draft(tried, job, SystemClock(), keep_going=keep_going)

    summary = trial.summary
    if len(features) < len(trainable.features):
        summary = f"without text features, {summary}"
    draft = replace(draft, reasons=draft.reasons | {"trial": summary}, notes=trial.notes)
    return TriedDraft(draft, trial.held_out_losses)


def _parse_kinds(options: list[str]) -> dict[str, str]:
    kinds = {}
    for option in options:
        if "=" not in option:
            raise typer.BadParameter(
                "write COLUMN=KIND, such as zip=categorical", param_hint="--kind"
            )
        column, _, kind = option.rpartition("=")
        kinds[column] = kind
    return kinds


def _check_row_rules(hidden: list[str] | None, sold_out: list[str] | None) -> None:
    rules = (hidden or []) + (sold_out or [])
    if any("=" not in rule for rule in rules):
        raise typer.BadParameter("write COLUMN=VALUE", param_hint="--hidden or --sold-out")


def _parse_weights(options: list[str]) -> tuple[str | None, dict[str, float]]:
    """Split the values of --weight into the column of example weights and the weights by type of event."""
    columns = [option for option in options if "=" not in option]
    if len(columns) > 1:
        raise typer.BadParameter("give one column, or TYPE=NUMBER", param_hint="--weight")
    event_weights = dict(_parse_weight(option) for option in options if "=" in option)
    return next(iter(columns), None), event_weights


def _parse_weight(option: str) -> tuple[str, float]:
    name, _, number = option.rpartition("=")
    with suppress(ValueError):
        weight = float(number)
        if name and -1 <= weight <= 100:
            return name, int(weight) if weight.is_integer() else weight
    raise typer.BadParameter(
        "write TYPE=NUMBER with a number from -1 to 100, such as purchase=5", param_hint="--weight"
    )
