"""trilith events: append records to streams, look at them, and serve them without a model."""

from __future__ import annotations

import json
from itertools import takewhile
from pathlib import Path  # noqa: TC003  # typer reads it
from typing import TYPE_CHECKING, Annotated, Any

import typer

from trilith.cli.exit_codes import Exit, exit_codes
from trilith.cli.terminal.access_options import Access, with_access  # typer reads it

if TYPE_CHECKING:
    from collections.abc import Iterator

    import pyarrow as pa


_HELP = """Append records to streams that jobs learn from, and look at them.

\b
Examples:
  trilith events serve events
  trilith events append clicks.jsonl --stream clicks
  trilith events tail events/clicks
"""
_LISTEN = "127.0.0.1:8600"
_EXAMPLES_SHOWN, _SHOWN_CHARS = 3, 200
_TOLD_EVERY = 1_000
# Whoever appends is told if nobody answers for so long.
_ANSWER_S = 2.0
# Between two looks whether Ctrl-C was pressed.
_WAIT_S = 0.2

events_app = typer.Typer(help=_HELP, no_args_is_help=True)


@events_app.command()
@with_access("events")
def append(
    file: Annotated[
        str,
        typer.Argument(
            metavar="FILE|-",
            help="The records: a file, a URL, or - for JSON lines of standard input as they come.",
        ),
    ],
    stream: Annotated[
        str, typer.Option("--stream", "-s", help="The stream to append to.", show_default=False)
    ],
    target: Annotated[
        str, typer.Option("--target", "-t", metavar="HOST:PORT", help="The events service.")
    ] = _LISTEN,
    kind: Annotated[
        str | None,
        typer.Option(
            "--format",
            metavar="FORMAT",
            help="Of the file: csv, tsv, jsonl, parquet, arrow; by default as the name tells.",
            show_default=False,
        ),
    ] = None,
    *,
    access: Access,
) -> None:
    """Append records to a stream of an events service, each exactly once.

    It ends once all of them are durable. Those that cannot be read are left out and counted, and the exit code is 5 then.
    Records without event_ts_us get the time at which they are sent.

    \b
    Examples:
      trilith events append clicks.jsonl --stream clicks
      trilith events append clicks.parquet --stream clicks --target 127.0.0.1:8600
      tail -F clicks.jsonl | trilith events append - --stream clicks
    """
    with exit_codes(file):
        from trilith.cli.terminal.console import console
        from trilith.ingest.events_service.client import EventsClient

        left_out = _LeftOut()
        appended = 0
        with (
            console(stderr=True).status(f"appending to {stream}", spinner="line") as line,
            EventsClient(target, token=access.token, tls=access.tls) as client,
        ):
            if not client.answers(_ANSWER_S):
                line.console.print(
                    f"no service answers at {target} yet; see that it runs, as with trilith events serve FOLDER; trying on",
                    soft_wrap=True,
                    markup=False,
                )
            records = _lines(left_out) if file == "-" else _batches(file, kind, left_out)
            for one in records:
                client.append(stream, one)
                appended += 1 if isinstance(one, dict) else one.num_rows
                if not isinstance(one, dict) or appended % _TOLD_EVERY == 0:
                    line.update(f"appending to {stream}: {appended:,} records")
    typer.echo(f"{stream}: {appended:,} records appended", err=True)
    if left_out.count:
        typer.echo("\n".join([*left_out.examples, f"{left_out.count:,} left out"]), err=True)
        raise typer.Exit(Exit.UNUSABLE)


class _LeftOut:
    """Records that cannot be read: how many, and the first few in words."""

    def __init__(self) -> None:
        self.count = 0
        self.examples: list[str] = []

    def add(self, number: int, reason: str, record: str) -> None:
        """One more. number: of the record, from 0."""
        self.count += 1
        if self.count <= _EXAMPLES_SHOWN:
            self.examples.append(f"record {number:,}: {reason}: {record[:_SHOWN_CHARS]}")


def _lines(left_out: _LeftOut) -> Iterator[dict[str, Any]]:
    """The objects of standard input, as they come."""
    from trilith.ingest.sources.json_records import parsed_object
    from trilith.ingest.sources.object_lines import json_records
    from trilith.ingest.sources.records import printable

    stream = typer.get_binary_stream("stdin")
    for number, record in enumerate(json_records(iter(stream.readline, b""))):
        value = parsed_object(record)
        if isinstance(value, dict) and value:
            yield value
        else:
            reason = value if isinstance(value, str) else "an object without members"
            left_out.add(number, reason, printable(record))


def _batches(path: str, kind: str | None, left_out: _LeftOut) -> Iterator[pa.RecordBatch]:
    """The records of a file."""
    from trilith.ingest.sources.files import find_files
    from trilith.job.open_file import reader_of_everything

    for file in find_files(path):
        for chunk in reader_of_everything(file, kind).read(file, 0):
            for one in chunk.rejected:
                left_out.add(one.offset, one.reason, one.record)
            if chunk.columns.num_rows:
                yield chunk.columns


@events_app.command()
@with_access("events")
def serve(
    folder: Annotated[Path, typer.Argument(help="Where the streams are, or will be.")],
    listen: Annotated[str, typer.Option(metavar="HOST:PORT", help="Where to listen.")] = _LISTEN,
    *,
    access: Access,
) -> None:
    """Take records for streams, without a model, until Ctrl-C.

    What it acknowledges is durable. Jobs learn from a stream with source: {format: log, path: FOLDER/STREAM}, in this process
    or any other. Beyond this machine it needs a token. It speaks TLS with --tls-cert and --tls-key; with --tls-ca as well, its
    clients must show a certificate.

    \b
    Examples:
      trilith events serve events
      trilith events serve events --listen 0.0.0.0:8600
    """
    with exit_codes(str(folder)):
        from trilith.base.local_path import local_path
        from trilith.base.rpc.tokens import token_source
        from trilith.cli.signals import StopOnSignal
        from trilith.ingest.events_service.server import EventsServer

        folder = local_path(str(folder))
        try:
            folder.mkdir(parents=True, exist_ok=True)
        except OSError as error:
            raise typer.BadParameter(
                f"{folder} cannot be a folder: {error.strerror}; name another one"
            ) from error
        tokens = [] if access.token is None else [token_source(access.token)]
        with (
            StopOnSignal(reloads=True) as signals,
            EventsServer(folder, listen, tokens=tokens, tls=access.tls) as server,
        ):
            typer.echo(f"taking events on {server.address}; Ctrl-C stops", err=True)
            signals.stop.wait()


@events_app.command()
def status(
    folder: Annotated[Path, typer.Argument(help="Of the streams.")],
    as_json: Annotated[bool, typer.Option("--json", help="Print one JSON object.")] = False,
) -> None:
    """Say what the streams of a folder hold, and what consumers still need of them.

    \b
    Examples:
      trilith events status events
      trilith events status events --json
    """
    with exit_codes(str(folder)):
        found = _streams(folder)
    if as_json:
        typer.echo(json.dumps(found, indent=2))
        return
    from rich.table import Table

    from trilith.base import formatting as figures
    from trilith.cli.terminal.console import console

    table = Table("stream", "first", "end", "size", "needed by")
    for name, one in found.items():
        consumers = ", ".join(f"{who} from {at:,}" for who, at in one["consumers"].items())
        size = figures.size(one["bytes"])
        table.add_row(name, f"{one['first']:,}", f"{one['end']:,}", size, consumers)
    console().print(table)


def _streams(folder: Path) -> dict[str, dict[str, Any]]:
    from trilith.base.clock import SystemClock
    from trilith.ingest.errors import SourceError
    from trilith.ingest.log.reader import LogReader
    from trilith.ingest.log.retention import committed_offsets
    from trilith.ingest.log.segment import segments
    from trilith.ingest.log.streams import LogStreams
    from trilith.ingest.sources.file_source import natural_key

    names = LogStreams(folder, SystemClock()).names()
    partitions = (one for one in folder.glob("*/*") if one.name.isdecimal() and segments(one))
    names = sorted([*names, *(str(one.relative_to(folder)) for one in partitions)], key=natural_key)
    if not names:
        raise SourceError(folder.name, 0, f"{folder} holds no streams; check the path")
    found = {}
    for name in names:
        log = LogReader(folder / name)
        found[name] = {
            "first": log.first,
            "end": log.present_end().end,
            "bytes": sum(one.path.stat().st_size for one in segments(log.folder)),
            "consumers": dict(committed_offsets(log.folder)),
        }
    return found


@events_app.command()
def tail(
    path: Annotated[Path, typer.Argument(metavar="STREAM", help="The folder of the stream.")],
    records: Annotated[
        int, typer.Option("-n", min=0, help="How many of the newest, in each partition.")
    ] = 10,
    follow: Annotated[
        bool, typer.Option("--follow", "-f", help="Go on with those that come, until Ctrl-C.")
    ] = False,
) -> None:
    """Print the newest records of a stream as JSON lines.

    \b
    Examples:
      trilith events tail events/clicks
      trilith events tail events/clicks -n 0 --follow | jq .item
    """
    with exit_codes(str(path)):
        from trilith.ingest.sources.log_source import LogSource

        # Also in order to follow, which would make a log that is not there.
        source = LogSource(path, follow=False)
        if follow:
            source = LogSource(path)
        readers = {
            name: source.read(name, max(0, source.records(name) - records))
            for name in source.partitions()
        }
        while True:
            for reader in readers.values():
                for chunk in takewhile(lambda chunk: not chunk.is_quiet, reader):
                    for record in chunk.columns.to_pylist():
                        typer.echo(json.dumps(record, default=str, ensure_ascii=False))
            if not follow:
                return
            source.wait(_WAIT_S)
            readers |= {
                one: source.read(one, 0) for one in source.partitions() if one not in readers
            }
