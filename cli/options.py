"""Options that several commands of trilith have."""

from __future__ import annotations

from pathlib import Path
from typing import Annotated

import typer

JobFile = Annotated[
    Path, typer.Argument(metavar="JOB.yaml", help="The job file.", show_default=False)
]
Plain = Annotated[
    bool,
    typer.Option(
        "--plain", help="Lines instead of the live panel, as where output is no terminal."
    ),
]
Quiet = Annotated[
    bool, typer.Option("--quiet", "-q", help="No progress: results, and what goes wrong.")
]
Store = Annotated[
    str | None,
    typer.Option(
        "--store",
        metavar="URL",
        help="Keep what is learned there (a folder, s3://…), instead of where the job file says.",
        show_default=False,
    ),
]
StoreToRead = Annotated[
    str | None,
    typer.Option(
        "--store",
        metavar="URL",
        help="The store to read, instead of the one that the job file names.",
        show_default=False,
    ),
]
FromEpoch = Annotated[
    int | None,
    typer.Option(
        "--from",
        min=1,
        metavar="EPOCH",
        help="Go on from this checkpoint instead of the newest.",
        show_default=False,
    ),
]
Reset = Annotated[
    list[str] | None,
    typer.Option(
        "--reset",
        metavar="NAME",
        help="Let a feature, a table, a slot (TABLE.SLOT) or a dense variable begin afresh; may be "
        "repeated.",
        show_default=False,
    ),
]

InitFrom = Annotated[
    str | None,
    typer.Option(
        "--init-from",
        metavar="URL",
        help="Begin a new model with the newest checkpoint of this store, as far as it fits, instead of what the job "
        "file says.",
        show_default=False,
    ),
]
KeepGoing = Annotated[
    bool,
    typer.Option(
        "--keep-going",
        help="Learn on, however many records cannot be used (train.max_unusable: null).",
    ),
]

Checkpoint = Annotated[
    str | None,
    typer.Option(
        "--epoch",
        "--snapshot",
        metavar="EPOCH|NAME",
        help="The checkpoint of the store to read: by its epoch, or a snapshot's name; by default the "
        "newest.",
        show_default=False,
    ),
]
MaxExamples = Annotated[
    int | None,
    typer.Option(min=1, help="Stop after this many records of the stream.", show_default=False),
]
FiguresFile = Annotated[
    Path | None,
    typer.Option(
        "--json",
        metavar="FILE",
        help="Write all figures there.",
        show_default=False,
        dir_okay=False,
        writable=True,
    ),
]
ServersToAsk = Annotated[
    list[str] | None,
    typer.Option(
        "--target",
        "-t",
        metavar="HOST:PORT",
        help="Ask this running server instead of reading the store; may be repeated.",
        show_default=False,
    ),
]
