"""Options shared by several `trilith` commands."""

from __future__ import annotations

from pathlib import Path
from typing import Annotated

import typer

JobFile = Annotated[Path, typer.Argument(metavar="JOB.yaml", help="The job file.")]
Plain = Annotated[
    bool,
    typer.Option("--plain", help="Print log lines instead of the live progress panel."),
]
Quiet = Annotated[
    bool, typer.Option("--quiet", "-q", help="Hide progress, and print only results and problems.")
]
Store = Annotated[
    str | None,
    typer.Option(
        "--store",
        metavar="URL",
        help="Save checkpoints to this folder or URL (such as s3://…). Overrides the job file.",
    ),
]
StoreToRead = Annotated[
    str | None,
    typer.Option(
        "--store", metavar="URL", help="The checkpoint store to read. Overrides the job file."
    ),
]
FromEpoch = Annotated[
    int | None,
    typer.Option(
        "--from",
        min=1,
        metavar="EPOCH",
        help="Resume from this checkpoint instead of the newest (see ps-admin list).",
    ),
]
Reset = Annotated[
    list[str] | None,
    typer.Option(
        "--reset",
        metavar="NAME",
        help="Reset the weights of a feature, table, slot (TABLE.SLOT) or dense variable. Repeatable.",
    ),
]
AcceptChange = Annotated[
    bool,
    typer.Option(
        "--accept-change",
        help="Apply an edit that raises the stored model's loss, cannot be measured, or renames the job.",
    ),
]

InitFrom = Annotated[
    str | None,
    typer.Option(
        "--init-from",
        metavar="URL",
        help="Warm-start a new model with the compatible weights in this store's newest checkpoint. "
        "Overrides the job file.",
    ),
]
KeepGoing = Annotated[
    bool,
    typer.Option(
        "--keep-going",
        help="Keep training however many records are invalid (sets train.max_unusable: null).",
    ),
]

Checkpoint = Annotated[
    str | None,
    typer.Option(
        "--epoch",
        "--snapshot",
        metavar="EPOCH|NAME",
        help="The checkpoint to read (epoch number or snapshot name). Default: the newest.",
    ),
]
MaxExamples = Annotated[
    int | None,
    typer.Option(min=1, help="Stop after this many records of the stream."),
]
MetricsFile = Annotated[
    Path | None,
    typer.Option(
        "--json",
        metavar="[FILE]",
        help="Write all metrics to this JSON file. Without FILE, print them as JSON, and send all "
        "other output to standard error.",
        dir_okay=False,
        writable=True,
    ),
]
ServerTargets = Annotated[
    list[str] | None,
    typer.Option(
        "--target",
        "-t",
        metavar="HOST:PORT",
        help="Query this running server instead of reading the checkpoint store. Repeatable.",
    ),
]
